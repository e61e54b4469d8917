//! What a commit wakes in another process, and what waiting costs.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use postrider::{
    Aggregate, Entity, Projection, Recorded, Store, Transport, ViewRow,
    core::Env,
    prelude::*,
    store::{EventQuery, InMemoryStore, StoredEvent, Subscribers, Topics, WakeUps},
};
use postrider_testkit::hooks::{Call, HookedStore, Hooks};
use postrider_transport_inmemory::{Broker, InMemory};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::backlog::{MINUTE, SECOND};

/// The connection of one process to the store.
#[derive(Debug, Default)]
struct Link {
    loses_wake_ups: bool,
    calls: AtomicUsize,
    checkpoints: AtomicUsize,
    largest_page: AtomicUsize,
}

impl Hooks for Link {
    async fn before(&self, call: Call<'_>) -> postrider::Result<()> {
        self.calls.fetch_add(1, Relaxed);
        let items = call.changes.iter().flat_map(|changes| &changes.items);
        self.checkpoints.fetch_add(items.filter(|it| it.kind == "projection").count(), Relaxed);
        Ok(())
    }

    async fn events(
        &self,
        store: Arc<dyn Store>,
        query: &EventQuery,
    ) -> postrider::Result<Vec<StoredEvent>> {
        let page = store.events(query).await?;
        self.largest_page.fetch_max(page.iter().map(|event| event.data.len()).sum(), Relaxed);
        Ok(page)
    }

    fn subscribe(&self, store: &dyn Store, topics: Topics) -> WakeUps {
        match self.loses_wake_ups {
            true => Subscribers::default().subscribe(topics),
            false => store.subscribe(topics),
        }
    }
}

/// Returns two clients of one broker and one store.
fn processes(loses_wake_ups: bool) -> [(Postrider, Arc<HookedStore<Link>>); 2] {
    let env = Env::simulated(1);
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(env.clone()));
    let broker = Broker::new(env);
    [(); 2].map(|()| {
        let link = HookedStore::new(&store, Link { loses_wake_ups, ..Link::default() });
        let transport: Arc<dyn Transport> = Arc::new(InMemory::connect_to(&broker).unwrap());
        (Postrider::new(&transport).with_store(&(link.clone() as Arc<dyn Store>)), link)
    })
}

#[derive(Serialize, Deserialize, Event)]
#[event("noted")]
struct Noted(String);

macro_rules! entity {
    ($name:ident, $type:literal) => {
        #[derive(Default)]
        struct $name;

        impl Aggregate for $name {
            const TYPE: &'static str = $type;
            type Event = Noted;
            fn apply(&mut self, _: &Noted) {}
        }
    };
}
entity!(Book, "book");
entity!(Film, "film");

#[derive(Serialize, Deserialize)]
struct Notes(u32);

impl ViewRow for Notes {
    const NAME: &'static str = "notes";
    type Entity = Book;

    fn project(row: Option<Self>, _: &Recorded<Noted>) -> Option<Self> {
        Some(Self(row.map_or(1, |row| row.0 + 1)))
    }
}

async fn note<A: Aggregate<Event = Noted>>(post: &Postrider, id: usize, bytes: usize) {
    let mut entity = Entity::<A>::new(id.to_string());
    entity.record(Noted("x".repeat(bytes)));
    post.entities::<A>().unwrap().save(&mut entity).await.unwrap();
}

#[derive(Serialize, Deserialize, Command)]
#[command("note", entity = "book", reply = u32, kept)]
struct Note;

#[derive(Serialize, Deserialize, Task)]
#[task("double", stored, output = u32)]
struct Double(u32);

#[derive(Serialize, Deserialize, Signal)]
#[signal("go")]
struct Go;

#[derive(Serialize, Deserialize, Saga)]
#[saga("job", output = u32)]
struct Job;

