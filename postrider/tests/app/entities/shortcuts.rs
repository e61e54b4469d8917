//! Commands that need no claim of their key, and no queue.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use futures_util::{
    FutureExt,
    future::{BoxFuture, try_join_all},
};
use postrider::{
    ChangeOutcome, Defaults, RpcServer, StoredStatus,
    core::{
        Binding, Consumer, ConsumerOptions, Envelope, PublisherExt, PublisherOptions, Queue,
        Topology,
    },
    middleware::{Middleware, Next, RateLimit},
    operations::Fleet,
    store::ItemQuery,
};
use tokio::time::{sleep, timeout};

use super::*;

/// Lets each message wait for some seconds.
#[derive(Debug)]
struct Slow(u32);

impl Middleware for Slow {
    fn handle<'s: 'f, 'c: 'f, 'n: 'f, 'f>(
        &'s self,
        context: &'c Context,
        next: Next<'n>,
    ) -> BoxFuture<'f, Result<(), HandlerError>> {
        Box::pin(async move {
            next.wait_for(sleep(self.0 * SECOND)).await?;
            next.run(context).await
        })
    }
}

/// Returns a client with the same broker and store, as another process has.
fn elsewhere(post: &Postrider) -> Postrider {
    let own: &InMemory = (&**post.transport() as &dyn std::any::Any).downcast_ref().unwrap();
    let transport: Arc<dyn Transport> = Arc::new(InMemory::connect_to(own.broker()).unwrap());
    Postrider::new(&transport).with_store(post.store().unwrap())
}

/// Receives all commands and results that pass the broker.
async fn tap(post: &Postrider) -> Consumer {
    let tap = Topology::new().queue(Queue::durable("tap"));
    post.transport().declare(&tap.bind(Binding::queue("command_bus", "tap", "#"))).await.unwrap();
    post.transport().consumer("tap", ConsumerOptions::default()).await.unwrap()
}

async fn tapped(tap: &mut Consumer) -> Vec<Envelope> {
    let mut all = Vec::new();
    while let Ok(Some(Ok(delivery))) = timeout(SECOND, tap.recv()).await {
        let is_probe = delivery.message().body.is_empty();
        all.extend((!is_probe).then(|| Envelope::clone(delivery.envelope())));
        delivery.ack();
    }
    all
}

