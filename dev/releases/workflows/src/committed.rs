//! A kept command, and committed tasks whose keys no relay has checked yet.

use postrider::{StoredStatus, prelude::*, work_queue::TaskQuery};
use postrider_compat_jobs::support::{DAY, TIMEOUT};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::log::Log;

#[derive(Serialize, Deserialize, Command)]
#[command("rename", reply = u32, kept)]
struct Rename(String);

#[derive(Serialize, Deserialize, Task)]
#[task("reindex", stored, version = 2, formerly = "index")]
struct Reindex(String);

pub(crate) async fn write(post: &Postrider) {
    let options = || SubmitOptions::default().stored_for(36_500 * DAY);
    let command = Rename("Anna".to_owned());
    let (_, changes) = post.send_kept_on_commit("user-7", &command, options()).await.unwrap();
    post.commit(changes).await.unwrap();

    let moment = Duration::from_millis(1);
    for (text, options) in [
        ("joinable", options().unique_until_started("a")),
        ("debounced", options().debounce("b", moment, moment)),
    ] {
        let (_, changes) = post.submit_on_commit(&Reindex(text.to_owned()), options).await.unwrap();
        post.commit(changes).await.unwrap();
    }
}

/// Call this before any service starts. A debounced task that finds no queue waits 30 seconds for its next attempt.
pub(crate) async fn create_queue(post: &Postrider) {
    post.submit(&Reindex("new".to_owned())).await.unwrap();
}

pub(crate) async fn resume(post: &Postrider) {
    let query = TaskQuery::default().with_max(100);
    let listed = post.tasks().await.unwrap().list(&query).await.unwrap().tasks;
    let command = listed.into_iter().find(|it| it.task_type == "rename").expect("the command");
    assert_eq!(command.status, StoredStatus::Queued);

    let log = Log::default();
    let rename = async |State(log): State<Log>, Rename(name): Rename, context: Context| {
        log.add(format!("rename {} to {name}", context.command()?.aggregate_id));
        Ok::<_, HandlerError>(2_u32)
    };
    let reindex = async |State(log): State<Log>, Reindex(text): Reindex| {
        log.add(text);
        anyhow::Ok(())
    };
    let service = post.service("users").state(log.clone()).kept_command(rename).task(reindex);
    let running = service.start().await.unwrap();
    log.expect(&["rename user-7 to Anna", "joinable", "debounced", "new"]).await;
    let id = TaskId::<Rename>::from(command.id);
    assert_eq!(timeout(TIMEOUT, post.result(&id)).await.expect("a reply").unwrap(), 2);
    running.stop().await;
}
