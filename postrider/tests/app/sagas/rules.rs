use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::{
    StreamExt,
    future::{join_all, try_join_all},
    stream::FuturesUnordered,
};
use postrider::{reexports::serde_json::Value, store::ItemChange};
use serde::{Deserialize, Serialize, Serializer};

use super::*;

#[derive(Serialize, Deserialize, Saga)]
#[saga("flow", output = Vec<u32>)]
struct Flow;

#[derive(Serialize, Deserialize, Task)]
#[task("chore")]
struct Chore;

#[derive(Serialize, Deserialize, Request)]
#[request("double", service = "flows", reply = u32)]
struct Double {
    number: u32,
    #[serde(serialize_with = "nonce")]
    nonce: u64,
}

fn nonce<S: Serializer>(_: &u64, to: S) -> Result<S::Ok, S::Error> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    to.serialize_u64(NEXT.fetch_add(1, Ordering::Relaxed))
}

async fn double(log: State<Log>, Double { number, .. }: Double) -> anyhow::Result<u32> {
    note(log, number.to_string()).await.map(|()| 2 * number)
}

#[tokio::test(start_paused = true)]
async fn an_effect_outside_of_a_step_is_refused_before_it_happens() {
    for effect in ["commit", "publish", "call"] {
        let world = World::new();
        let post = world.post.clone();
        let flow = move |saga: Saga, _: Flow| {
            let post = post.clone();
            async move {
                saga.sleep(SECOND).await;
                let _ignored = match effect {
                    "commit" => post
                        .commit(Changes::new().item(ItemChange::put("row", "1", "")))
                        .await
                        .is_ok(),
                    "publish" => post.submit(&Chore).await.is_ok(),
                    _ => post.call(&Double { number: 1, nonce: 0 }).await.is_ok(),
                };
                saga.sleep(SECOND).await;
                anyhow::Ok(Vec::new())
            }
        };
        let chore = async |log: State<Log>, _: Chore| note(log, "chore".to_owned()).await;
        let _service = world.start(|it| it.saga_fn(flow).task(chore).method(double)).await;
        world.post.submit(&Chore).await.unwrap();
        world.post.call(&Double { number: 0, nonce: 0 }).await.unwrap();
        let problem = problem(in_time(world.post.saga("1").run(&Flow)).await);
        assert!(problem.contains("`saga.run`"), "{problem}");
        sleep(MINUTE).await;
        assert_eq!(
            (world.log.lines().len(), world.store.count_items("row").await.unwrap()),
            (2, 0),
            "{effect}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn steps_with_a_random_encoding_are_replayed() {
    let world = World::new();
    let flow = async |saga: Saga, _: Flow| {
        let doubled =
            try_join_all([1, 2, 1].map(|number| saga.request(&Double { number, nonce: 0 })))
                .await?;
        saga.sleep(6 * SECOND).await;
        Ok::<_, HandlerError>(doubled)
    };
    let _service = world.start(|it| it.saga_fn(flow).method(double)).await;
    assert_eq!(in_time(world.post.saga("1").run(&Flow)).await.unwrap(), [2, 4, 2]);
    assert_eq!(world.log.lines().len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_local_undo_has_the_key_of_its_step_after_a_restart_with_changed_code() {
    let world = World::new();
    let key = async |log: State<Log>, key: StepKey, (): ()| note(log, key.0).await;
    let flow = move |name: &'static str| {
        move |saga: Saga, _: Flow| async move {
            saga.step("book", key, ()).undo_step(key, ()).await?;
            saga.step(name, note, name.to_owned()).await?;
            saga.sleep(DAY).await;
            Ok::<_, HandlerError>(Vec::new())
        }
    };
    let (old, saga) = (world.start(|it| it.saga_fn(flow("old"))).await, world.post.saga("1"));
    saga.start(&Flow).await.unwrap();
    sleep(SECOND).await;
    old.stop().await;
    let _new = world.start(|it| it.saga_fn(flow("new"))).await;
    saga.cancel("no").await.unwrap();
    assert!(matches!(in_time(saga.result()).await, Err(SagaError::Failed(_))));
    let lines = world.log.lines();
    assert_eq!(lines, [&*lines[0], "old", &*lines[0]]);
}

#[tokio::test(start_paused = true)]
async fn a_local_step_names_a_missing_state() {
    let world = World::new();
    let step = async |_: State<u8>, (): ()| anyhow::Ok(Vec::new());
    let flow = move |saga: Saga, _: Flow| async move { saga.step("step", step, ()).await };
    let _service = world.start(|it| it.saga_fn(flow)).await;
    let error = in_time(world.post.saga("1").run(&Flow)).await.unwrap_err();
    assert!(error.to_string().contains("`.state(value)` with a `u8`"), "{error}");
}

#[derive(Serialize, Deserialize, Signal)]
#[signal("go")]
struct Go;

#[tokio::test(start_paused = true)]
async fn a_timer_of_tokio_is_reported_although_the_saga_only_waits() {
    let world = World::new();
    let flow = async |saga: Saga, _: Flow| {
        let _ignored = timeout(MINUTE, saga.receive::<Go>()).await;
        Ok::<_, HandlerError>(Vec::new())
    };
    let client = client(&world.broker, &world.store);
    let service = client.service("flows").saga_fn(flow).sagas(|it| it.max_active(1));
    let service = service.start().await.unwrap();
    client.saga("1").start(&Flow).await.unwrap();
    client.commit(client.saga("2").start_on_commit(&Flow).await.unwrap()).await.unwrap();
    world.post.saga("3").start(&Flow).await.unwrap();
    sleep(10 * SECOND).await;
    service.stop().await;
    let _service = world.start(|it| it.saga_fn(flow).sagas(|it| it.max_active(1))).await;

    world.post.saga("4").or_start(&Flow).signal(&Go).await.unwrap();
    timeout(30 * SECOND, world.post.saga::<Flow>("4").result()).await.unwrap().unwrap();
    for id in ["1", "2", "3"] {
        let problem = problem(in_time(world.post.saga::<Flow>(id).result()).await);
        assert!(problem.contains("a timer of tokio"), "{problem}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_timer_of_tokio_is_reported_inside_a_combinator() {
    let world = World::new();
    let flow = async |saga: Saga, _: Flow| {
        saga.sleep(MINUTE).await;
        let _ignored = join_all((0..50).map(|_| timeout(MINUTE, saga.receive::<Go>()))).await;
        Ok::<_, HandlerError>(Vec::new())
    };
    let _service = world.start(|it| it.saga_fn(flow)).await;
    for id in start_ten(&world).await {
        let problem = problem(in_time(world.post.saga::<Flow>(id).result()).await);
        assert!(problem.contains("a timer of tokio"), "{problem}");
    }
}

/// More than stay in memory as samples.
async fn start_ten(world: &World) -> Vec<String> {
    let ids: Vec<_> = (0..10).map(|it| it.to_string()).collect();
    for id in &ids {
        world.post.saga(id).start(&Flow).await.unwrap();
    }
    ids
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_a_channel_is_reported_inside_a_combinator() {
    static OPENED: tokio::sync::Notify = tokio::sync::Notify::const_new();
    let world = World::new();
    let flow = async |saga: Saga, _: Flow| {
        let wait = async || {
            tokio::select! {
                () = OPENED.notified() => {}
                (Go, _) = saga.receive() => {}
            }
        };
        FuturesUnordered::from_iter([wait()]).next().await;
        Ok::<_, HandlerError>(Vec::new())
    };
    let _service = world.start(|it| it.saga_fn(flow)).await;
    world.post.saga("1").start(&Flow).await.unwrap();
    sleep(MINUTE).await;
    OPENED.notify_waiters();
    let problem = problem(in_time(world.post.saga::<Flow>("1").result()).await);
    assert!(problem.contains("a timer of tokio"), "{problem}");
}

#[tokio::test(start_paused = true)]
async fn sagas_leave_the_memory_whatever_combines_their_steps() {
    let world = World::new();
    let flow = async |saga: Saga, _: Flow| {
        let mut drained: FuturesUnordered<_> = (0..2).map(|_| saga.sleep(SECOND)).collect();
        while drained.next().await.is_some() {}
        tokio::select! {
            _ = join_all((0..50).map(|_| saga.sleep(DAY))) => {}
            (Go, _) = saga.receive() => {}
        }
        Ok::<_, HandlerError>(Vec::new())
    };
    let _service = world.start(|it| it.saga_fn(flow)).await;
    let (ids, mut samples) = (start_ten(&world).await, 0);
    sleep(MINUTE).await;
    for id in ids {
        samples += world.store.item("saga", &id).await.unwrap().unwrap().owner.iter().len();
    }
    assert_eq!(samples, 4);
}

#[tokio::test(start_paused = true)]
async fn the_status_has_a_step_that_keeps_failing() {
    let world = World::new();
    let flow = async |saga: Saga, _: Flow| {
        let down = async |_| Err::<(), _>(HandlerError::internal("it is down"));
        saga.run("book", async |_| Ok(())).undo_run(down).await?;
        Err::<Vec<u32>, _>(HandlerError::rejected("FULL", "no room"))
    };
    let (_service, saga) = (world.start(|it| it.saga_fn(flow)).await, world.post.saga("1"));
    saga.start(&Flow).await.unwrap();
    sleep(10 * SECOND).await;
    assert!(saga.status().await.unwrap().trouble().unwrap().contains("it is down"));
}

#[tokio::test(start_paused = true)]
async fn a_deep_value_is_refused_before_it_fills_the_stack() {
    /// It has no end.
    #[derive(Debug, Deserialize)]
    struct Deep;

    impl Serialize for Deep {
        fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
            to.collect_seq([Self])
        }
    }

    #[derive(Serialize, Deserialize, Saga)]
    #[saga("deep", output = Deep)]
    struct Place(u8);

    #[derive(Serialize, Deserialize, Saga)]
    #[saga("deep")]
    struct DeepInput(Deep);

    let world = World::new();
    let flow = async |saga: Saga, Place(place): Place| {
        match place {
            0 => saga.run("deep", async |_| Ok(Deep)).await.map(|Deep| ())?,
            1 => saga.call_named("shop", "deep", &Deep).await?,
            2 => saga.call_named("shop", "flat", &()).undo_named("deep", &Deep).await?,
            _ => {}
        }
        Ok::<_, HandlerError>(Deep)
    };
    let post = client(&world.broker, &world.store);
    let _service = post.service("flows").saga_fn(flow).start().await.unwrap();
    for place in 0..4 {
        let error = in_time(post.saga(place.to_string()).run(&Place(place))).await.unwrap_err();
        assert!(error.to_string().contains("flatten the value"), "{place}: {error}");
    }
    let error = post.saga("input").start(&DeepInput(Deep)).await.map(drop).unwrap_err();
    assert!(error.to_string().contains("JSON cannot represent"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_result_that_the_journal_cannot_hold_fails_its_step_once() {
    #[derive(Serialize, Deserialize, Task)]
    #[task("nest", output = Value)]
    struct Nest(u32);

    #[derive(Serialize, Deserialize, Saga)]
    #[saga("nest")]
    struct Flow(bool, u32);

    fn nested(levels: u32) -> Value {
        (0..levels).fold(Value::Null, |inner, _| Value::Array(vec![inner]))
    }

    let (world, runs) = (World::new(), Arc::new(AtomicU64::new(0)));
    let counted = Arc::clone(&runs);
    let flow = move |saga: Saga, Flow(is_task, levels): Flow| {
        let runs = Arc::clone(&counted);
        let work = move |_| {
            runs.fetch_add(1, Ordering::Relaxed);
            async move { Ok(nested(levels)) }
        };
        async move {
            if is_task { saga.task(&Nest(levels)).await } else { saga.run("nest", work).await }?;
            Ok::<_, HandlerError>(())
        }
    };
    let post = client(&world.broker, &world.store);
    let service = without_holds(post.service("flows")).saga_fn(flow);
    let _service = service.task(async |Nest(it)| anyhow::Ok(nested(it))).start().await.unwrap();
    for (is_task, deepest) in [(false, 96), (true, 94)] {
        for levels in [deepest, deepest + 1, 124] {
            let (id, input) = (format!("{is_task} {levels}"), Flow(is_task, levels));
            match in_time(post.saga(&*id).run(&input)).await {
                Err(SagaError::Failed(error)) if levels > deepest => {
                    assert!(error.message().contains("nested too deeply"), "{id}: {error}");
                }
                ended => assert!(ended.is_ok() && levels == deepest, "{id}: {ended:?}"),
            }
        }
    }
    assert_eq!(runs.load(Ordering::Relaxed), 3);
}

#[tokio::test(start_paused = true)]
async fn a_saga_is_stuck_only_after_the_closures_that_it_may_undo() {
    let world = World::new();
    let flow = async |saga: Saga, _: Flow| {
        let slow = saga.run("slow", async |_| {
            sleep(10 * SECOND).await;
            Ok(())
        });
        tokio::select! {
            ended = slow.undo_run(async |_| Ok(())) => ended?,
            () = saga.sleep(SECOND) => {}
        }
        let refuse = async |_| Err::<(), _>(HandlerError::rejected("NO", "refused"));
        saga.pivot().run("next", refuse).await;
        Ok::<_, HandlerError>(Vec::new())
    };
    let (_service, saga) = (world.start(|it| it.saga_fn(flow)).await, world.post.saga("1"));
    let start = Env::system().now();
    assert!(problem(in_time(saga.run(&Flow)).await).contains("refused"));
    assert!(start.elapsed() >= 10 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_cancellation_at_the_last_moment_lets_no_undo_overtake_its_closure() {
    static HAS_ENDED: std::sync::OnceLock<()> = std::sync::OnceLock::new();
    let world = World::new();
    let flow = async |saga: Saga, _: Flow| {
        let slow = saga.run("slow", async |_| {
            sleep(10 * SECOND).await;
            HAS_ENDED.get_or_init(|| ());
            Ok(())
        });
        let undo = async |_| {
            HAS_ENDED
                .get()
                .copied()
                .ok_or_else(|| HandlerError::rejected("EARLY", "the step may still take effect"))
        };
        tokio::select! {
            ended = slow.undo_run(undo) => ended?,
            () = saga.sleep(SECOND) => {}
        }
        Ok::<_, HandlerError>(Vec::new())
    };
    let (_service, saga) = (world.start(|it| it.saga_fn(flow)).await, world.post.saga("1"));
    saga.start(&Flow).await.unwrap();
    sleep(SECOND - Duration::from_millis(5)).await;
    let elsewhere = postrider::saga::SagaClient::new(&world.store);
    elsewhere.cancel("1", "too late").await.unwrap();
    sleep(20 * SECOND).await;
    assert_eq!(
        elsewhere.status("1").await.unwrap().unwrap().status,
        postrider::saga::SagaStatus::Compensated
    );
}
