//! One declaration for all callers that need it at the same time.
//!
//! RabbitMQ answers the declarations of a queue one by one, and writes to its disk for each binding. If each call of a
//! burst made its own, the last ones would time out.

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared, WeakShared},
};
use postrider_core::{Env, Result};
use tokio::time::{Instant, timeout};

/// With less time, another attempt would only add to the load of the broker.
const MIN_ATTEMPT: Duration = Duration::from_secs(1);

type Declaring = BoxFuture<'static, Result<()>>;

/// The declarations in progress, by name, with their start time. Each continues while any of its callers waits.
#[derive(Debug, Default)]
pub(crate) struct Declarations(Mutex<HashMap<String, (WeakShared<Declaring>, Instant)>>);

impl Declarations {
    /// Waits for the declaration of `name`, and starts it with `declare` unless it is in progress. Cancellation safe.
    pub(crate) async fn run(
        &self,
        env: &Env,
        name: &str,
        declare: impl Fn() -> Declaring,
    ) -> Result<()> {
        let called_at = env.now();
        let (declaring, started_at) = self.join(env, name, &declare);
        match declaring.await {
            // During an outage, a late caller waits as long as it would have alone.
            Err(error) if error.is_retryable() && started_at + MIN_ATTEMPT < called_at => {
                let (again, _) = self.join(env, name, &declare);
                timeout(called_at - started_at, again).await.unwrap_or(Err(error))
            }
            declared => declared,
        }
    }

    /// Returns the declaration of `name` and its start time.
    fn join(
        &self,
        env: &Env,
        name: &str,
        declare: impl FnOnce() -> Declaring,
    ) -> (Shared<Declaring>, Instant) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((earlier, started_at)) = all.get(name)
            && let Some(earlier) = unfinished(earlier)
        {
            return (earlier, *started_at);
        }
        all.retain(|_, (other, _)| unfinished(other).is_some());
        let (declaring, now) = (declare().shared(), env.now());
        all.extend(declaring.downgrade().map(|weak| (name.to_owned(), (weak, now))));
        (declaring, now)
    }
}

fn unfinished(declaring: &WeakShared<Declaring>) -> Option<Shared<Declaring>> {
    declaring.upgrade().filter(|it| it.peek().is_none())
}

#[cfg(test)]
mod tests {
    use futures_util::future::{join_all, ok, pending};
    use postrider_core::{Error, ErrorKind};
    use tokio::time::{sleep, sleep_until};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn each_caller_waits_its_own_time_for_the_end_of_an_outage() {
        let (env, declarations) = (Env::system(), Declarations::default());
        let start = env.now();
        let declare = || {
            let answer = timeout(30 * SECOND, sleep_until(start + 45 * SECOND));
            let late = |_| Error::new(ErrorKind::Unavailable, "declare", "no answer");
            answer.map(move |answer| answer.map_err(late)).boxed()
        };
        let call_after = async |seconds: u32| {
            sleep(seconds * SECOND).await;
            (declarations.run(&env, "a", declare).await.is_ok(), start.elapsed().as_secs())
        };
        let ends = join_all([0, 1, 10, 20, 40].map(call_after)).await;
        assert_eq!(ends, [(false, 30), (false, 30), (false, 40), (true, 45), (true, 45)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_suspended_or_cancelled_caller_holds_up_no_other() {
        let (env, declarations) = (Env::system(), Declarations::default());
        let mut suspended = Box::pin(declarations.run(&env, "a", || sleep(SECOND).map(Ok).boxed()));
        assert!(suspended.as_mut().now_or_never().is_none());
        assert!(declarations.run(&env, "b", || pending().boxed()).now_or_never().is_none());
        declarations.run(&env, "b", || ok(()).boxed()).now_or_never().unwrap().unwrap();

        let joining = declarations.run(&env, "a", || pending().boxed());
        timeout(2 * SECOND, joining).await.unwrap().unwrap();
        // A later caller declares again, although the suspended one has not read its result.
        assert!(declarations.run(&env, "a", || pending().boxed()).now_or_never().is_none());
    }
}
