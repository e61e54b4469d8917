use std::{
    future::{pending, ready},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use futures_util::FutureExt;
use postrider_patterns::{HandlerError, SagaError, Store};
use tokio::sync::Notify;

use super::{LEASE, SECOND, World, services::METHODS};
use crate::support::test_store::{Point, test_store};

/// Counts the points that an instance passes, and reports when it must crash.
#[derive(Clone, Default)]
struct Crash {
    points_left: Arc<AtomicUsize>,
    reached: Arc<Notify>,
}

impl Crash {
    /// Returns whether the instance crashes here.
    fn pass(&self) -> bool {
        let is_crash =
            self.points_left.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)) == Err(0);
        if is_crash {
            self.reached.notify_one();
        }
        is_crash
    }

    /// A store that does not return after the crash.
    fn store(&self, world: &World) -> Arc<dyn Store> {
        let crash = self.clone();
        let hook = move |point| {
            if point != Point::Read && crash.pass() {
                pending().boxed()
            } else {
                ready(Ok(())).boxed()
            }
        };
        test_store(world.store.clone(), hook)
    }

    /// Also crashes before and after each call is handled, while the service continues.
    fn watch_services(&self, world: &World, refused: Option<&'static str>) {
        for method in METHODS {
            let crash = self.clone();
            world.services.set(method, move || {
                let crash = crash.clone();
                async move {
                    crash.pass();
                    // The client is dropped while the handler runs.
                    tokio::time::sleep(SECOND / 100).await;
                    crash.pass();
                    if refused == Some(method) {
                        return Err(HandlerError::rejected("REFUSED", "no"));
                    }
                    Ok("done".to_owned())
                }
            });
        }
    }
}

#[tokio::test(start_paused = true)]
async fn another_instance_continues_after_a_crash_at_any_point() {
    for refused in [None, Some("charge"), Some("reserve")] {
        let mut point = 0;
        while crashes_at(point, refused).await {
            point += 1;
        }
        assert!(point >= 15, "only {point} points");
    }
}

/// Crashes the first instance at this point, and the second one soon after. Returns false if the saga has ended before.
async fn crashes_at(point: usize, refused: Option<&'static str>) -> bool {
    let (world, crash) = (World::new().await, Crash::default());
    crash.watch_services(&world, refused);
    let mut has_crashed = false;
    for point in [point, point * 7 % 11] {
        crash.points_left.store(point, Relaxed);
        let sagas = world.sagas_with(&crash.store(&world)).start().await.unwrap();
        tokio::select! {
            biased;
            () = crash.reached.notified() => has_crashed = true,
            _ = sagas.run::<String>("take_order", "order-7", &7) => {}
        }
    }
    crash.points_left.store(usize::MAX, Relaxed);
    let crashed_at = world.env.now();
    let outcome = world.start().await.run::<String>("take_order", "order-7", &7).await;
    let took = world.env.now() - crashed_at;
    assert!(took < LEASE + SECOND, "point {point}: {took:?}");
    check(&world, outcome, refused);
    has_crashed
}

fn check(world: &World, outcome: Result<String, SagaError>, refused: Option<&'static str>) {
    let log = world.services.log();
    let count = |method: &str| log.iter().filter(|it| *it == method).count();
    let [create, cancel, reserve, release, ship, charge, refund] = METHODS.map(count);
    match outcome {
        Ok(shipped) => {
            assert_eq!((shipped.as_str(), refused), ("done", None));
            assert_eq!([create, reserve, charge, ship], [1; 4], "{log:?}");
            assert_eq!([cancel, release, refund], [0; 3], "{log:?}");
        }
        Err(SagaError::Failed(error)) => {
            assert_eq!((error.code(), refused.is_some()), ("REFUSED", true));
            assert_eq!([create, cancel, ship], [1, 1, 0], "{log:?}");
            assert_eq!([reserve, charge], [release, refund], "{log:?}");
            assert!(reserve + charge <= 1, "{log:?}");
        }
        Err(error) => panic!("{error}"),
    }
}
