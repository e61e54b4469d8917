//! Versions and former names of requests.

use futures_util::StreamExt;
use postrider_patterns::{
    CallOptions, CommandBus, Gather, QueryBus, RpcClient, RpcServer, Saga, Sagas, StreamOptions,
    codes,
    saga::{Action, Execution, SagaFunction},
};

use super::{Cents, Euros, Money, Renamed, answer, store};
use crate::support::{World, tests};

tests! {
    in_memory:
        each_way_to_call_sends_its_version,
        a_caller_learns_both_versions,
        an_idempotency_key_survives_a_rename_but_not_another_reply,
        a_saga_replays_a_renamed_call_but_not_another_version;
}

async fn each_way_to_call_sends_its_version(world: &World) {
    let (transport, mut servers) = (world.transport().await, Vec::new());
    for server in [RpcServer::new("shop"), RpcServer::commands("shop"), RpcServer::queries("shop")]
    {
        servers.push(
            server.method(answer::<Euros>).method(answer::<Cents>).start(&transport).await.unwrap(),
        );
    }
    let (client, request) = (RpcClient::new(&transport).await.unwrap(), &Cents { amount: 5 });
    assert_eq!(client.call("shop", &Euros { amount: 5 }).await.unwrap(), 500);
    assert_eq!(client.call_async("shop", request).await.unwrap(), 5);
    assert_eq!(client.gather("shop", request, Gather::all()).await.unwrap().answers[0].data, 5);
    let mut stream = client.call_stream("shop", request, StreamOptions::default()).await.unwrap();
    assert_eq!(stream.next().await.unwrap().unwrap(), 5);
    assert_eq!(CommandBus::new(&transport).await.unwrap().send("a", request).await.unwrap(), 5);
    assert_eq!(QueryBus::new(&transport).await.unwrap().ask(request).await.unwrap(), 5);
    let sagas = Sagas::new(&transport, &store(world).await).on(
        "buy",
        async |saga: Saga, request: Cents| {
            let (called, commanded) =
                (saga.call("shop", &request).await?, saga.command("a", &request).await?);
            Ok([called, commanded, saga.pivot().call("shop", &request).await])
        },
    );
    let sagas = sagas.start().await.unwrap();
    assert_eq!(sagas.run::<[u64; 3]>("buy", "1", request).await.unwrap(), [5; 3]);
    let stored = sagas.history("1").await.unwrap();
    let Action::Call(call) = &stored[0].steps[0].action else { panic!("{stored:?}") };
    assert_eq!((&*call.method, call.version), ("price", Some(2)));
    assert_eq!(serde_json::json!(call)["method"], "price#postrider-version=2");
}

async fn a_caller_learns_both_versions(world: &World) {
    let transport = world.transport().await;
    let _server = RpcServer::new("shop").method(answer::<Euros>).start(&transport).await.unwrap();
    let client = RpcClient::new(&transport).await.unwrap();
    let error = client.call("shop", &Cents { amount: 5 }).await.unwrap_err();
    assert_eq!(error.code(), codes::UNKNOWN_VERSION);
    assert!(error.to_string().contains("version 2 of 'price', only for version 1"), "{error}");
}

async fn an_idempotency_key_survives_a_rename_but_not_another_reply(world: &World) {
    let transport = world.transport().await;
    let server = RpcServer::new("shop")
        .idempotent_with(&store(world).await)
        .method(answer::<Renamed>)
        .method(answer::<Cents>);
    let _server = server.start(&transport).await.unwrap();
    let client = RpcClient::new(&transport).await.unwrap();
    let key = || CallOptions::default().with_idempotency_key("order-7");
    assert_eq!(client.call_with("shop", &Euros { amount: 1 }, key()).await.unwrap(), 100);
    assert_eq!(client.call_with("shop", &Renamed { amount: 1 }, key()).await.unwrap(), 100);
    let error = client.call_with("shop", &Renamed { amount: 2 }, key()).await.unwrap_err();
    assert_eq!(error.code(), "KEY_REUSED");
    let error = client.call_with("shop", &Cents { amount: 3 }, key()).await.unwrap_err();
    assert!(error.to_string().contains("has succeeded as version 1"), "{error}");
    assert!(client.withdraw("shop", "cost", "order-7", CallOptions::default()).await.unwrap());
}

async fn a_saga_replays_a_renamed_call_but_not_another_version(_: &World) {
    fn calling<T: Money>() -> SagaFunction {
        SagaFunction::new(async |saga: Saga, request: T| saga.call("shop", &request).await)
    }
    let mut saga = Execution::new(&calling::<Euros>(), "1", serde_json::json!({"amount": 5}));
    let journal = Vec::from_iter(saga.turn(chrono::DateTime::UNIX_EPOCH).unwrap());
    assert!(Execution::replay(&calling::<Renamed>(), "1", &journal).is_ok());
    let stuck = Execution::replay(&calling::<Cents>(), "1", &journal).unwrap_err();
    assert!(stuck.to_string().contains("(version 2)"), "{stuck}");
}
