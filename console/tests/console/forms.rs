//! Each form that changes something is listed here, and follows the rule for destructive actions if it is one.

use std::{collections::BTreeSet, fs, path::Path, sync::Arc};

use postrider::{Store, store::InMemoryStore};
use postrider_console::Console;

use crate::support::{Site, transport};

/// They affect only the target of a question that the console has asked.
const DESTRUCTIVE: [&str; 20] = [
    "/dead-letters/discard",
    "/dead-letters/edit",
    "/outbox/discard",
    "/projections/rebuild",
    "/projections/remove",
    "/projections/skip",
    "/sagas/answer",
    "/sagas/cancel",
    "/sagas/delete",
    "/sagas/repair",
    "/sagas/rerun",
    "/sagas/restart",
    "/sagas/skip",
    "/schedules/remove",
    "/services/forget",
    "/tasks/cancel",
    "/tasks/parked/drop",
    "/tasks/parked/drop-all",
    "/tasks/repair",
    "/tasks/replace",
];

/// They discard, drop, replace, cancel and rebuild nothing.
const HARMLESS: [&str; 16] = [
    "/changes/stop",
    "/dead-letters/redrive",
    "/dead-letters/stop",
    "/outbox/publish",
    "/sagas/dismiss",
    "/sagas/pause",
    "/sagas/resume",
    "/sagas/retry",
    "/sagas/signal",
    "/schedules/pause",
    "/schedules/resume",
    "/schedules/run",
    "/services/pause",
    "/services/resume",
    "/tasks/reschedule",
    "/tasks/run-now",
];

/// Has what any of the forms needs.
const QUERY: &str = "id=1&name=a&queue=a&step=0&position=1&letter=0123456789abcdef0123456789abcdef";

/// Adds the routes that have another method than GET. A router does not list its methods.
fn add_routes(path: &Path, routes: &mut BTreeSet<String>) {
    if path.is_dir() {
        return path.read_dir().unwrap().for_each(|it| add_routes(&it.unwrap().path(), routes));
    }
    for call in fs::read_to_string(path).unwrap().split(".route(").skip(1) {
        let [_, route, rest] = call.splitn(3, '"').collect::<Vec<_>>()[..] else {
            panic!("{call}")
        };
        if !rest.trim_start_matches([',', ' ', '\n']).starts_with("get(") || rest.contains(".post(")
        {
            routes.insert(route.to_owned());
        }
    }
}

#[test]
fn each_form_is_listed() {
    let mut routes = BTreeSet::new();
    add_routes(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/pages"), &mut routes);
    assert_eq!(routes, DESTRUCTIVE.into_iter().chain(HARMLESS).map(str::to_owned).collect());
    let verbs = ["cancel", "delete", "discard", "drop", "rebuild", "remove", "replace"];
    for route in HARMLESS {
        assert!(!verbs.iter().any(|verb| route.contains(verb)), "{route} is destructive");
    }
}

#[tokio::test]
async fn a_destructive_form_acts_only_on_the_answer_to_its_own_question() {
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
    let site = Site::start(Console::new().store(&store).transport(&transport())).await;
    let other = site.post("/services/forget?name=other", &[]).await;
    for route in DESTRUCTIVE {
        let (path, fields) = (format!("{route}?{QUERY}"), [("body", "{}"), ("payload", "{}")]);
        let unasked = [("body", "{}"), ("confirmed", "yes")];
        for reply in [site.post(&path, &unasked).await, site.answer(&path, &fields, &other).await] {
            let text = reply.text();
            assert!(
                text.contains("this question was answered already or is too old"),
                "{route}: {text}"
            );
        }
    }
}
