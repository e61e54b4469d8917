//! A service that leaves parked tasks, a row, a schedule and a refused undo.

use postrider::{
    Aggregate, Entity, Limit, Projection, Recorded, RpcServer, Sagas, Schedule, Scheduler, Service,
    Tick, ViewRow, Worker, prelude::*, service::RunningService, work_queue::ParkedTasks,
};
use serde::{Deserialize, Serialize};

use crate::drills::wait::until;

#[derive(Serialize, Deserialize, Task)]
#[task("export")]
struct Export;

#[derive(Serialize, Deserialize, Event)]
#[event("guest.arrived")]
struct Arrived;

#[derive(Default)]
struct Guest;

impl Aggregate for Guest {
    const TYPE: &'static str = "guest";
    type Event = Arrived;

    fn apply(&mut self, _: &Arrived) {}
}

#[derive(Serialize, Deserialize)]
struct Visits {
    count: u64,
}

impl ViewRow for Visits {
    const NAME: &'static str = "visits";
    const VERSION: u32 = 1;
    type Entity = Guest;

    fn project(row: Option<Self>, _: &Recorded<Arrived>) -> Option<Self> {
        Some(Self { count: row.map_or(1, |row| row.count + 1) })
    }
}

async fn book(saga: Saga, (): ()) -> Result<(), HandlerError> {
    saga.call_named::<()>("night", "reserve", &()).undo_named("release", &()).await?;
    Err(HandlerError::rejected("FULL", "no room is free"))
}

pub(crate) struct Leftovers {
    post: Postrider,
    service: RunningService,
}

impl Leftovers {
    pub(crate) async fn start(post: &Postrider) -> Self {
        let (transport, store) = (post.transport(), post.store().unwrap());
        let hourly = Limit::per(1, Duration::from_secs(3_600));
        let exports = Worker::new("export").store(store).limit(hourly).concurrency(1);
        let refuse =
            async |(): (), _: Context| Err::<(), _>(HandlerError::rejected("LOCKED", "by hand"));
        let rooms =
            RpcServer::new("night").method_named("reserve", async |(): (), _: Context| Ok(()));
        let nightly = Schedule::cron("nightly", "0 2 29 2 *").submit(|_: &Tick| Export);
        let sagas = Sagas::new(transport, store).on("book", book);
        let handle = sagas.handle();
        let service = Service::new("night", transport)
            .worker(exports.on(async |_: Export, _| Ok(())))
            .rpc(rooms.method_named("release", refuse).idempotent_with(store))
            .projection(Projection::of_rows::<Visits>(store).unwrap())
            .scheduler(Scheduler::new(store).schedule(nightly))
            .with_sagas(sagas);
        let leftovers = Self { post: post.clone(), service: service.start().await.unwrap() };

        handle.get().await.unwrap().start_saga("book", "booking-1", &()).await.unwrap();
        let mut guest = Entity::<Guest>::new("7");
        guest.record(Arrived);
        post.entities::<Guest>().unwrap().save(&mut guest).await.unwrap();
        for _ in 0..3 {
            leftovers.submit_export().await;
        }
        leftovers
    }

    /// Only the first one of an hour runs.
    pub(crate) async fn submit_export(&self) {
        self.post.submit(&Export).await.unwrap();
    }

    pub(crate) async fn has_parked(&self, count: u64) {
        let parked = ParkedTasks::new(self.post.store().unwrap());
        until(async || match &parked.queues().await.unwrap()[..] {
            [queue] if queue.count == count => Ok(()),
            queues => Err(format!("not {count} in {queues:?}")),
        })
        .await;
    }

    pub(crate) async fn stop(self) {
        self.service.stop().await;
    }
}
