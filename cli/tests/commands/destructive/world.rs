//! A file with something for each destructive command, and no running service.

use postrider::{
    DeadLetters, Limit, Schedule, Worker,
    core::{Address, Envelope, Message, PublisherExt, PublisherOptions, Queue, Topology},
    dead_letters::DeadMessage,
    prelude::*,
    saga::SagaStatus,
    sealed::{Keyring, Keys},
    sqlite::rusqlite::{Connection, types::Value},
};
use postrider_testkit::wait::{TIMEOUT, eventually, eventually_async};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::{
    backlog::file,
    entities::{project, record},
    released::shop::set_aside,
};

const DAY: Duration = Duration::from_secs(86_400);

#[derive(Serialize, Deserialize, Task)]
#[task("remind", stored)]
struct Remind(u32);

#[derive(Serialize, Deserialize, Task)]
#[task("print")]
struct Print;

/// No worker handles it.
#[derive(Serialize, Deserialize, Task)]
#[task("ship", stored)]
struct Ship;

#[derive(Serialize, Deserialize, Saga)]
#[saga("order")]
enum Order {
    Done,
    Waiting,
    Undoing,
}

async fn order(saga: Saga, order: Order) -> Result<(), HandlerError> {
    let refusal = || HandlerError::rejected("NO", "refused");
    saga.run("book", async |_| Ok(())).undo_run(async move |_| Err(refusal())).await?;
    match order {
        Order::Done => Ok(()),
        Order::Waiting => saga.task(&Ship).await,
        Order::Undoing => Err(refusal()),
    }
}

pub(super) struct World {
    post: Postrider,
    url: String,
    folder: TempDir,
}

impl World {
    pub(super) async fn new() -> Self {
        let (folder, url) = file();
        let world = Self { post: Postrider::open(&url).await.unwrap(), url, folder };
        let (post, store) = (&world.post, world.post.store().unwrap());
        set_aside(store, Message::new("7"), 2).await;
        record(post, "7", 5).await;
        project::<1>(post).await;
        let keys = Keys::from_text(&Keys::new_line().unwrap()).unwrap();
        Keyring::new(&keys, store).subject("ann").seal(&7).await.unwrap();
        for id in ["a", "b"] {
            world.delay(id).await;
        }
        post.set_schedule(Schedule::every("daily", DAY), &Remind(7)).await.unwrap();
        world.park(&["print-1", "print-2", "print-3"], 2).await;
        world.run_sagas().await;
        for queue in ["spare", "spare.postrider.unhandled", "retired"] {
            post.transport().declare(&Topology::new().queue(Queue::durable(queue))).await.unwrap();
            world.publish(queue).await;
        }
        for (id, cents) in [("a", 7), ("b", 7), ("c", 7), ("d", 500), ("e", 5_000)] {
            world.bury(id, cents).await;
        }
        world
    }

    /// `+` stands for the option of the broker.
    pub(super) fn words<'a>(&'a self, line: &'a str) -> Vec<&'a str> {
        let word = |word| if word == "+" { vec!["--broker", &*self.url] } else { vec![word] };
        line.split(' ').flat_map(word).chain(["--store", &*self.url]).collect()
    }

    /// Returns the items of the store and the counts of the queues, without what each command writes.
    pub(super) fn contents(&self) -> Vec<Value> {
        let file = Connection::open(self.folder.path().join("shop.db")).unwrap();
        let sql = "select kind || key || hex(data) from postrider_store_items
                where kind not like 'postrider.change%' and kind <> 'postrider.clock'
            union all select name || ' ' || ready || ' ' || delayed from postrider_broker_queues
            order by 1";
        let mut select = file.prepare(sql).unwrap();
        select.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
    }

    pub(super) async fn delay(&self, id: &str) {
        let options = SubmitOptions::default().with_id(id).with_delay(DAY);
        self.post.submit_with(&Remind(7), options).await.unwrap();
    }

    /// Submits tasks for a limit of one a day, and waits until `count` of them are parked.
    pub(super) async fn park(&self, ids: &[&str], count: u64) {
        let worker =
            Worker::new("print").store(self.post.store().unwrap()).limit(Limit::per(1, DAY));
        let worker = worker
            .on(async |_: Print, _: Context| Ok(()))
            .start(self.post.transport())
            .await
            .unwrap();
        for (id, handled) in ids.iter().zip(1..) {
            self.post.submit_with(&Print, SubmitOptions::default().with_id(*id)).await.unwrap();
            eventually(|| worker.stats(), |it| it.acked + it.postponed == handled).await;
        }
        assert_eq!(worker.stats().postponed, count);
        worker.stop(TIMEOUT).await;
    }

    pub(super) async fn publish(&self, queue: &'static str) {
        let publisher = self.post.transport().publisher(PublisherOptions::default()).await.unwrap();
        publisher.publish(Envelope::new(Address::queue(queue), Message::new("7"))).await.unwrap();
    }

    /// Adds a dead letter to the queue `spare`.
    pub(super) async fn bury(&self, id: &'static str, cents: u32) {
        let message = Message::new(format!(r#"{{"cents":{cents},"to":"ann"}}"#))
            .with_message_id(id)
            .with_header("postrider-origin-queue", "spare");
        let dead = DeadMessage::new(Envelope::new(Address::queue("spare"), message).into());
        DeadLetters::of(self.post.transport(), "spare").import(&dead).await.unwrap();
    }

    async fn run_sagas(&self) {
        let post = &self.post;
        let service = post.service("shop").saga_fn(order).start().await.unwrap();
        post.saga("done").run(&Order::Done).await.unwrap();
        post.saga("undoing").start(&Order::Undoing).await.unwrap();
        for id in ["waiting", "also-waiting"] {
            post.saga(id).start(&Order::Waiting).await.unwrap();
        }
        let undoing = post.saga::<Order>("undoing");
        eventually_async(
            async || undoing.status().await.unwrap(),
            |it| it.status == SagaStatus::Stuck,
        )
        .await;
        let shipments =
            async || post.transport().queue_info("ship").await.unwrap().map(|it| it.ready);
        eventually_async(shipments, |it| *it == Some(2)).await;
        service.stop().await;
    }
}
