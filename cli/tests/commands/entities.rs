//! The commands for entities, their rows, and their kept commands.

use postrider::{
    Aggregate, Entity, Projection, Recorded, View, ViewRow,
    event_sourcing::{Input, Inputs},
    prelude::*,
    store::EventRecord,
};
use postrider_testkit::wait::eventually_async;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::{sync::mpsc, time::timeout};

use crate::{
    backlog::{Exporter, file},
    fail, output, run,
};

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize, Event)]
#[event("account.booked")]
pub(crate) struct Booked {
    cents: i64,
}

#[derive(Default)]
pub(crate) struct Account {
    cents: i64,
}

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Event = Booked;

    fn apply(&mut self, booked: &Booked) {
        self.cents += booked.cents;
    }
}

#[derive(Serialize, Deserialize, Command)]
#[command("book", entity = "account", reply = i64, kept)]
pub(crate) struct Book(pub(crate) i64);

pub(crate) fn book(account: &mut Entity<Account>, Book(cents): &Book) -> Result<i64, HandlerError> {
    account.record(Booked { cents: *cents });
    Ok(account.cents)
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Statement<const VERSION: u32> {
    cents: i64,
}

impl<const VERSION: u32> ViewRow for Statement<VERSION> {
    const NAME: &'static str = "statements";
    const VERSION: u32 = VERSION;
    type Entity = Account;

    fn project(row: Option<Self>, booked: &Recorded<Booked>) -> Option<Self> {
        Some(Self { cents: row.map_or(0, |row| row.cents) + booked.event.cents })
    }
}

/// Records events without a command.
pub(crate) async fn record(post: &Postrider, id: &str, cents: i64) {
    let accounts = post.entities::<Account>().unwrap();
    let mut account = accounts.load(id).await.unwrap();
    account.record(Booked { cents });
    accounts.save(&mut account).await.unwrap();
}

/// Runs a version of the rows until it has no lag.
pub(crate) async fn project<const VERSION: u32>(post: &Postrider) {
    let projection = Projection::of_rows::<Statement<VERSION>>(post.store().unwrap()).unwrap();
    let running = projection.start().await.unwrap();
    post.rows::<Statement<VERSION>>().unwrap().caught_up().await.unwrap();
    running.stop(TIMEOUT).await;
}

/// Splits a command at its spaces.
fn with_store<'a>(command: &'a str, url: &'a str) -> Vec<&'a str> {
    command.split(' ').chain(["--store", url]).collect()
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shows_the_events_of_an_entity_with_their_origins() {
    let (_folder, url) = file();
    let post = Postrider::open(&url).await.unwrap();
    let bank = post.service("bank").decide(book).start().await.unwrap();
    let teller = post.with_metadata(&json!({"user": "teller\u{9b}2J"})).unwrap();
    teller.send("7", &Book(500)).await.unwrap();
    bank.stop().await;
    record(&post, "7", -20).await;
    let tool = |command: &str| run(&with_store(command, &url));

    let first = tool("entities show account 7 --max 1");
    for part in [
        "UTC  account.booked\n  data            {\"cents\":500}\n  caused by       book\n  causation ID",
        r#"metadata        {"user":"teller\u009b2J"}"#,
        "\nFor more, add: --after 1\n",
    ] {
        assert!(first.starts_with("version 1  ") && first.contains(part), "{first}");
    }
    let second = tool("entities show account 7 --max 1 --after 1");
    assert!(second.starts_with("version 2") && second.ends_with("{\"cents\":-20}\n"), "{second}");
    assert_eq!(tool("entities show account 7 --after 2"), "no events after version 2\n");
    let events = parse(&tool("entities show account 7 --json"));
    assert_eq!(events[0]["origin"]["message_type"], "book");
    assert_eq!((&events[1]["data"], &events[1]["origin"]), (&json!({"cents": -20}), &Value::Null));
    let reserve = |account: &mut Entity<Account>| {
        account.on_commit().reserve(&postrider::Unique::new("iban"), &7);
        Ok::<_, postrider::Error>(())
    };
    post.entities().unwrap().update("7", reserve).await.unwrap();
    assert!(tool("entities show account 7").ends_with("It holds these unique values: iban\n"));
    assert!(fail(1, &with_store("entities show account 8", &url)).contains("has no events"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_the_rows_of_any_view_and_says_when_they_lag() {
    let (_folder, url) = file();
    let post = Postrider::open(&url).await.unwrap();
    let tool = |command: &str| run(&with_store(command, &url));
    record(&post, "7", 5).await;
    project::<1>(&post).await;
    record(&post, "8", 6).await;
    project::<2>(&post).await;

    assert_eq!(
        tool("projections rows statements --max 1"),
        "KEY  ROW\n7    {\"cents\":5}\nThese are the rows of statements.v2.\nFor more, add: --after 7\n"
    );
    assert_eq!(tool("projections rows statements.v2 --after 7"), "KEY  ROW\n8    {\"cents\":6}\n");
    let lag = "may lack later events: the projection is stopped, with a lag of 1.";
    assert!(tool("projections rows statements.v1").contains(lag));
    let old = output(&with_store("projections rows statements.v1 --json", &url));
    assert!(String::from_utf8_lossy(&old.stderr).contains(lag), "{old:?}");
    let rows = parse(&String::from_utf8_lossy(&old.stdout));
    assert_eq!(rows, json!([{"key": "7", "row": {"cents": 5}}]));
    let list = tool("projections list");
    assert!(list.contains("1    50 %      was replaced by 'statements.v2'\n"), "{list}");

    let error = fail(1, &with_store("projections rebuild statements.v1 --yes", &url));
    assert!(error.contains("'statements.v2' has replaced this projection"), "{error}");
    assert!(tool("projections rows statements.v1").contains("{\"cents\":5}"));

    let store = post.store().unwrap();
    let seat = View::new("seats", store).put("a", &json!({"row": 3})).unwrap();
    store.commit(Changes::new().item(seat)).await.unwrap();
    assert_eq!(tool("projections rows seats"), "KEY  ROW\na    {\"row\":3}\n");
    assert!(fail(1, &with_store("projections rows seat", &url)).contains("no view with this name"));
    assert!(
        !tool("changes --json").contains("projections rows"),
        "rows must not reach the log of changes"
    );
    assert!(fail(1, &with_store("projections rebuild seats", &url)).contains("rebuild_views"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repairs_of_rows_need_the_version() {
    let (_folder, url) = file();
    let post = Postrider::open(&url).await.unwrap();
    let tool = |command: &str| run(&with_store(command, &url));
    record(&post, "7", 5).await;
    project::<1>(&post).await;
    project::<2>(&post).await;
    for repair in ["rebuild", "skip", "skip --missed", "remove --yes", "remove --keep-rows"] {
        let error = fail(1, &with_store(&format!("projections {repair} statements"), &url));
        assert!(error.contains("use statements.v1 or statements.v2"), "{error}");
    }
    let rebuilt = tool("projections rebuild statements.v2 --yes");
    assert!(rebuilt.starts_with("deleted 1 row") && !rebuilt.contains("own tables"), "{rebuilt}");
    assert!(rebuilt.ends_with("when its service starts\n"), "{rebuilt}");
    assert!(tool("projections remove statements.v1 --yes").contains("and 1 row"));
    project::<2>(&post).await;
    assert!(tool("projections rows statements").contains("{\"cents\":5}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuild_clears_tables_and_a_removal_leaves_them() {
    let (_folder, url) = file();
    let post = Postrider::open(&url).await.unwrap();
    let tool = |command: &str| run(&with_store(command, &url));
    record(&post, "7", 5).await;
    let (clears, mut cleared) = mpsc::unbounded_channel();
    let store = post.store().unwrap().clone();
    let handler = move |mut inputs: Inputs<Booked>| {
        let (store, clears) = (store.clone(), clears.clone());
        async move {
            let taken: Vec<_> = inputs.by_ref().collect();
            store.commit(inputs.into_changes()).await?;
            clears.send(matches!(taken[0], Input::Clear)).unwrap();
            Ok(())
        }
    };
    let totals = Projection::of_tables::<Account, _>(
        "totals",
        None,
        "Totals",
        post.store().unwrap(),
        handler,
    );
    let running = totals.unwrap().start().await.unwrap();
    assert_eq!(timeout(TIMEOUT, cleared.recv()).await.unwrap(), Some(true));
    assert!(
        tool("projections rebuild totals --yes").starts_with("the projection clears its tables")
    );
    assert_eq!(timeout(TIMEOUT, cleared.recv()).await.unwrap(), Some(true));
    assert!(fail(1, &with_store("projections rows totals", &url)).contains("read them with SQL"));
    running.stop(TIMEOUT).await;
    assert!(fail(1, &with_store("projections remove totals", &url)).contains("its tables remain"));
    let removed = tool("projections remove totals --yes");
    assert!(removed.starts_with("removed the projection\nits tables remain"), "{removed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shows_an_incomplete_erasure() {
    let (_folder, url) = file();
    let post = Postrider::open(&url).await.unwrap();
    let tool = |command: &str| run(&with_store(command, &url));
    record(&post, "7", 5).await;
    project::<1>(&post).await;
    let store = post.store().unwrap();
    let erasure = EventRecord {
        stream: "postrider.erased/1".into(),
        version: 1,
        id: store.env().new_id(),
        event_type: "postrider.erased".into(),
        type_version: 1,
        time: store.timestamp(),
        data: "{}".into(),
        origin: None,
    };
    store.commit(Changes::new().event(erasure)).await.unwrap();
    project::<1>(&post).await;
    for command in ["projections list", "status --broker memory://"] {
        let text = tool(command);
        assert!(text.contains("an entity whose erasure was incomplete"), "{text}");
    }
    let refusal = fail(1, &with_store("projections skip statements.v1 --missed", &url));
    assert!(refusal.contains("add --yes"), "{refusal}");
    assert!(tool("projections skip statements.v1 --missed --yes").starts_with("it keeps any rows"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_in_a_line_wake_their_service_and_can_be_cancelled() {
    let (_folder, url) = file();
    let post = Postrider::open(&url).await.unwrap();
    let start = async || post.service("bank").decide(book).rows::<Statement<1>>().start().await;
    start().await.unwrap().stop().await;
    let mut commands = Vec::new();
    for cents in [1, 20, 300] {
        commands.push(post.send_kept("7", &Book(cents)).await.unwrap());
        // `--first` follows the IDs, which have a random order within a millisecond.
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let tool = |command: &str| run(&with_store(command, &url));
    let queued = parse(&tool("tasks list --status queued --json"));
    assert_eq!(queued.as_array().unwrap().len(), 3, "{queued}");
    let queue = queued[0]["queue"].as_str().unwrap();
    let cancelled = tool(&format!("tasks cancel --queue {queue} --first 2 --yes"));
    assert_eq!(cancelled, "2 of 2 changed\n");

    let command = ["backlog", queue, "--due", "--projection", "statements", "--broker", &url];
    let command = [&command[..], &["--store", &url, "--json"]].concat();
    let backlog = parse(&run(&command));
    assert_eq!([&backlog["queues"][queue]["parked"], &backlog["due"]["outbox"]], [3, 3]);
    let bank = start().await.unwrap();
    assert_eq!(timeout(TIMEOUT, post.result(&commands[2])).await.unwrap().unwrap(), 300);
    eventually_async(async || parse(&run(&command)), |backlog| backlog["demand"] == 0).await;
    bank.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_projection_adds_to_the_demand() {
    let (_folder, url) = file();
    let post = Postrider::open(&url).await.unwrap();
    record(&post, "7", 5).await;
    let command = ["backlog", "--projection", "statements", "--broker", &url, "--store", &url];
    assert_eq!(run(&command), "PROJECTION  DEMAND\nstatements  1\n");
    let exporter = Exporter::start(&[&command[..], &["--bind", "127.0.0.1:0"]].concat());
    let sample = "postrider_backlog_due{kind=\"projections\"} 1\n";
    let metrics = eventually_async(async || exporter.get("/metrics").1, |it| it.contains(sample));
    assert!(metrics.await.contains("postrider_backlog_demand 1\n"));
    project::<1>(&post).await;
    let backlog = parse(&run(&[&command[..], &["--json"]].concat()));
    assert_eq!([&backlog["demand"], &backlog["projections"]["statements"]], [0, 0]);
}