fn keys(messages: &[Envelope]) -> Vec<&str> {
    messages.iter().map(|it| it.address.routing_key()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_command_writes_its_key_once_and_passes_the_broker_only_if_it_must() -> anyhow::Result<()>
{
    let post = connect();
    let service = post.service("bank").decide(book).start().await?;
    let mut tap = tap(&post).await;
    post.send("7", &Book(5)).await?;
    post.send("7", &Book(-9)).await.unwrap_err();
    post.send_with("7", &Book(5), CallOptions::default().with_idempotency_key("a")).await?;
    assert_eq!(keys(&tapped(&mut tap).await), ["results.true", "results.false", "results.true"]);

    elsewhere(&post).send("7", &Book(5)).await?;
    service.stop().await;
    let bank = post.service("bank").decide(book);
    let _service = bank.command_server(RpcServer::always_through_broker).start().await?;
    post.send("7", &Book(5)).await?;
    assert_eq!(keys(&tapped(&mut tap).await), ["commands.book", "results.true"].repeat(2));
    let stored = post.store()?.items(&ItemQuery::new("idempotency_key", 10)).await?;
    assert_eq!(stored.iter().map(|key| key.version).collect::<Vec<_>>(), [1; 5]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_repeat_that_looks_new_gets_the_first_reply() -> anyhow::Result<()> {
    let post = connect();
    let _service = post.service("bank").decide(book).start().await?;
    let (mut tap, sender) = (tap(&post).await, elsewhere(&post));
    // The repeats meet a balance at which the function decides the opposite, and the same.
    for cents in [-5, 5, -5, 6] {
        let _may_be_rejected = sender.send("7", &Book(cents)).await;
    }
    let first = tapped(&mut tap).await;
    let publisher = post.transport().publisher(PublisherOptions::default()).await?;
    for balance in [6, 0] {
        for pair in first.chunks(2) {
            publisher.publish(pair[0].clone()).await?;
            let again = tapped(&mut tap).await;
            assert_eq!(again[1].message.body, pair[1].message.body);
        }
        assert_eq!(post.entities::<Account>()?.load("7").await?.0, balance);
        save(&post, "7", -balance).await;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_command_outlives_its_sender_and_a_stop_passes_it_on() -> anyhow::Result<()> {
    let post = connect();
    let limited = Defaults::new().with(Slow(5)).on(post.transport());
    let limited = Postrider::new(&limited).with_store(post.store()?);
    let service = limited.service("bank").decide(book).start().await?;
    let balance = async || post.entities::<Account>().unwrap().load("7").await.unwrap().0;
    limited.send("7", &Book(1)).await?;
    timeout(SECOND, limited.send("7", &Book(2))).await.unwrap_err();
    assert_eq!(balance().await, 1);
    sleep(4 * SECOND + SECOND / 2).await;
    assert_eq!(balance().await, 3);

    let _other = elsewhere(&post).service("bank").decide(book).start().await?;
    let stop = sleep(SECOND).then(|()| service.stop());
    assert_eq!(tokio::join!(limited.send("7", &Book(4)), stop).0?, 7);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn other_instances_take_what_this_one_has_no_room_for() -> anyhow::Result<()> {
    let post = connect();
    let slow = |server: RpcServer| server.concurrency(2).with(Slow(1));
    let _service = post.service("bank").decide(book).command_server(slow).start().await?;
    let _other = elsewhere(&post).service("bank").decide(book).start().await?;
    let (start, ids) = (Env::system().now(), (0..25).map(|id| id.to_string()).collect::<Vec<_>>());
    try_join_all(ids.iter().map(|id| post.send(id, &Book(1)))).await?;
    assert!(start.elapsed() < 6 * SECOND, "{:?}", start.elapsed());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_line_needs_no_queue_and_keeps_its_pauses_and_records() -> anyhow::Result<()> {
    static RUNS: AtomicU32 = AtomicU32::new(0);
    let post = connect();
    let counted = |account: &mut Entity<Account>, command: &Book| {
        RUNS.fetch_add(1, SeqCst);
        book(account, command)
    };
    // Each command waits longer than the lease of its head.
    let slow = |worker: postrider::Worker| worker.with(RateLimit::new(1, 10 * SECOND));
    let _service = post.service("bank").decide(counted).worker("book", slow).start().await?;
    let mut ids = Vec::new();
    for cents in [1, -9, 2] {
        ids.push(post.send_kept("7", &Book(cents)).await?);
    }
    let in_queue = async || {
        let queue = post.transport().queue_info("book").await.unwrap().unwrap();
        queue.ready + queue.unsettled.unwrap()
    };
    sleep(19 * SECOND).await;
    assert_eq!(in_queue().await, 0);
    assert_eq!((post.result(&ids[2]).await?, RUNS.load(SeqCst)), (3, 3));
    for (id, status) in ids.iter().zip([StoredStatus::Done, StoredStatus::Failed]) {
        let task = post.tasks().await?.get(id).await?.unwrap();
        assert_eq!((task.status, task.attempt, task.started_at.is_some()), (status, 1, true));
    }

    let fleet = Fleet::new(post.transport());
    fleet.pause("bank", "book").await?;
    let id = post.send_kept("7", &Book(4)).await?;
    sleep(60 * SECOND).await;
    assert_eq!((RUNS.load(SeqCst), in_queue().await), (3, 1));
    fleet.resume("bank", "book").await?;
    assert_eq!(post.result(&id).await?, 7);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn another_instance_continues_a_line_whose_head_was_in_no_queue() -> anyhow::Result<()> {
    let post = connect();
    let slow = |worker: postrider::Worker| worker.with(RateLimit::new(1, 600 * SECOND));
    let service = post.service("bank").decide(book).worker("book", slow).start().await?;
    post.send_kept("7", &Book(1)).await?;
    post.send_kept("7", &Book(2)).await?;
    let last = post.send_kept("7", &Book(-3)).await?;
    sleep(SECOND).await;
    drop(service);
    let other = elsewhere(&post);
    let _service = other.service("bank").decide(book).start().await?;
    assert_eq!(timeout(6 * SECOND, other.result(&last)).await??, 0);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_line_goes_on_if_its_command_records_nothing_after_a_conflict() -> anyhow::Result<()> {
    let post = connect();
    let other = post.clone();
    let once = move |account: &mut Entity<Account>, command: &Book| {
        if account.version() > 0 {
            return Ok(account.0);
        }
        let accounts = other.entities::<Account>()?;
        let mut first = accounts.load("7").now_or_never().unwrap()?;
        first.record(Booked(100));
        accounts.save(&mut first).now_or_never().unwrap()?;
        book(account, command)
    };
    let ids = [post.send_kept("7", &Book(1)).await?, post.send_kept("7", &Book(2)).await?];
    let _service = post.service("bank").decide(once).start().await?;
    for id in &ids {
        assert_eq!(timeout(SECOND, post.result(id)).await??, 100);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_command_that_shows_as_queued_can_still_be_replaced() -> anyhow::Result<()> {
    let post = connect();
    let unless_zero = |account: &mut Entity<Account>, command: &Book| match command.0 {
        0 => Ok(0),
        _ => book(account, command),
    };
    let slow = |worker: postrider::Worker| worker.with(Slow(1));
    let _service = post.service("bank").decide(unless_zero).worker("book", slow).start().await?;
    // The first payload would record an event, record none, and be rejected.
    for (account, cents) in [("7", 1), ("8", 0), ("9", -1)] {
        let id = post.send_kept(account, &Book(cents)).await?;
        sleep(SECOND / 2).await;
        let outcome = post.tasks().await?.replace(&id, &Book(5)).await?;
        assert_eq!((outcome, post.result(&id).await?), (ChangeOutcome::Changed, 5));
    }
    Ok(())
}
