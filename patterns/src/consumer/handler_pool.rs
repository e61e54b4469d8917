//! The tasks that run the handlers of a loop. Each takes one message after the other, which is cheaper than a task for each.
//!
//! A task is woken or spawned for each waiting message, so none waits for the handler of another.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use postrider_core::sync::lock;
use tokio::{sync::Notify, task::JoinSet};

use crate::background::boxed;

/// Further tasks end when they find no message.
const MAX_IDLE: usize = 64;

pub(super) trait Job: Send + 'static {
    fn run(self) -> impl Future<Output = ()> + Send;
}

/// Dropping it aborts the running jobs, and drops the others.
pub(super) struct HandlerPool<J> {
    tasks: JoinSet<()>,
    state: Arc<Mutex<State<J>>>,
}

struct State<J> {
    waiting: VecDeque<J>,
    idle: Vec<Arc<Notify>>,
    /// The tasks that were woken or spawned, and have yet to look for a job.
    called: usize,
    is_finishing: bool,
}

impl<J: Job> HandlerPool<J> {
    pub(super) fn new() -> Self {
        let state =
            State { waiting: VecDeque::new(), idle: Vec::new(), called: 0, is_finishing: false };
        Self { tasks: JoinSet::new(), state: Arc::new(Mutex::new(state)) }
    }

    pub(super) fn start(&mut self, job: J) {
        let mut state = lock(&self.state);
        state.is_finishing = false;
        state.waiting.push_back(job);
        if state.called >= state.waiting.len() {
            return;
        }
        state.called += 1;
        let idle = state.idle.pop();
        drop(state);
        if let Some(idle) = idle {
            return idle.notify_one();
        }
        while self.tasks.try_join_next().is_some() {}
        self.tasks.spawn(boxed(work(Arc::clone(&self.state))));
    }

    /// Waits until all jobs have ended. Cancellation safe.
    pub(super) async fn finish(&mut self) {
        {
            let mut state = lock(&self.state);
            state.is_finishing = true;
            state.called += state.idle.len();
            state.idle.drain(..).for_each(|idle| idle.notify_one());
        }
        while self.tasks.join_next().await.is_some() {}
    }

    /// Drops all jobs.
    pub(super) async fn abort(mut self) {
        let waiting = std::mem::take(&mut lock(&self.state).waiting);
        self.tasks.shutdown().await;
        drop(waiting);
    }
}

async fn work<J: Job>(state: Arc<Mutex<State<J>>>) {
    let (call, mut was_called) = (Arc::new(Notify::new()), true);
    loop {
        let job = {
            let mut state = lock(&state);
            state.called -= usize::from(was_called);
            let job = state.waiting.pop_front();
            if job.is_none() {
                if state.is_finishing || state.idle.len() >= MAX_IDLE {
                    return;
                }
                state.idle.push(Arc::clone(&call));
            }
            job
        };
        was_called = job.is_none();
        match job {
            Some(job) => job.run().await,
            None => call.notified().await,
        }
        // Handlers that never wait must not starve other tasks.
        if !was_called {
            tokio::task::coop::consume_budget().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::{
        sync::Barrier,
        time::{sleep, timeout},
    };

    use super::*;

    /// Waits for the other jobs of its round, and then perhaps panics.
    impl Job for (Arc<Barrier>, bool) {
        async fn run(self) {
            self.0.wait().await;
            assert!(!self.1, "a panic outside a handler");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_job_waits_for_another_and_few_tasks_stay() {
        let (mut pool, moment) = (HandlerPool::new(), Duration::from_millis(1));
        for (jobs, panics) in [(1, false), (3, true), (200, false), (2, false), (100, false)] {
            let barrier = Arc::new(Barrier::new(jobs + 1));
            (0..jobs).for_each(|_| pool.start((Arc::clone(&barrier), panics)));
            if jobs == 2 {
                timeout(moment, pool.finish()).await.unwrap_err();
            }
            timeout(moment, barrier.wait()).await.unwrap();
            sleep(moment).await;
        }
        assert_eq!(lock(&pool.state).idle.len(), MAX_IDLE);
        timeout(moment, pool.finish()).await.unwrap();
    }
}
