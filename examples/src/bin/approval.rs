//! Approval: a saga that waits until a person decides, or until a week has passed. The week takes no time, because the
//! program runs on a virtual clock.
//!
//! `cargo run -p postrider-examples --bin approval`

use std::{error::Error, sync::Arc};

use postrider::{
    Sagas, Store, Transport, core::Env, inmemory::InMemory, prelude::*, store::InMemoryStore,
};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

async fn approve(saga: Saga, expense: String) -> Result<String, HandlerError> {
    let decision = tokio::select! {
        decision = saga.signal::<String>("decision") => decision?,
        () = saga.sleep(7 * DAY) => "expired".to_owned(),
    };
    Ok(format!("{}: {expense} {decision}", saga.now().date_naive()))
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() -> Result<(), Box<dyn Error>> {
    let env = Env::simulated(1);
    let transport: Arc<dyn Transport> = Arc::new(InMemory::connect_with("memory://", env.clone())?);
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(env));
    // The sagas run without a service, whose timers would slow down the simulated week.
    let sagas = Sagas::new(&transport, &store).on("approve", approve).start().await?;
    for expense in ["train ticket", "yacht"] {
        sagas.start_saga("approve", expense, &expense).await?;
    }

    // While the sagas wait, they are only in the store. Any process that uses it can send the signal.
    tokio::time::sleep(2 * DAY).await;
    sagas.signal("train ticket", "decision", &"approved").await?;

    for expense in ["train ticket", "yacht"] {
        println!("{}", sagas.run::<String>("approve", expense, &expense).await?);
    }
    Ok(())
}