#[tokio::test(start_paused = true)]
async fn work_passes_between_processes_at_once_and_by_polls_if_wake_ups_are_lost() {
    for (loses_wake_ups, limit) in [(false, SECOND / 30), (true, 4 * SECOND)] {
        let [(web, _), (worker, _)] = processes(loses_wake_ups);
        let service = worker.service("worker").rows::<Notes>();
        let service = service.task(async |Double(number)| Ok::<_, HandlerError>(2 * number));
        let service = service.decide(|book: &mut Entity<Book>, _: &Note| {
            book.record(Noted(String::new()));
            Ok::<_, HandlerError>(1)
        });
        let job = async |saga: Saga, Job| {
            saga.receive::<Go>().await;
            saga.task(&Double(2)).await
        };
        let _service = service.saga_fn(job).start().await.unwrap();
        let timed = async |name: &str, work: std::pin::Pin<&mut dyn Future<Output = ()>>| {
            sleep(SECOND * 33 / 10).await;
            let start = Env::system().now();
            work.await;
            assert!(start.elapsed() <= limit, "{name} took {:?}", start.elapsed());
        };
        // The instance keeps the first sagas of a function in memory while they wait.
        web.saga("first").start(&Job).await.unwrap();
        sleep(SECOND / 10).await;
        let start = Env::system().now();
        web.saga::<Job>("first").ask(&Go).await.unwrap();
        assert!(start.elapsed() <= limit, "a signal took {:?}", start.elapsed());
        let outbox = std::pin::pin!(async {
            let (id, changes) =
                web.submit_on_commit(&Double(1), SubmitOptions::default()).await.unwrap();
            web.commit(changes).await.unwrap();
            assert_eq!(web.result(&id).await.unwrap(), 2);
        });
        timed("a task in the outbox", outbox).await;
        let saga = std::pin::pin!(async {
            web.saga("7").start(&Job).await.unwrap();
            web.saga::<Job>("7").ask(&Go).await.unwrap();
            assert_eq!(web.saga::<Job>("7").result().await.unwrap(), 4);
        });
        timed("a saga", saga).await;
        let row = std::pin::pin!(async {
            web.result(&web.send_kept("7", &Note).await.unwrap()).await.unwrap();
            assert_eq!(web.rows::<Notes>().unwrap().list("", 9).await.unwrap().len(), 1);
        });
        timed("a kept command and its row", row).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_projection_reads_only_its_entities_in_limited_pages() {
    const MEGABYTE: usize = 1_000_000;
    let [(web, _), (worker, link)] = processes(false);
    for id in 0..8 {
        note::<Book>(&web, id, MEGABYTE).await;
    }
    let _service = worker.service("worker").rows::<Notes>().start().await.unwrap();
    let rows = web.rows::<Notes>().unwrap();
    assert_eq!(rows.list("", 99).await.unwrap().len(), 8);
    assert!(link.largest_page.swap(0, Relaxed) < 6 * MEGABYTE);

    link.checkpoints.store(0, Relaxed);
    note::<Film>(&web, 1, 10).await;
    rows.caught_up().await.unwrap();
    sleep(MINUTE).await;
    let status = Projection::status(web.store().unwrap(), rows.name()).await.unwrap().unwrap();
    assert_eq!((status.lag, link.checkpoints.load(Relaxed)), (0, 0));
    assert_eq!(link.largest_page.load(Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn idle_projections_share_one_poll() {
    let [(post, link), _] = processes(false);
    let store = post.store().unwrap();
    let mut running = Vec::new();
    for number in 0..50 {
        let projection = Projection::new(number.to_string(), store);
        let projection = projection.on(async |_: Vec<Recorded<Noted>>, _| Ok(()));
        running.push(projection.start().await.unwrap());
    }
    sleep(MINUTE).await;
    link.calls.store(0, Relaxed);
    sleep(MINUTE).await;
    // Each renews its lease and its announcement.
    let per_second = link.calls.load(Relaxed) / 60;
    assert!(per_second <= 42, "{per_second}");
}

#[tokio::test(start_paused = true)]
async fn a_rebuild_after_a_failure_has_whole_batches() {
    let [(post, _), _] = processes(false);
    for id in 0..40 {
        note::<Book>(&post, id, 0).await;
    }
    let store = Arc::clone(post.store().unwrap());
    let (failures, batches) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&batches);
    let handler = move |events: Vec<Recorded<Noted>>, checkpoint| {
        let fails = events.iter().any(|it| it.position == 40) && failures.fetch_add(1, Relaxed) < 9;
        counted.fetch_add(1, Relaxed);
        let store = Arc::clone(&store);
        async move {
            if fails {
                Err(HandlerError::internal("no"))
            } else {
                Ok(store.commit(checkpoint).await?)
            }
        }
    };
    let store = post.store().unwrap();
    let _running = Projection::new("p", store).on(handler).start().await.unwrap();
    sleep(MINUTE).await;
    batches.store(0, Relaxed);
    Projection::rebuild(store, "p", &[]).await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(batches.load(Relaxed), 1);
}
