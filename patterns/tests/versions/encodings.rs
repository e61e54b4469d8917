//! Messages in an encoding that does not use serde.

use postrider_patterns::{
    CallOptions, Codec, CommandBus, Context, DeadLetterFilter, Earlier, Event, HandlerError,
    OutboxRelay, RedriveOptions, Request, RpcClient, RpcServer, Saga, Sagas, SubmitOptions,
    Subscription, Task, TaskWithResult, WorkQueue, Worker,
    codec::{Encoded, Encoding, EncodingError},
    codes, encoded,
};
use serde::{Deserialize, Serialize};

use super::{Euros, answer, store};
use crate::support::{
    Log, Patterns, World, eventually, in_time, tests, three_attempts, wait_for_dead_letters,
};

tests! {
    any_broker:
        a_task_keeps_its_body_through_retries_and_a_redrive;
    in_memory:
        events_change_their_encoding_in_order_through_the_outbox,
        calls_commands_and_sagas_carry_encoded_values,
        bodies_of_another_encoding_are_refused;
}

/// Reverses the digits of a number.
struct Reversed;

#[derive(Debug, PartialEq)]
struct Secret(u64);
encoded!(Reversed: Secret);

impl Encoding<u64> for Reversed {
    const CONTENT_TYPE: &'static str = "application/x-reversed";

    fn encode(number: &u64) -> Result<Vec<u8>, EncodingError> {
        Ok(number.to_string().bytes().rev().collect())
    }

    fn decode(body: &[u8]) -> Result<u64, EncodingError> {
        Ok(str::from_utf8(body)?.chars().rev().collect::<String>().parse()?)
    }
}

impl Encoding<Secret> for Reversed {
    const CONTENT_TYPE: &'static str = "application/x-reversed";

    fn encode(secret: &Secret) -> Result<Vec<u8>, EncodingError> {
        Self::encode(&secret.0)
    }

