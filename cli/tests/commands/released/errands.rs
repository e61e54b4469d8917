//! A saga with children, tasks, events, a signal to another saga and an earlier run, which never ends.

use postrider::{
    Error, ErrorKind, Sagas,
    prelude::*,
    saga::{Cause, RunningSagas},
};
use serde::{Deserialize, Serialize};

use super::shop::until;

pub(super) const ID: &str = "errands";

#[derive(Serialize, Deserialize, Saga)]
#[saga("errands")]
struct Errands(u32);

/// No service has its function or its handler.
#[derive(Serialize, Deserialize, Saga, Signal, Task, Event)]
#[saga("errand")]
#[signal("errand")]
#[task("errand", version = 2)]
#[event("errand", version = 2)]
struct Errand;

async fn errands(saga: Saga, Errands(run): Errands) -> Result<(), HandlerError> {
    if run > 0 {
        saga.set_status(&"busy");
        let own_fault = || Error::new(ErrorKind::Invalid, "decode", "the list is damaged").into();
        let plan = saga.run("plan", async move |_| Err::<(), _>(own_fault()));
        let _failed =
            plan.undo_run(async |_| Ok(())).retries(0).hold_failures(Duration::ZERO).await;
        saga.publish(&Errand).await?;
        let signal = saga.signal_saga::<Errand>("other", &Errand).or_start_again(&Errand);
        signal.undo_signal(&Errand).await?;
        saga.child(&Errand).id("chosen").detached().await;
        tokio::select! {
            _ = saga.child(&Errand) => {}
            _ = saga.task(&Errand) => {}
            _ = saga.event::<Errand>("7") => {}
            () = saga.sleep(Duration::ZERO) => {}
        }
    }
    // The second run cannot end, because its child does not answer the recall.
    saga.continue_as(&Errands(run + 1)).await
}

pub(super) fn add(sagas: Sagas) -> Sagas {
    sagas.function(errands).expect_event::<Errand>()
}

/// Returns when its journal is complete, and it has an unread signal.
pub(super) async fn start(sagas: &RunningSagas) {
    sagas.start_saga("errands", ID, &Errands(0)).await.unwrap();
    sagas.signal(ID, "note", &7).await.unwrap();
    until("the saga has cancelled its task", async || {
        let journal = sagas.history(ID).await.unwrap();
        journal.iter().any(|it| matches!(it.cause, Cause::Stopped(..)))
    })
    .await;
}
