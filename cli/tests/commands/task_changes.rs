//! What the commands that change tasks print and record, with one file as broker and store.

use postrider::{Schedule, prelude::*};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::mpsc;

use crate::{fail, output, run};

const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Serialize, Deserialize, Task)]
#[task("remind", stored)]
struct Remind {
    to: String,
    text: String,
}

struct World {
    post: Postrider,
    url: String,
    _folder: TempDir,
}

impl World {
    async fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let url = format!("sqlite:{}", folder.path().join("shop.db").display());
        Self { post: Postrider::open(&url).await.unwrap(), url, _folder: folder }
    }

    async fn submit(&self, id: &str, text: &str, delay: Duration) {
        let task = Remind { to: "ann@example.com".to_owned(), text: text.to_owned() };
        let options = SubmitOptions::default().with_id(id).with_delay(delay);
        self.post.submit_with(&task, options).await.unwrap();
    }

    fn words<'a>(&'a self, line: &'a str) -> Vec<&'a str> {
        line.split(' ').chain(["--store", &*self.url]).collect()
    }

    /// Returns the output and the standard error of a command that succeeds.
    #[track_caller]
    fn run(&self, line: &str) -> (String, String) {
        let output = output(&self.words(line));
        assert!(output.status.success(), "{output:?}");
        (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --json")).0).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replacement_prints_the_old_payload_and_records_none() {
    let world = World::new().await;
    for id in ["a", "b", "c"] {
        world.submit(id, "pay", HOUR).await;
    }
    world.submit("large", &"x".repeat(2_000), Duration::ZERO).await;
    let old = r#"{"to":"ann@example.com","text":"pay"}"#;
    assert!(world.run("tasks status a").0.contains(old));
    assert_eq!(world.json("tasks status large")["payload_format"], Value::Null);

    let (printed, notes) = world.run(r#"tasks replace a --yes --payload {"text":"hi"}"#);
    assert_eq!(printed, "changed\n");
    assert_eq!(
        notes,
        format!(
            "the old payload of a: {old}\nwarning: the new payload drops to. To keep other fields, use --merge\n"
        )
    );
    let replaced = world.json(r#"tasks replace b --yes --payload {"text":"hi"}"#);
    assert_eq!(replaced["old_payload"], old.parse::<Value>().unwrap());
    assert_eq!(replaced["payload"], json!({"text": "hi"}));
    assert_eq!(replaced["dropped_fields"], json!(["to"]));

    let all = r#"tasks replace --all --payload {"text":"bye"}"#;
    let refusal = fail(1, &world.words(all));
    assert!(refusal.contains("warning: 1 task would lose fields: to\n"), "{refusal}");
    assert!(refusal.contains("cannot compare with the old payload of 1 task"), "{refusal}");
    let (printed, notes) = world.run(&format!("{all} --yes --first 3"));
    assert_eq!(printed, "3 of 3 changed\n");
    assert!(notes.contains(&format!("the old payload of c: {old}\n")), "{notes}");
    let notes = world.run("tasks replace large --payload {} --yes").1;
    assert!(notes.starts_with("warning: cannot compare"), "{notes}");
    assert!(!world.json("changes").to_string().contains("example.com"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_edit_keeps_other_fields_and_all_digits() {
    let world = World::new().await;
    world.submit("a", "pay", HOUR).await;
    let rounded = world.words(r#"tasks replace a --yes --merge {"cents":12345678901234567.89}"#);
    assert!(fail(1, &rounded).contains("would be rounded"), "the task is in MessagePack");
    world.run(r#"tasks replace a --yes --payload {"to":"ann@example.com","text":"pay","cents":12345678901234567.89}"#);
    world.run(r#"tasks replace --all --yes --merge {"text":"hi"}"#);
    let status = world.run("tasks status a").0;
    let payload = r#"{"to":"ann@example.com","text":"hi","cents":12345678901234567.89}"#;
    assert!(status.contains(payload), "{status}");

    world.submit("large", &"x".repeat(2_000), Duration::ZERO).await;
    let error = fail(1, &world.words(r#"tasks replace large --yes --merge {"text":"hi"}"#));
    assert!(error.contains("a merge would lose fields"), "{error}");
    for line in
        ["sagas signal a paid 12345678901234567.89", "sagas answer a 0 [12345678901234567.89]"]
    {
        assert!(fail(2, &world.words(line)).contains("would be rounded"), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_time_in_the_past_is_refused() {
    let world = World::new().await;
    world.submit("a", "pay", HOUR).await;
    let error = fail(2, &world.words("tasks reschedule a --at 2020-03-01T09:00:00Z"));
    assert!(error.contains("2020-03-01 09:00:00 UTC is in the past"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_a_schedule_keeps_its_other_parts() {
    let world = World::new().await;
    world.submit("a", "pay", HOUR).await;
    let leap = Schedule::cron("leap", "0 2 29 2 *").time_zone("Europe/Berlin");
    let task = Remind { to: "ann@example.com".to_owned(), text: "pay".to_owned() };
    let options = SubmitOptions::default().with_priority(9);
    world.post.set_schedule_with(leap, &task, options).await.unwrap();
    let set = |more: &[&'static str]| {
        [&world.words("schedules set leap remind"), more, &["--broker", &world.url]].concat()
    };

    assert!(run(&set(&["--cron", "0 3 29 2 *"])).contains("0 3 29 2 * (Europe/Berlin)"));
    assert!(fail(1, &set(&["--type", "other"])).contains("give its payload too"));
    let refusal = fail(1, &set(&[r#"{"to":"bob","text":"hi","cc":1}"#]));
    assert!(refusal.starts_with("error: set: the task") && refusal.contains("--yes"), "{refusal}");
    let payload = r#"{"to":"bob@example.com","text":"pay"}"#;
    assert!(run(&set(&[payload, "--yes"])).contains("0 3 29 2 * (Europe/Berlin)"));
    assert!(run(&set(&[payload, "--every", "1"])).contains("every 1s  "));

    let (sender, mut handled) = mpsc::unbounded_channel();
    let remind = move |task: Remind, context: Context| {
        let _ended = sender.send((task.to, context.message().priority));
        async { Ok::<_, HandlerError>(()) }
    };
    let _service =
        world.post.service("shop").task(remind).run_time_schedules().start().await.unwrap();
    assert_eq!(handled.recv().await.unwrap(), ("bob@example.com".to_owned(), Some(9)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_time_warns_of_the_tasks_that_would_run_earlier() {
    let world = World::new().await;
    world.submit("due", "pay", Duration::ZERO).await;
    world.submit("next-week", "pay", 168 * HOUR).await;
    for line in ["tasks reschedule --status queued --at 15s", "tasks run-now --status queued"] {
        let refusal = fail(1, &world.words(line));
        assert!(refusal.starts_with("warning: 1 task would run earlier"), "{refusal}");
    }
    let (printed, notes) = world.run("tasks reschedule --due-before 1h --at 2h --yes");
    assert_eq!((&*printed, &*notes), ("1 of 1 changed\n", ""));
    let later = world.run("tasks list --due-after 1d").0;
    assert!(later.contains("next-week") && later.lines().count() == 2, "{later}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_changes_of_a_task_include_its_bulk_redrive() {
    let world = World::new().await;
    let refuse = async |_: Remind| Err::<(), _>(HandlerError::invalid("no"));
    let service = world.post.service("shop").task(refuse).start().await.unwrap();
    world.submit("a", "pay", Duration::ZERO).await;
    world.post.tasks().await.unwrap().wait(&"a".into()).await.unwrap();
    service.stop().await;

    let redrive = world.words("dead-letters redrive remind --all --reason fixed");
    assert_eq!(run(&[&redrive[..], &["--broker", &*world.url]].concat()), "1 redriven\n");
    let changes = world.json("changes --subject a");
    assert!(changes[0]["outcome"] == "redriven" && changes[0]["why"] == "fixed", "{changes}");
    assert!(world.run("tasks status a").0.contains("dead-letters redrive"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_restore_is_repaired_before_any_instance_has_started() {
    let world = World::new().await;
    let empty = World::new().await;
    let service = world.post.service("shop").task(async |_: Remind| Ok::<_, HandlerError>(()));
    let service = service.start().await.unwrap();
    world.submit("a", "pay", HOUR).await;
    service.stop().await;

    let error = fail(1, &world.words("restore declare broker --lost-at 2999-01-01T00:00:00Z"));
    assert!(error.contains("in the future"), "{error}");
    assert!(world.run("restore declare broker --lost-at 0s").0.contains("the time of the loss"));
    run(&[
        "tenants",
        "switch-broker",
        "--force",
        "--yes",
        "--store",
        &world.url,
        "--broker",
        &empty.url,
    ]);
    let repair = ["restore", "repair", "--store", &world.url, "--broker", &empty.url];
    assert!(run(&repair).contains("repaired"));
    assert_eq!(world.json("changes --subject a")[0]["outcome"], "published again");
}
