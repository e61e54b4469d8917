use std::{collections::BTreeSet, sync::Arc, time::Duration};

use postrider::{
    CancelOutcome, ErrorKind, Transport,
    core::{Env, Exchange, Topology},
    inmemory::{Broker, InMemory},
    prelude::*,
    store::InMemoryStore,
};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::mpsc::{UnboundedSender, unbounded_channel},
    time::sleep,
};

use crate::connect;

type Log = UnboundedSender<String>;
type Handled<T = ()> = Result<T, HandlerError>;

#[derive(Serialize, Deserialize, Task, Event, Request)]
#[task("square", output = u32, stored)]
#[event("square")]
#[request("square", service = "math", reply = u32)]
struct Square(u32);

#[derive(Serialize, Deserialize)]
struct ByHand;

impl Task for ByHand {
    const TYPE: &'static str = "by_hand";
}

async fn square(Square(number): Square) -> std::io::Result<u32> {
    Ok(number * number)
}

#[tokio::test(start_paused = true)]
async fn messages_of_a_handler_name_their_cause() -> Handled {
    async fn forward(_: ByHand, post: Postrider) -> Handled {
        post.publish(&Square(1)).await?;
        post.commit(post.publish_on_commit(&Square(2)).await?).await?;
        post.submit(&Square(post.call(&Square(3)).await?)).await?;
        Ok(())
    }
    async fn note<R: Default>(context: Context, _: Square, log: State<Log>) -> Handled<R> {
        log.send(context.message().causation_id.as_deref().unwrap_or_default().to_owned())?;
        Ok(R::default())
    }
    let (post, (log, mut causes)) = (connect().await, unbounded_channel::<String>());
    let service = post
        .service("math")
        .task(forward)
        .state(log)
        .event(note::<()>)
        .task(note::<u32>)
        .method(note::<u32>);
    let _service = tokio::spawn(service.start()).await??;
    let id = post.submit(&ByHand).await?;
    for _ in 0..4 {
        assert_eq!(causes.recv().await, Some(id.to_string()));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn commands_queries_and_batches_reach_their_handlers() -> Handled {
    #[derive(Serialize, Deserialize, Command)]
    #[command("open", reply = String)]
    struct Open;
    #[derive(Serialize, Deserialize, Query)]
    #[query("count", reply = u8)]
    struct Count;
    async fn squares(post: Postrider, batch: Batch<Square>) -> Handled<Vec<Handled<u32>>> {
        post.publish(&batch[0]).await?;
        Ok(batch.iter().map(|it| Ok(it.0 * it.0)).collect())
    }
    let (post, (log, mut seen)) = (connect().await, unbounded_channel::<String>());
    let limits = BatchLimits::new(10, Duration::from_secs(1));
    let service = post
        .service("math")
        .state(log)
        .command(async |_: Open, context: Context| context.command().map(|it| it.aggregate_id))
        .query(async |_: Count| anyhow::Ok(3_u8))
        .batch(limits, squares)
        .ephemeral("log")
        .event_batch("log", limits, async |log: State<Log>, it: Batch<Square>| {
            log.send(it[0].0.to_string())
        });
    let _service = service.start().await?;
    assert_eq!((post.send("door", &Open).await?, post.ask(&Count).await?), ("door".into(), 3));
    assert_eq!(post.result(&post.submit(&Square(4)).await?).await?, 16);
    assert_eq!(seen.recv().await.as_deref(), Some("4"));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_clone_from_before_the_service_runs_its_sagas() -> Handled {
    #[derive(Serialize, Deserialize, Saga)]
    #[saga("twice", output = u32)]
    struct Twice(u32);

    async fn twice(State(more): State<u32>, saga: Saga, Twice(number): Twice) -> Handled<u32> {
        let once = saga.request(&Square(number)).await?;
        Ok(saga.pivot().request(&Square(once)).await + more)
    }
    let post = connect().await;
    let early = post.clone();
    assert!(early.sagas("twice").await.unwrap_err().to_string().contains("add it with `saga_fn`"));
    let service = || post.service("math").state(1_u32).method(square).saga_fn(twice);
    let _service = service().start().await?;
    let _only_planned = service().build().await?;
    post.commit(post.saga("2").start_on_commit(&Twice(2)).await?).await?;
    assert_eq!(
        post.saga("2").start(&Twice(3)).await.map(drop).unwrap_err().kind(),
        ErrorKind::Conflict
    );
    assert_eq!(early.saga("1").run(&Twice(2)).await?, 17);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_chosen_id_belongs_to_one_task_of_one_type() -> Handled {
    let (post, with_id) = (connect().await, |id: &str| SubmitOptions::default().with_id(id));
    let id = post.submit_with(&Square(3), with_id("order 7")).await?;
    for (other, reason) in
        [("order 7", "has this ID already"), ("", "1 to 255"), ("a\0", "control")]
    {
        let error = post.submit_with(&Square(4), with_id(other)).await.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
    assert!(post.work_queue().await?.submit_all_with(&[Square(1)], with_id("all")).await.is_err());
    let error = post.cancel(&TaskId::<ByHand>::from("order 7")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    assert_eq!(post.cancel(&post.submit(&Square(5)).await?).await?, CancelOutcome::Cancelled);
    assert_eq!(post.try_result(&id).await?, None);
    let _service = post.service("math").task(square).start().await?;
    assert_eq!((id.as_str(), post.result(&id).await?), ("order 7", 9));
    assert_eq!(post.try_result(&id).await?, Some(9));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn each_way_to_submit_stores_a_stored_type() -> Handled {
    let broker = Broker::new(Env::simulated(1));
    let transport: Arc<dyn Transport> = Arc::new(InMemory::connect_to(&broker)?);
    let store = InMemoryStore::new(transport.env().clone());
    let post = Postrider::new(&transport).with_store(&(Arc::new(store) as _));
    let (log, mut stored) = unbounded_channel::<String>();
    let note = async |log: State<Log>, it: Square, context: Context| {
        log.send(format!("{} {}", it.0, context.completion().await.is_ok())).map(|()| it.0)
    };
    let hourly = Schedule::every("hourly", Duration::from_secs(3_600)).submit(|_| Square(3));
    let _service = post.service("math").state(log).task(note).schedule(hourly).start().await?;
    let queue = post.work_queue().await?;
    queue.submit_all(&[Square(0)]).await?;
    let _handle = queue.submit_tracked(&Square(1), SubmitOptions::default()).await?;
    post.commit(queue.outbox(&Square(2), &SubmitOptions::default())?).await?;
    let mut all = BTreeSet::new();
    while all.len() < 4 {
        all.extend(stored.recv().await);
    }
    assert_eq!(Vec::from_iter(all), ["0 true", "1 true", "2 true", "3 true"]);
    Ok(())
}

#[tokio::test]
async fn a_missing_store_fails_before_any_work() -> Handled {
    let post = Postrider::connect("memory://").await?;
    let hourly = Schedule::every("hourly", Duration::from_secs(3_600)).submit(|_| ByHand);
    for error in [
        post.submit(&Square(1)).await.unwrap_err().to_string(),
        post.service("math").task(square).start().await.unwrap_err().to_string(),
        post.service("math").sagas(|sagas| sagas).start().await.unwrap_err().to_string(),
        post.service("math").schedule(hourly).start().await.unwrap_err().to_string(),
    ] {
        assert!(error.contains("Postrider::connect_with_store"), "{error}");
    }
    Ok(())
}

#[tokio::test]
async fn a_client_is_created_by_its_first_use() -> Handled {
    let (post, events) = (connect().await, Topology::new().exchange(Exchange::topic("event_bus")));
    let missing = post.transport().plan(&events).await?;
    post.publish(&Square(1)).await?;
    assert_ne!(post.transport().plan(&events).await?, missing);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_backlog_reaches_services_that_start_one_after_the_other() -> Handled {
    let (post, (log, seen)) = (connect().await, unbounded_channel::<String>());
    post.commit(post.publish_on_commit(&Square(2)).await?).await?;
    let note = async |log: State<Log>, it: Square| log.send(it.0.to_string());
    let service = |name| post.service(name).state(log.clone()).event(note);
    let _first = service("first").start().await?;
    sleep(Duration::from_millis(100)).await;
    let _second = service("second").start().await?;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(seen.len(), 2);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_backlog_waits_ten_seconds_for_its_first_subscriber() -> Handled {
    for (delay, events) in [(9, 1), (11, 0)] {
        let (post, (log, seen)) = (connect().await, unbounded_channel::<String>());
        post.commit(post.publish_on_commit(&Square(2)).await?).await?;
        let _first = post.service("first").start().await?;
        sleep(Duration::from_secs(delay)).await;
        let note = async |log: State<Log>, it: Square| log.send(it.0.to_string());
        let _second = post.service("second").state(log).event(note).start().await?;
        sleep(Duration::from_millis(100)).await;
        assert_eq!((seen.len(), post.store()?.messages(0, 1).await?.len()), (events, 0));
    }
    Ok(())
}

#[tokio::test]
async fn a_declared_key_demands_an_order() {
    #[derive(Serialize, Deserialize, Event)]
    #[event("booked", key)]
    struct Booked;

    #[derive(EventSet)]
    enum Any {
        Square(Square),
        Booked(Booked),
    }

    let post = connect().await;
    let service = || post.service("audit").event_in("all", async |_: Any| anyhow::Ok(()));
    let error = service().start().await.unwrap_err().to_string();
    let line = r#".subscription("all", |it| it.ordered_by_key(8))"#;
    assert!(error.contains("'booked' have a key") && error.contains(line), "{error}");
    let _ordered = service().subscription("all", |it| it.ordered_by_key(8)).start().await.unwrap();

    let error = post.publish(&Booked).await.unwrap_err().to_string();
    assert!(error.contains("only an entity can publish it"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn the_time_to_live_of_a_first_task_includes_the_wait_for_the_broker() -> Handled {
    let (broker, second) = (Broker::new(Env::simulated(1)), Duration::from_secs(1));
    let connect = || Postrider::new(&(Arc::new(InMemory::connect_to(&broker).unwrap()) as _));
    let (post, (log, mut runs)) = (connect(), unbounded_channel::<String>());
    let run = async |_: ByHand, context: Context, log: State<Log>| -> Handled {
        Ok(log.send(context.message_id().unwrap().to_owned())?)
    };
    let _service = connect().service("math").state(log).task(run).start().await?;
    broker.stop();
    let submit = |ttl| post.submit_with(&ByHand, SubmitOptions::default().with_ttl(ttl));
    let restart = async {
        sleep(6 * second).await;
        broker.start();
    };
    let (late, in_time, ()) = tokio::join!(submit(second), submit(60 * second), restart);
    late?;
    sleep(60 * second).await;
    assert_eq!((runs.try_recv()?, runs.len()), (in_time?.to_string(), 0));
    Ok(())
}
