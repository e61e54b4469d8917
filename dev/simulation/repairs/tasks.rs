//! A changed task runs once, as it was last changed. A long task never goes back behind its checkpoint.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering::Relaxed},
};

use futures_util::future::join_all;
use postrider::{
    ChangeOutcome,
    core::Env,
    prelude::*,
    store::{ItemChange, ItemQuery},
};
use postrider_testkit::simulation::Site;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{DURATION, client, dawdle, insist, observer, run};
use crate::{applied::note_if, plan::SECOND};

const REPLACED: &str = "a replaced task";
const RESCHEDULED: &str = "a rescheduled task";
const CONTINUED: &str = "an attempt after a checkpoint";

const ROW: &str = "row";
const PAGES: u32 = 60;
/// Longer than all faults.
const FAR: Duration = Duration::from_secs(150);

#[derive(Serialize, Deserialize, Task)]
#[task("remind", output = u8, stored)]
struct Remind {
    edition: u8,
    stumbles: bool,
}

#[derive(Serialize, Deserialize, Task)]
#[task("export", output = u32, stored)]
struct Export;

/// Each run writes another row, so a repeated commit shows.
async fn remind(post: Postrider, task: Remind, context: Context) -> Result<u8, HandlerError> {
    if task.stumbles && context.attempt() == 1 {
        return Err(HandlerError::transient("try later").with_retry_after(DURATION / 2));
    }
    let key = format!("{}/{}", context.message_id().expect("an ID"), context.env().new_id());
    post.commit_reply(Changes::new().item(ItemChange::put(ROW, key, "")), task.edition).await
}

async fn change_and_check(site: &Site, remote: &Postrider, number: u64) {
    let (dice, post, store) =
        (Env::simulated(site.seed() * 100 + number), observer(site), site.store());
    let stumbles = number.is_multiple_of(3);
    let delay = [Duration::ZERO, DURATION / 2, FAR][dice.random() as usize % 3];
    let options = SubmitOptions::default().with_id(format!("task-{number}")).with_delay(delay);
    let id =
        insist(async || post.submit_with(&Remind { edition: 0, stumbles }, options.clone()).await)
            .await;
    let (mut editions, mut not_before) = (0..=0, None);
    for edition in 1..4 {
        dawdle(&dice, DURATION / 3).await;
        let (time, task) = (
            store.timestamp() + FAR.mul_f64(dice.random_unit().powi(3)),
            Remind { edition, stumbles },
        );
        let kind = dice.random() % 3;
        let outcome = match kind {
            0 => remote.replace(&id, &task).await,
            1 => remote.reschedule(&id, time).await,
            _ => remote.run_now(&id).await,
        };
        match (kind, outcome) {
            (_, Ok(ChangeOutcome::TooLate(_))) => {}
            (0, Ok(_)) => editions = edition..=edition,
            (0, Err(_)) => editions = *editions.start()..=edition,
            (1, Ok(_)) => not_before = Some(time),
            _ => not_before = None,
        }
    }
    let info = timeout(4 * FAR, post.wait(&id))
        .await
        .unwrap_or_else(|_| panic!("{id} has not run"))
        .unwrap();
    assert!(
        editions.contains(&post.result(&id).await.unwrap()),
        "not one of {editions:?}: {info:?}"
    );
    assert!(info.started_at.map(|it| it + SECOND) >= not_before, "before {not_before:?}: {info:?}");
    note_if(!editions.contains(&0), REPLACED);
    note_if(not_before.is_some(), RESCHEDULED);
    sleep(FAR).await;
    let rows = store.items(&ItemQuery::new(ROW, 10).with_prefix(format!("{id}/"))).await.unwrap();
    assert_eq!(rows.len(), 1, "{info:?}");
}

#[test]
fn a_changed_task_runs_once_as_it_was_last_changed() {
    run(&[7], &[REPLACED, RESCHEDULED], async |site| {
        site.services("mail", 2, |it| client(&it).service("mail").task(remind).start()).await;
        let remote = client(&site.client("operator").await);
        join_all((0..8).map(|number| Box::pin(change_and_check(&site, &remote, number)))).await;
    });
}

/// The state has the last confirmed checkpoint, and how far an attempt has gone back behind it. That is also the output.
async fn export(
    State(it): State<Arc<[AtomicU32; 2]>>,
    _: Export,
    context: Context,
) -> Result<u32, HandlerError> {
    let ([saved, repeated], first) = (&*it, context.checkpoint::<u32>()?.unwrap_or(0));
    note_if(saved.load(Relaxed) > 0, CONTINUED);
    repeated.fetch_max(saved.load(Relaxed).saturating_sub(first), Relaxed);
    for page in first..PAGES {
        sleep(SECOND / 2).await;
        context.save_checkpoint(&(page + 1)).await?;
        saved.fetch_max(page + 1, Relaxed);
    }
    Ok(repeated.load(Relaxed))
}

#[test]
fn a_task_continues_at_its_checkpoint() {
    run(&[6, 7], &[CONTINUED], async |site| {
        let pages = Arc::<[AtomicU32; 2]>::default();
        site.services("export", 2, move |process| {
            let service = client(&process).service("export").state(Arc::clone(&pages)).task(export);
            service.worker("export", |it| it.retry(RetryPolicy::never())).start()
        })
        .await;
        let (post, options) = (observer(&site), SubmitOptions::default().with_id("export"));
        let id = insist(async || post.submit_with(&Export, options.clone()).await).await;
        site.settle().await;
        assert_eq!(post.try_result(&id).await.unwrap(), Some(0), "{:?}", post.status(&id).await);
    });
}
