//! Orders of events that a random saga rarely meets.

use std::time::Duration;

use postrider_core::{Error, ErrorKind};
use serde_json::Value;
use tokio::time::sleep;

use super::{
    Child, Reply,
    bench::{Bench, ID},
};
use crate::{
    ErrorClass, HandlerError,
    saga::{
        Effect::{self, Execute, Undo},
        Outcome, Saga, SagaFunction, SagaStatus,
        engine::{Done, Engine, Need, Run, Trigger, Work},
        format::End,
    },
};

const HOLD_TIME: Duration = Duration::from_secs(600);

struct Script {
    bench: Bench,
    function: SagaFunction,
    saga: Engine,
}

impl Script {
    async fn start<F>(function: fn(Saga) -> F) -> Self
    where
        F: Future<Output = Reply> + Send + 'static,
    {
        let bench = Bench::new(0, HOLD_TIME).await;
        let function = SagaFunction::new(move |saga, _: u64| function(saga));
        Self { saga: bench.load(&function).await.0, bench, function }
    }

    async fn reload(&mut self) {
        self.saga = self.bench.load(&self.function).await.0;
    }

    /// Returns the next need that does not only concern the store.
    async fn need(&mut self) -> Need {
        loop {
            let need = self.bench.next(&mut self.saga);
            if let Some(need) = self.bench.answer(&mut self.saga, need).await {
                return need;
            }
        }
    }

    async fn run(&mut self) -> Run {
        let Need::Run(run) = self.need().await else { panic!("it does not run") };
        run
    }

    async fn started(&mut self) -> Vec<Effect> {
        self.run().await.start.iter().map(|assignment| assignment.effect).collect()
    }

    async fn rest(&mut self) {
        loop {
            match self.need().await {
                Need::EndClosures(_) => {}
                need => return assert!(matches!(need, Need::Rest), "it does not rest"),
            }
        }
    }

    fn end(&mut self, effect: Effect, outcome: Outcome) {
        self.handle(Trigger::EffectEnded(Done { outcome, ..Done::succeeded(effect, Value::Null) }));
    }

    fn handle(&mut self, trigger: Trigger<'_>) {
        self.saga.handle(trigger, self.bench.now());
    }

    async fn notify(&mut self) {
        self.bench.notify(&mut self.saga).await;
    }

    async fn cancel(&self) {
        self.bench.client.cancel(ID, "planned").await.unwrap();
    }
}

async fn call(saga: &Saga, number: u64) -> Reply {
    saga.call_named("shop", "do", &number).undo_named("undo", &number).await
}

async fn in_turn(saga: Saga) -> Reply {
    call(&saga, 0).await?;
    call(&saga, 1).await
}

async fn together(saga: Saga) -> Reply {
    Ok(tokio::try_join!(call(&saga, 0), call(&saga, 1))?.0)
}

#[tokio::test(start_paused = true)]
async fn a_pause_keeps_the_result_of_an_attempt_and_starts_nothing() {
    let mut script = Script::start(in_turn).await;
    assert_eq!(script.started().await, [Execute(0)]);
    script.bench.client.pause(ID).await.unwrap();
    script.notify().await;
    assert!(script.run().await.holds_back_retries);
    script.end(Execute(0), Ok(1.into()));
    script.rest().await;
    assert_eq!(script.bench.item().await.unwrap().due, None);

    script.bench.client.resume(ID).await.unwrap();
    script.reload().await;
    assert_eq!(script.started().await, [Execute(1)]);
}

