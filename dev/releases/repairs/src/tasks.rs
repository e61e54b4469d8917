//! Stored tasks that were changed while they waited.
//!
//! | task | what the store has |
//! |---|---|
//! | `delayed` | the copy of its message |
//! | `changed` | two new messages that are not published yet. The first is outdated |
//! | `edited` | a change that waits for the message, which is in the outbox |
//! | `import` | a checkpoint and a failure |

use std::sync::Arc;

use postrider::{ChangeOutcome, Store, Tasks, prelude::*, work_queue::TaskQuery};
use postrider_compat_jobs::support::{DAY, wait_until};
use serde::{Deserialize, Serialize};

use crate::support::{CENTURY, Handled, soon};

/// Returns its text, or its checkpoint.
#[derive(Serialize, Deserialize, Task)]
#[task("remind", output = String, version = 2)]
struct Remind(String);

async fn remind(Remind(text): Remind, context: Context) -> Handled<String> {
    if text != "import" {
        return Ok(text);
    }
    if let Some(checkpoint) = context.checkpoint()? {
        return Ok(checkpoint);
    }
    context.save_checkpoint(&"row 7").await?;
    Err(HandlerError::transient("the mail server is down").with_code("SMTP_DOWN"))
}

fn id(name: &str) -> TaskId<Remind> {
    name.into()
}

pub(crate) async fn start(post: Postrider) {
    let retry = RetryPolicy::default().with_immediate(0).with_delay(DAY, 1.0, DAY);
    let service = post.service("mail").task(remind).worker("remind", |it| it.retry(retry));
    let running = service.start().await.unwrap();
    let options = |name: &str| SubmitOptions::default().stored_for(CENTURY).with_id(name);
    for name in ["delayed", "changed"] {
        post.submit_with(&Remind("old".to_owned()), options(name).with_delay(DAY)).await.unwrap();
    }
    post.submit_with(&Remind("import".to_owned()), options("import")).await.unwrap();
    wait_until("the import waits for its retry", async || {
        post.status(&id("import")).await.unwrap().status == StoredStatus::Retrying
    })
    .await;
    running.stop().await;
    let edited = post.submit_on_commit(&Remind("old".to_owned()), options("edited")).await;
    post.commit(edited.unwrap().1).await.unwrap();
}

/// Without a transport, the changes stay in the store.
pub(crate) async fn change(store: &Arc<dyn Store>) {
    let tasks = Tasks::new(store);
    assert_eq!(tasks.run_now(&id("changed")).await.unwrap(), ChangeOutcome::Changed);
    for name in ["changed", "edited"] {
        let outcome = tasks.replace(&id(name), &Remind(name.to_owned())).await;
        assert_eq!(outcome.unwrap(), ChangeOutcome::Changed);
    }
}

pub(crate) async fn resume(post: &Postrider) {
    // An index finds these by the bytes of their records.
    let retrying = TaskQuery::default().with_status(StoredStatus::Retrying).with_newest_first();
    let listed = post.tasks().await.unwrap().list(&retrying).await.unwrap().tasks;
    let [import] = &*listed else { panic!("{listed:?}") };
    let failures: Vec<_> = import.failures.iter().map(|it| (it.attempt, it.error.code())).collect();
    assert_eq!(failures, [(1, "SMTP_DOWN")]);
    assert!(import.next_run_at > Some(import.failures[0].at), "{import:?}");

    let running = post.service("mail").task(remind).start().await.unwrap();
    // The broker of the writer is gone, so these messages come from the copies.
    for name in ["delayed", "import"] {
        let outcome = post.reschedule(&id(name), post.store().unwrap().timestamp() + DAY).await;
        assert_eq!(outcome.unwrap(), ChangeOutcome::Changed, "{name}");
        assert_eq!(post.run_now(&id(name)).await.unwrap(), ChangeOutcome::Changed, "{name}");
    }
    let results =
        [("delayed", "old"), ("changed", "changed"), ("edited", "edited"), ("import", "row 7")];
    for (name, result) in results {
        assert_eq!(soon(name, post.result(&id(name))).await.expect(name), result);
    }
    running.stop().await;
}