    fn decode(body: &[u8]) -> Result<Secret, EncodingError> {
        Self::decode(body).map(Secret)
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Wrapped(#[serde(with = "Encoded::<Reversed>")] u64);

impl Task for Wrapped {
    const TYPE: &'static str = "wrapped";
    const PARAMS_VERSION: u32 = 2;
}

impl TaskWithResult for Wrapped {
    type Output = Secret;
}

impl Event for Secret {
    const TYPE: &'static str = "price";
    const VERSION: u32 = 2;

    fn earlier() -> Earlier<Self> {
        Earlier::event(|old: Euros| Self(old.amount * 100))
    }

    fn aggregate_id(&self) -> Option<std::borrow::Cow<'_, str>> {
        Some("0".into())
    }
}

impl Request for Secret {
    const METHOD: &'static str = "price";
    const PARAMS_VERSION: u32 = 2;
    type Reply = Wrapped;
}

async fn a_task_keeps_its_body_through_retries_and_a_redrive(world: &World) {
    let (transport, store, log) = (world.transport().await, store(world).await, Log::default());
    let worker = Worker::new("wrapped").store(&store).retry(three_attempts()).on_result(
        move |Wrapped(number), _| {
            log.push(number);
            std::future::ready(if log.len() > 3 {
                Ok(Secret(number + 1))
            } else {
                Err(HandlerError::transient("busy"))
            })
        },
    );
    let _worker = worker.start(&transport).await.unwrap();
    let queue = WorkQueue::builder(&transport).store(&store).connect().await.unwrap();
    let id = queue.submit_with(&Wrapped(123), SubmitOptions::default().stored()).await.unwrap();
    let (tasks, dead_letters) = (
        queue.tasks().unwrap(),
        world.dead_letters(&transport, &world.naming().task_queue("wrapped")),
    );
    let dead = wait_for_dead_letters(&dead_letters, 1).await[0].original();
    assert_eq!(
        (dead.content_type.as_deref(), &dead.body[..]),
        (Some("application/x-reversed"), &b"321"[..])
    );
    let _report = dead_letters
        .redrive(&DeadLetterFilter::default(), RedriveOptions::default())
        .await
        .unwrap();
    crate::support::eventually_async(
        async || tasks.result(&id).await.ok(),
        |it| *it == Some(Secret(124)),
    )
    .await;

    let handle = queue.submit_for_result(&Wrapped(7), SubmitOptions::default()).await.unwrap();
    assert_eq!(in_time(handle.result()).await.unwrap(), Secret(8));
}

async fn events_change_their_encoding_in_order_through_the_outbox(world: &World) {
    let (transport, store, log) = (world.transport().await, store(world).await, Log::default());
    let (bus, seen) = (world.bus(&transport).await, log.clone());
    let prices =
        Subscription::durable("shop", "prices").ordered_by_key(4).on(move |Secret(cents), _| {
            seen.push(cents);
            async { Ok(()) }
        });
    let _prices = bus.subscribe(prices).await.unwrap();
    let _relay = OutboxRelay::new(&store).start(&transport).await.unwrap();
    for changes in
        [bus.outbox(&Secret(12)), bus.outbox(&Euros { amount: 3 }), bus.outbox(&Secret(45))]
    {
        store.commit(changes.unwrap()).await.unwrap();
    }
    assert_eq!(eventually(|| log.items(), |it| it.len() == 3).await, [12, 300, 45]);
}

async fn calls_commands_and_sagas_carry_encoded_values(world: &World) {
    let (transport, store, bodies) = (world.transport().await, store(world).await, Log::default());
    let (own, seen) = (store.clone(), bodies.clone());
    let double = move |Secret(number), context: Context| {
        let (store, reply) = (own.clone(), Wrapped(2 * number));
        seen.push(context.message().body.clone());
        async move {
            if number == 0 {
                return Err(HandlerError::rejected("ZERO", "nothing to double"));
            }
            store.commit(context.completion().await?.reply(&reply)?).await?;
            Ok(reply)
        }
    };
    let start =
        |server: RpcServer| server.idempotent_with(&store).method(double.clone()).start(&transport);
    let _servers = (
        start(RpcServer::new("shop")).await.unwrap(),
        start(RpcServer::commands("shop")).await.unwrap(),
    );
    let client = RpcClient::new(&transport).await.unwrap();
    for _repeat in 0..2 {
        let options = CallOptions::default().with_idempotency_key("once");
        assert_eq!(client.call_with("shop", &Secret(12), options).await.unwrap(), Wrapped(24));
    }
    let sagas = Sagas::new(&transport, &store).on("twice", async |saga: Saga, input: Secret| {
        let Wrapped(number) = saga.call("shop", &input).await?;
        saga.command("a", &Secret(number)).await
    });
    let sagas = sagas.start().await.unwrap();
    assert_eq!(sagas.run::<Wrapped>("twice", "1", &Secret(13)).await.unwrap(), Wrapped(52));
    assert_eq!(bodies.items()[..2], ["21", "31"]);
    let commands = CommandBus::new(&transport).await.unwrap();
    assert_eq!(commands.send("a", &Secret(4)).await.unwrap(), Wrapped(8));
    assert_eq!(client.call("shop", &Secret(0)).await.unwrap_err().code(), "ZERO");
}

async fn bodies_of_another_encoding_are_refused(world: &World) {
    let error = |content_type, body| {
        Codec::decode::<Secret>(Some(content_type), body).unwrap_err().to_string()
    };
    assert!(error("application/protobuf", b"1").contains("found 'application/protobuf'"));
    assert!(error("application/json", b"{}").contains("in the encoding 'application/x-reversed'"));
    assert!(error("Application/X-Reversed; a=b", b"x").contains("invalid digit"));
    let stored = Codec::Json.encode(&Secret(12)).unwrap();
    assert_eq!(stored, r#"{"$encoding":"application/x-reversed","$base64":"MjE="}"#);

    let transport = world.transport().await;
    let _server = RpcServer::new("shop").method(answer::<Euros>).start(&transport).await.unwrap();
    let client = RpcClient::new(&transport).await.unwrap();
    assert_eq!(client.call("shop", &Secret(1)).await.unwrap_err().code(), codes::UNKNOWN_VERSION);
    let unversioned =
        client.call_named::<_, u64>("shop", "price", &Secret(1), CallOptions::default());
    assert_eq!(unversioned.await.unwrap_err().code(), codes::UNDECODABLE);
}