#[tokio::test(start_paused = true)]
async fn an_accepted_cancellation_beats_an_end_that_is_not_stored() {
    let mut script = Script::start(together).await;
    script.run().await;
    script.cancel().await;
    script.end(Execute(0), Ok(1.into()));
    script.end(Execute(1), Ok(1.into()));
    assert!(matches!(script.need().await, Need::Reload(_)));
    script.reload().await;
    assert_eq!(script.started().await, [Undo(1)]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_commit_is_repeated_with_growing_delays_unless_the_store_refuses_it() {
    let mut script = Script::start(in_turn).await;
    let mut delays = Vec::new();
    for kind in [ErrorKind::Unavailable, ErrorKind::Unavailable, ErrorKind::Invalid] {
        let Need::Commit { after } = script.bench.next(&mut script.saga) else {
            panic!("no commit")
        };
        delays.push(after.map(|delay| delay.as_millis()));
        script.handle(Trigger::NotStored(&Error::new(kind, "commit", "no")));
    }
    assert_eq!(delays, [None, Some(5), Some(10)]);
    script.rest().await;
    assert!(script.bench.info().await.problem.unwrap().starts_with("cannot store the next step"));
    assert_eq!(script.bench.journal().await, []);
}

#[tokio::test(start_paused = true)]
async fn a_parent_drops_the_end_of_its_child_if_their_commit_fails() {
    let mut script = Script::start(|saga| async move { saga.child(&Child(1)).await }).await;
    script.rest().await;
    let step = script.saga.info().address(0);
    let end = End::settled(Ok(1.into()), script.bench.now());
    script.handle(Trigger::ChildEnded(&step, end));
    assert!(script.saga.carries_child());
    script.bench.client.signal(ID, "other", &()).await.unwrap();
    assert!(matches!(script.need().await, Need::Reload(_)));
    assert_eq!(script.bench.info().await.status, SagaStatus::Running);
}

#[tokio::test(start_paused = true)]
async fn a_cancellation_wakes_a_saga_that_is_held_and_paused() {
    let mut script = Script::start(in_turn).await;
    script.run().await;
    script.end(Execute(0), Err(HandlerError::internal("a bug")));
    script.rest().await;
    script.bench.client.pause(ID).await.unwrap();
    script.reload().await;
    script.rest().await;
    script.cancel().await;
    assert!(script.bench.item().await.unwrap().due.is_some_and(|due| due <= script.bench.now()));
}

#[tokio::test(start_paused = true)]
async fn a_held_step_that_was_sent_is_undone_although_its_last_attempt_was_not() {
    let mut script = Script::start(together).await;
    script.run().await;
    script.end(Execute(1), Err(HandlerError::internal("it may be done")));
    script.run().await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(script.started().await, [Execute(1)]);
    script.cancel().await;
    script.notify().await;
    script.run().await;
    let outcome = Err(HandlerError::new(ErrorClass::Unavailable, "no server"));
    let done =
        Done { effect: Execute(1), outcome, was_sent: false, was_cancelled: true, closure: None };
    script.handle(Trigger::EffectEnded(done));
    assert!(matches!(script.run().await.start[0].work, Work::Undo(..)));
}

#[tokio::test(start_paused = true)]
async fn a_refused_undo_stays_a_problem_if_another_undo_ends_with_it() {
    let mut script = Script::start(|saga| async move {
        let attempt = saga.attempt();
        call(&attempt, 0).await?;
        drop(attempt);
        call(&saga, 1).await?;
        Err(HandlerError::rejected("PLANNED", "it fails"))
    })
    .await;
    script.run().await;
    script.end(Execute(0), Ok(1.into()));
    assert_eq!(script.started().await, [Execute(1), Undo(0)]);
    script.end(Execute(1), Ok(1.into()));
    assert_eq!(script.started().await, [Undo(1)]);
    script.end(Undo(1), Err(HandlerError::invalid("refused")));
    script.end(Undo(0), Ok(Value::Null));
    script.rest().await;
    assert!(
        script
            .bench
            .info()
            .await
            .problem
            .is_some_and(|it| it.starts_with("step 1 cannot be undone"))
    );
}

#[tokio::test(start_paused = true)]
async fn a_saga_that_ends_during_a_pause_is_not_paused() {
    let mut script = Script::start(in_turn).await;
    script.run().await;
    script.cancel().await;
    script.reload().await;
    assert_eq!(script.started().await, [Undo(0)]);
    script.end(Undo(0), Ok(Value::Null));
    script.bench.client.pause(ID).await.unwrap();
    script.rest().await;
    let info = script.bench.info().await;
    assert_eq!((info.status, info.is_paused()), (SagaStatus::Compensated, false));
}
