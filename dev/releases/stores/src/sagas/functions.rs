//! Saga functions that together use every field of a journal entry.

use std::time::Duration;

use postrider::{ErrorClass, HandlerError, Saga, Sagas};

use crate::support::CENTURY;

pub(super) fn register(sagas: Sagas, is_repaired: bool) -> Sagas {
    sagas
        .on("order", order)
        .on("remind", remind)
        .on("decline", decline)
        .on("survive_errors", survive_errors)
        .on("print", move |saga, ()| print(saga, is_repaired))
}

/// Returns the value of the signal `paid`.
async fn order(saga: Saga, (): ()) -> Result<u64, HandlerError> {
    let id = saga.id().to_owned();
    saga.call_named::<()>("shop", "reserve", &id)
        .undo_named("release", &id)
        .key("first")
        .retries(5)
        .timeout(Duration::from_millis(90_500))
        .await?;
    if saga.patched("insurance") {
        // A replay must derive the same values, or it does not find this step.
        let name = format!("insure {} {} {}", saga.uuid("a"), saga.random("b"), saga.now());
        tokio::select! {
            insured = saga.run(&name, |_| async { Ok(()) }) => insured?,
            () = saga.sleep(CENTURY) => {}
        }
    }
    let cents = saga.signal("paid").await?;
    saga.pivot().call_named::<()>("shop", "ship", &id).await;
    Ok(cents)
}

async fn remind(saga: Saga, hours: u64) -> Result<u64, HandlerError> {
    saga.sleep(Duration::from_secs(hours * 60 * 60)).await;
    Ok(hours)
}

async fn decline(saga: Saga, undo: String) -> Result<(), HandlerError> {
    saga.call_named::<()>("shop", "reserve", &saga.id()).undo_named(&undo, &saga.id()).await?;
    Err(declined())
}

pub(super) fn declined() -> HandlerError {
    HandlerError::rejected("NO_MONEY", "declined")
}

/// Returns the number of errors that it has received unchanged.
async fn survive_errors(saga: Saga, (): ()) -> Result<usize, HandlerError> {
    let mut unchanged = 0;
    for class in ErrorClass::ALL {
        let error =
            move || HandlerError::new(class, "failed").with_code("CODE").with_retry_after(CENTURY);
        let step = saga.run("fail", move |_| async move { Err::<(), _>(error()) });
        let step = if saga.patched("keys") { step.key(class) } else { step };
        unchanged += usize::from(step.retries(0).await == Err(error()));
    }
    saga.signal::<u64>("paid").await?;
    Ok(unchanged)
}

/// Is stuck after its pivot until the repair. Returns the idempotency key of that step, without the ID of the run.
async fn print(saga: Saga, is_repaired: bool) -> Result<String, HandlerError> {
    let first_key: String = saga.run("prepare", |key| async { Ok(key) }).await?;
    let print = move |key| async move { if is_repaired { Ok(key) } else { Err(declined()) } };
    let key: String = saga.pivot().run("print", print).await;
    Ok(key.replace(first_key.trim_end_matches("/0"), "run"))
}
