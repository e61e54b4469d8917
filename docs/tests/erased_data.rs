//! Searches whole databases, which are broker and store, for the name of an erased user.

use std::{path::Path, process::Command};

use postrider::{
    Aggregate, Entity, Recorded, Unique, ViewRow,
    prelude::*,
    sealed::{Keys, Sealed},
};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::servers::{sql_client, with_database};

const NAME: &str = "Anneke";

#[derive(Serialize, Deserialize, Event)]
#[event("named")]
struct Named(String);

#[derive(Default, Serialize, Deserialize)]
struct User(String);

impl Aggregate for User {
    const TYPE: &'static str = "user";
    type Event = Named;
    fn apply(&mut self, _: &Named) {}
}

impl ViewRow for User {
    const NAME: &'static str = "users";
    type Entity = Self;

    fn project(_: Option<Self>, named: &Recorded<Named>) -> Option<Self> {
        Some(Self(named.event.0.clone()))
    }
}

#[derive(Serialize, Deserialize, Command)]
#[command("name", entity = "user", reply = String, kept)]
struct Name(String);

/// With this name, the search finds a reservation that remains.
const NICKNAME: Unique<User, String> = Unique::new(NAME);

fn name(user: &mut Entity<User>, Name(name): &Name) -> Result<String, HandlerError> {
    if name.ends_with('?') {
        return Err(HandlerError::rejected("UNKNOWN", format!("who is {name:.6}")));
    }
    user.record(Named(name.clone()));
    user.on_commit().reserve(&NICKNAME, name);
    Ok(format!("hello, {name}"))
}

#[derive(Serialize, Deserialize, Saga)]
#[saga("welcome", output = Sealed<String>)]
struct Welcome(Sealed<String>);

async fn welcome(_: Saga, Welcome(name): Welcome) -> Result<Sealed<String>, HandlerError> {
    Ok(name)
}

/// `places` returns where the name is.
async fn check(url: &str, places: impl AsyncFn() -> String) -> anyhow::Result<()> {
    let post = Postrider::open(url).await?.with_keys(Keys::from_text(&Keys::new_line()?)?);
    let users = post.service("users").decide(name).rows::<User>().saga_fn(welcome).start().await?;
    let sealed = post.subject("user/7").seal(&NAME.to_owned()).await?;
    let sealed = post.saga("7").run(&Welcome(sealed)).await?;
    // The second one needs pages of its own.
    for text in [NAME.to_owned(), format!("{}?", NAME.repeat(2_000))] {
        let post = post.with_metadata(&NAME)?;
        let is_greeted = post.send("7", &Name(text.clone())).await.is_ok();
        let kept = post.send_kept("7", &Name(text)).await?;
        assert_eq!(post.result(&kept).await.is_ok(), is_greeted);
    }
    assert!(post.rows::<User>()?.get("7").await?.is_some());
    assert_ne!(places().await, "");

    post.entities::<User>()?.erase("7", Changes::new()).await?;
    post.subject("user/7").erase().await?;
    assert_eq!(post.unseal(&sealed).await?, None);
    let gone = async {
        while !places().await.is_empty() {
            sleep(Duration::from_millis(500)).await;
        }
    };
    let _late = timeout(Duration::from_secs(60), gone).await;
    assert_eq!(places().await, "", "{url}");
    // It leaves its last report.
    users.stop().await;
    assert_eq!(places().await, "", "{url}");
    Ok(())
}

/// Another process reads them, because closing a file here would release the locks of this one.
fn files_with_name(folder: &Path) -> String {
    let grep = Command::new("grep").args(["-rl", NAME]).arg(folder).output().unwrap();
    String::from_utf8(grep.stdout).unwrap()
}

async fn tables_with_name(url: &str) -> String {
    let client = sql_client(url).await;
    client.batch_execute("set bytea_output = escape").await.unwrap();
    let tables = "select format('%I.%I', schemaname, relname) from pg_stat_user_tables";
    let mut found = Vec::new();
    for table in client.query(tables, &[]).await.unwrap() {
        let table: String = table.get(0);
        let search = format!("select from {table} t where strpos(t::text, $1) > 0");
        if !client.query(&search, &[&NAME]).await.unwrap().is_empty() {
            found.push(table);
        }
    }
    found.join(", ")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL"]
async fn neither_database_keeps_the_name() {
    let folder = tempfile::tempdir().unwrap();
    let file = format!("sqlite://{}/users.db", folder.path().display());
    let sqlite = check(&file, async || files_with_name(folder.path()));
    let postgres = with_database(async |url| {
        check(&url, async || tables_with_name(&url).await).await.unwrap();
    });
    tokio::join!(biased; Box::pin(sqlite), Box::pin(postgres)).0.unwrap();
}
