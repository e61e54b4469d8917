//! Tests of sagas. The folder `engine` needs private items, so the library includes it among its own tests.

mod comparison;
mod journal;
mod misuse;
mod rules;
mod runner;

use postrider_patterns::{
    HandlerError,
    saga::{Effect, Execution, JournalEntry, Saga, SagaFunction, StuckReason},
};
use serde_json::json;

type Reply = Result<u64, HandlerError>;

const NOW: chrono::DateTime<chrono::Utc> = chrono::DateTime::UNIX_EPOCH;

/// Wraps a saga function that ignores its input.
fn function<F>(run: impl Fn(Saga) -> F + Send + Sync + 'static) -> SagaFunction
where
    F: Future<Output = Reply> + Send + 'static,
{
    SagaFunction::new(move |saga, _: u64| run(saga))
}

async fn ask(saga: &Saga, params: impl serde::Serialize) -> Reply {
    saga.call_named("shop", "ask", &params).await
}

/// Replies to each step with its number, until the saga ends or is stuck.
fn run(function: &SagaFunction) -> (Vec<JournalEntry>, Result<(), StuckReason>) {
    let mut saga = Execution::new(function, "saga", json!(1));
    let mut journal = Vec::new();
    for _ in 0..1_000 {
        match saga.turn(NOW) {
            Err(reason) => return (journal, Err(reason)),
            Ok(entry) => journal.extend(entry),
        }
        let Some(Effect::Execute(step)) = saga.progress().effects().first().copied() else {
            return (journal, Ok(()));
        };
        saga.reply(step, Ok(json!(step)));
    }
    panic!("the saga does not end: {journal:?}");
}
