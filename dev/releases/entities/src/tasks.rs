//! Stored tasks whose records have marks.
//!
//! | task | what the store has |
//! |---|---|
//! | `failed` | the mark that its dead letter is marked, so that a duplicate does not run |
//! | `edited` | the mark that its payload was MessagePack before an edit in JSON |

use bytes::Bytes;
use postrider::{ChangeOutcome, Codec, DeadLetters, Defaults, prelude::*};
use postrider_compat_jobs::support::{DAY, wait_until};
use postrider_compat_repairs::support::{CENTURY, Handled, soon};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Returns its bytes.
#[derive(Serialize, Deserialize, Task)]
#[task("upload", output = Vec<u8>)]
struct Upload(Bytes);

fn id(name: &str) -> TaskId<Upload> {
    name.into()
}

fn options(name: &str) -> SubmitOptions {
    SubmitOptions::default().stored_for(CENTURY).with_id(name)
}

async fn edit(post: &Postrider, payload: Value) {
    let outcome = post.tasks().await.unwrap().replace_json(&"edited".into(), &payload).await;
    assert_eq!(outcome.unwrap(), ChangeOutcome::Changed);
}

pub(crate) async fn write(post: Postrider) {
    async fn reject(_: Upload) -> Handled<Vec<u8>> {
        Err(HandlerError::rejected("TOO_LARGE", "the disk is full"))
    }
    let transport = Defaults::of(post.transport()).codec(Codec::MessagePack).on(post.transport());
    let post = Postrider::new(&transport).with_store(post.store().unwrap());
    let running = post.service("files").task(reject).start().await.unwrap();
    let upload = Upload(Bytes::from_static(&[0]));
    post.submit_with(&upload, options("failed")).await.unwrap();
    assert_eq!(
        soon("the failure", post.wait(&id("failed"))).await.unwrap().status,
        StoredStatus::Failed
    );
    post.submit_with(&upload, options("edited").with_delay(DAY)).await.unwrap();
    edit(&post, json!([1])).await;
    running.stop().await;
}

pub(crate) async fn resume(post: &Postrider) {
    async fn upload(Upload(bytes): Upload) -> Handled<Vec<u8>> {
        Ok(bytes.into())
    }
    // Years later it is overdue, and the edit alone would run it.
    let tomorrow = post.store().unwrap().timestamp() + DAY;
    assert_eq!(post.reschedule(&id("edited"), tomorrow).await.unwrap(), ChangeOutcome::Changed);
    edit(post, json!({ "$hex": "ff" })).await;
    let running = post.service("files").task(upload).start().await.unwrap();
    assert_eq!(post.run_now(&id("edited")).await.unwrap(), ChangeOutcome::Changed);
    assert_eq!(soon("the edited task", post.result(&id("edited"))).await.unwrap(), [0xff]);

    // Only a sender with another store can publish the ID again.
    let other_store = postrider::store("memory:").await.unwrap();
    let sender = Postrider::new(post.transport()).with_store(&other_store);
    sender.submit_with(&Upload(Bytes::new()), options("failed")).await.unwrap();
    let letters = DeadLetters::of(post.transport(), "upload");
    wait_until("the duplicate is a dead letter", async || {
        let task = post.status(&id("failed")).await.unwrap();
        assert_eq!(task.status, StoredStatus::Failed, "the duplicate has run");
        letters.count().await.unwrap() == 1
    })
    .await;
    running.stop().await;
}
