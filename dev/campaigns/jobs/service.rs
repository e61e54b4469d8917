//! The service that the campaign deploys.

use std::{
    io::{read_to_string, stdin},
    time::Duration,
};

use postrider::{
    Limit, Schedule, Scheduler, Service, SubmitOptions, Task, Worker, schedule::Overlap,
};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The name of the schedule, and of the queue of its tasks.
pub(crate) const BEAT: &str = "beat";

/// The line that an instance prints after its start.
pub(crate) const READY: &str = "instance is ready";

/// A task that does nothing.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Order(pub(crate) u32);

impl Task for Order {
    const TYPE: &'static str = "order";
}

#[derive(Serialize, Deserialize)]
struct Beat(i64);

impl Task for Beat {
    const TYPE: &'static str = BEAT;
}

/// What an instance does with [orders](Order). Each one also has a schedule whose runs do not overlap.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Orders {
    /// It starts 20 in a second.
    Paced,
    /// It starts one in a day.
    Parked,
    /// Its worker has neither a limit nor a store.
    WithoutStore,
}

/// The settings of an instance.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Deployment {
    /// The URL of the broker.
    pub(crate) broker: String,
    /// The URL of the store.
    pub(crate) store: String,
    /// Its worker.
    pub(crate) orders: Orders,
}

impl Deployment {
    /// Runs an instance until the standard input ends.
    pub(crate) async fn serve(self) {
        let transport = postrider::connect(&self.broker).await.unwrap();
        let store = postrider::store(&self.store).await.unwrap();
        let beat = Schedule::every(BEAT, Duration::from_secs(1))
            .submit_with(SubmitOptions::default().stored(), |tick| Beat(tick.time.timestamp()))
            .overlap(Overlap::Skip);
        let beats = Worker::new(BEAT).store(&store).on(|_: Beat, _| async { Ok(()) });
        let orders = Worker::new(Order::QUEUE).on(|_: Order, _| async { Ok(()) });
        let orders = match self.orders {
            Orders::Paced => orders.store(&store).limit(Limit::per_second(20)),
            Orders::Parked => orders.store(&store).limit(Limit::per(1, DAY)),
            Orders::WithoutStore => orders,
        };
        let scheduler = Scheduler::new(&store).schedule(beat);
        let clock = Service::new("clock", &transport).scheduler(scheduler).worker(beats);
        let _shop = Service::new("shop", &transport).worker(orders).start().await.unwrap();
        let _clock = clock.start().await.unwrap();
        println!("{READY}");
        let _end = spawn_blocking(|| read_to_string(stdin())).await;
    }
}
