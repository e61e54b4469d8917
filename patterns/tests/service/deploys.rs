//! Calls while the instances of a service are replaced.

use std::sync::Arc;

use postrider_patterns::{
    CallOptions, CommandBus, Context, HandlerError, QueryBus, Request, RpcClient, RpcServer,
    Service, codes,
    discovery::{Pick, Registry},
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{
    announcement, server, service,
    support::{Log, SECOND, World, tests},
};

tests! {
    in_memory:
        a_request_that_an_old_instance_refuses_reaches_a_new_one,
        a_refusal_is_repeated_briefly_and_only_if_no_handler_has_run,
        a_picked_instance_answers_after_it_has_left;
}

/// Defines a request without parameters.
macro_rules! request {
    ($name:ident, $method:literal, $version:literal) => {
        #[derive(Serialize, Deserialize)]
        struct $name;

        impl Request for $name {
            const METHOD: &'static str = $method;
            const PARAMS_VERSION: u32 = $version;
            type Reply = ();
        }
    };
}

request!(Book, "book", 1);
request!(BookInCents, "book", 2);
request!(Refund, "refund", 1);

async fn answer<R>(_: R, _: Context) -> Result<(), HandlerError> {
    Ok(())
}

async fn a_request_that_an_old_instance_refuses_reaches_a_new_one(world: &World) {
    let transport = world.transport().await;

    let servers =
        || [RpcServer::new("bank"), RpcServer::commands("bank"), RpcServer::queries("bank")];
    let mut running = Vec::new();
    for (old, new) in servers().into_iter().zip(servers()) {
        let new = new.method(answer::<BookInCents>).method(answer::<Refund>);
        running.push(old.method(answer::<Book>).start(&transport).await.unwrap());
        running.push(new.start(&transport).await.unwrap());
    }
    let client = RpcClient::new(&transport).await.unwrap();
    let commands = CommandBus::new(&transport).await.unwrap();
    let queries = QueryBus::new(&transport).await.unwrap();
    let mut results = Vec::new();
    for _ in 0..4 {
        results.push(commands.send("7", &Refund).await);
        results.push(queries.ask(&Refund).await);
        results.push(client.call("bank", &Refund).await);
    }
    for _ in 0..4 {
        results.push(commands.send("7", &BookInCents).await);
        results.push(queries.ask(&BookInCents).await);
        results.push(client.call("bank", &BookInCents).await);
    }
    results.retain(Result::is_err);
    assert!(results.is_empty(), "{results:?}");
}

async fn a_refusal_is_repeated_briefly_and_only_if_no_handler_has_run(world: &World) {
    let transport = world.transport().await;
    let client = Arc::new(RpcClient::new(&transport).await.unwrap());
    let runs = Log::default();
    let forward = {
        let client = Arc::clone(&client);
        let runs = runs.clone();
        move |_: Book, _| {
            runs.push(());
            let client = Arc::clone(&client);
            async move { Ok(client.call("mail", &Book).await?) }
        }
    };
    let _bank = RpcServer::new("bank").method(forward).start(&transport).await.unwrap();
    let _mail = server().start(&transport).await.unwrap();
    let error = client.call("bank", &Book).await.unwrap_err();
    assert_eq!((error.code(), runs.len()), (codes::UNKNOWN_METHOD, 1));

    for (timeout, limit) in [(60 * SECOND, SECOND), (SECOND, SECOND / 2)] {
        let start = postrider_core::Env::system().now();
        let options = CallOptions::default().with_timeout(timeout);
        let error = client.call_with("mail", &Book, options).await.unwrap_err();
        assert_eq!(error.code(), codes::UNKNOWN_METHOD);
        assert!(start.elapsed() <= limit, "{:?}", start.elapsed());
    }
}

async fn a_picked_instance_answers_after_it_has_left(world: &World) {
    let caller = world.transport().await;
    let client = RpcClient::new(&caller).await.unwrap();
    let registry = Registry::new(&caller).await.unwrap();
    let transport = world.transport().await;
    let own = RpcServer::new("mail-3").method(answer::<Book>);
    let own = Service::new("mail-3", &transport).rpc(own).start().await.unwrap();
    let shared =
        service(&transport).rpc(server()).announce(announcement().metadata("at", "mail-3"));
    let shared = shared.start().await.unwrap();
    registry.current().await.unwrap();

    let picked = registry.pick("mail", &Pick::round_robin()).unwrap();
    let calling = async {
        sleep(SECOND / 2).await;
        assert!(registry.instances("mail").is_empty());
        let ping = client.call_named::<_, String>("mail", "ping", &(), CallOptions::default());
        (ping.await, client.call(&picked.metadata["at"], &Book).await)
    };
    let (replies, ..) = tokio::join!(calling, shared.stop(), own.stop());
    assert!(matches!(replies, (Ok(_), Ok(()))), "{replies:?}");
}
