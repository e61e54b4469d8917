//! The program that `scripts/old-program` builds with the released code. It answers each line of its input with one line, which
//! is `ok` or an error.

use std::{env, io, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use postrider::{RunningService, prelude::*, reexports::uuid::Uuid, store::Tenant};
use postrider_compat_forgotten::{Account, Booked, Double, Order, Paid, serve};
use sqlx::{Connection, PgConnection, SqliteConnection};

struct Instance {
    url: String,
    post: Postrider,
    service: Option<RunningService>,
}

impl Instance {
    async fn run(&mut self, command: &str) -> Result<()> {
        let (post, store) = (&self.post, self.post.store()?);
        let (owner, lease) = (Uuid::nil(), Duration::from_secs(3_600));
        match command {
            "serve" => self.service = Some(serve(post).await?),
            "ready" => {
                let health = self.service.as_ref().context("no service")?.monitor().health();
                ensure!(health.is_ready(), "{:?}", health.problems);
            }
            "submit" => drop(post.submit(&Double(1)).await?),
            "publish" => post.commit(post.publish_on_commit(&Booked(1)).await?).await?,
            "start" => drop(post.saga("7").start(&Order).await?),
            "start another" => drop(post.saga("8").start(&Order).await?),
            "signal" => post.saga::<Order>("7").signal(&Paid(1)).await?,
            "book" => {
                let accounts = post.entities::<Account>()?;
                let mut account = accounts.load("ann").await?;
                account.record(Booked(5));
                accounts.save(&mut account).await?;
            }
            "erase" => post.entities::<Account>()?.erase("ann", Changes::new()).await?,
            "join" => self.submit_in_own_transaction().await?,
            // These do not go through a commit.
            "claim" => drop(store.claim("saga", owner, lease, 1).await?),
            "renew" => store.renew("saga", owner, lease).await?,
            "reassign" => drop(store.reassign(&Tenant::default(), &Tenant::named("other")).await?),
            _ => bail!("unknown command"),
        }
        Ok(())
    }

    async fn submit_in_own_transaction(&self) -> Result<()> {
        if self.url.starts_with("sqlite:") {
            let mut connection = SqliteConnection::connect(&self.url).await?;
            let mut tx = connection.begin().await?;
            self.post.in_transaction(&mut tx).submit(&Double(1)).await?;
            Ok(tx.commit().await?)
        } else {
            let mut connection = PgConnection::connect(&self.url).await?;
            let mut tx = connection.begin().await?;
            self.post.in_transaction(&mut tx).submit(&Double(1)).await?;
            Ok(tx.commit().await?)
        }
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let url = env::args().nth(1).context("usage: old-forgotten URL")?;
    let mut instance = Instance { post: Postrider::open(&url).await?, url, service: None };
    // The tasks of the service run on other threads.
    for command in io::stdin().lines() {
        match instance.run(&command?).await {
            Ok(()) => println!("ok"),
            Err(error) => println!("{}", format!("{error:#}").replace('\n', " ")),
        }
    }
    Ok(())
}
