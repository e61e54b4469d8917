//! Sends a marker through all patterns, and searches for it in everything that Postrider stores or shows.

use std::{
    collections::{BTreeSet, VecDeque},
    fs,
    io::Write,
    path::Path,
    sync::{Arc, Mutex},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use postrider::{Postrider, reexports::tracing, sealed::Keys, sqlite::rusqlite::Connection};
use postrider_testkit::wait::eventually;
use tokio::task::spawn_blocking;
use tracing_subscriber::fmt::format::FmtSpan;

use super::shop::{self, Field, MARKER, Stuck};
use crate::{
    console::{Console, agent},
    output,
};

/// For each route of the console.
const MAX_VISITS: usize = 8;

/// Everything in which the marker may be.
struct Texts {
    /// All tables and queues, with every version of their rows.
    files: String,
    /// The pages and commands that show payloads.
    inspection: String,
    /// Logs, spans, events, errors, health and `postrider status`.
    own: String,
}

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Another process reads them, because closing a file would end this one's locks on it.
pub(super) fn files_in(folder: &Path) -> String {
    let files = fs::read_dir(folder).unwrap().map(|it| it.unwrap().path());
    String::from_utf8_lossy(&std::process::Command::new("cat").args(files).output().unwrap().stdout)
        .into_owned()
}

fn has_marker(text: &str) -> bool {
    // Its Base64 depends on its position.
    let base64 = (0..3).map(|skipped| BASE64_STANDARD.encode(&MARKER[skipped..skipped + 15]));
    let hex = MARKER.bytes().map(|byte| format!("{byte:02x}")).collect();
    base64.chain([hex, MARKER[..8].to_owned()]).any(|form| text.contains(&form))
}

fn print(url: &str, command: &str) -> String {
    let mut arguments: Vec<_> = command.split(' ').collect();
    for word in &mut arguments {
        *word = if *word == "URL" { url } else { word };
    }
    let printed = output(&arguments);
    let text = String::from_utf8_lossy(&[printed.stdout, printed.stderr].concat()).into_owned();
    assert!(printed.status.success() || command.starts_with("status"), "{command}: {text}");
    text
}

fn inspect(url: &str, tasks: &[String]) -> String {
    let mut commands = [
        "sagas list --store URL",
        "sagas show order-7 --store URL",
        "tasks list --store URL",
        "schedules list --store URL",
        "projections list --store URL",
        "messages list --store URL",
        "changes --store URL",
        "keys status --store URL",
        "dead-letters list failing --broker URL",
        "dead-letters list counted --broker URL",
    ]
    .map(str::to_owned)
    .to_vec();
    commands.extend(tasks.iter().map(|id| format!("tasks status {id} --store URL")));
    commands.push(format!("dead-letters show failing {} --broker URL", tasks[1]));
    let mut text: String =
        commands.iter().map(|it| print(url, it) + &print(url, &format!("{it} --json"))).collect();

    let console = Console::start(&["--store", url, "--broker", url]);
    let root = console.link.split_once("/?").unwrap().0;
    let mut open = VecDeque::from(["/".to_owned()]);
    let mut seen = BTreeSet::new();
    while let Some(path) = open.pop_front() {
        // Some links contain the time, so there are always more.
        let route = |path: &str| path.split('?').next().map(str::to_owned);
        let visits = seen.iter().filter(|it: &&String| route(it) == route(&path)).count();
        if visits == MAX_VISITS || !seen.insert(path.clone()) {
            continue;
        }
        let request =
            agent().get(format!("{root}{path}")).header("Authorization", console.bearer());
        let page = request.call().unwrap().into_body().read_to_vec().unwrap();
        let page = String::from_utf8_lossy(&page);
        let links = page.split("href=\"/").skip(1).filter_map(|rest| rest.split_once('"'));
        open.extend(
            links.map(|(link, _)| format!("/{}", link.replace("&#38;", "&").replace("&amp;", "&"))),
        );
        text += &page;
    }
    for page in ["order-7", &tasks[0], "letter=", "/events", "/schedules"] {
        assert!(seen.iter().any(|path| path.contains(page)), "{page}: {seen:#?}");
    }
    text
}

async fn send_marker(is_sealed: bool) -> Texts {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::TRACE)
        .with_span_events(FmtSpan::FULL);
    let _logging =
        tracing::subscriber::set_default(subscriber.with_writer(move || writer.clone()).finish());
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}", folder.path().join("shop.db").display());
    let keys = Keys::from_text(&Keys::new_line().unwrap()).unwrap();
    let post = Postrider::open(&url).await.unwrap().with_keys(keys);
    // While it reads, SQLite keeps each written page in its log.
    let reader = Connection::open(folder.path().join("shop.db")).unwrap();
    reader.execute_batch("begin").unwrap();
    reader.query_row("select count(*) from postrider_store_items", [], |_| Ok(())).unwrap();

    let stuck = Stuck::default();
    let service = shop::start(&post, &stuck).await;
    let sealed = post.subject(7).seal(&MARKER.to_owned()).await.unwrap();
    let field = if is_sealed { Field::Sealed(sealed) } else { Field::Plain(MARKER.to_owned()) };
    let (tasks, errors) = shop::send(&post, &field).await;
    let events = eventually(|| stuck.0.lock().unwrap().concat(), |it| !it.is_empty()).await;
    let health = format!("{:?}", service.monitor().health());
    let files = files_in(folder.path());
    drop(reader);
    let commands = spawn_blocking(move || {
        let status = "status shop --store URL --broker URL";
        (print(&url, status) + &print(&url, &format!("{status} --json")), inspect(&url, &tasks))
    });
    let (status, inspection) = commands.await.unwrap();
    service.stop().await;

    let log = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    for (text, expected) in [
        (&events, "shop.refused failed"),
        (&log, "shop.refused failed"),
        (&errors, "field `params.to`: invalid type"),
        (&status, ".to`: invalid type"),
    ] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    Texts { files, inspection, own: [log, events, errors, health, status].concat() }
}

#[tokio::test]
async fn a_sealed_field_is_nowhere() {
    let Texts { files, inspection, own } = send_marker(true).await;
    assert_eq!([&files, &inspection, &own].map(|text| has_marker(text)), [false; 3]);
    assert!(inspection.contains(":sealed}"));
}

#[tokio::test]
async fn a_plain_field_is_in_the_tables_but_not_in_own_texts() {
    let Texts { files, inspection, own } = send_marker(false).await;
    assert!(has_marker(&files) && has_marker(&inspection));
    assert!(inspection.contains(&format!(r#"shop.refused {{"to":{{"Plain":"{MARKER}"}}}}"#)));
    assert_eq!(own.lines().find(|line| has_marker(line)), None);
}
