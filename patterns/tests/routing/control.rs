use std::{fmt::Write, sync::Arc};

use postrider_core::Transport;
use postrider_patterns::{
    ErrorClass, Gather, PartState, RpcClient, Service, codes,
    routing::{
        Change, ChangeRules, Condition, Field, Flow, InMemoryTables, ListRules, Otherwise, Router,
        Rule,
    },
};
use tokio::time::{sleep, timeout};
use tracing::{
    Event, Level, Metadata, Subscriber,
    field::Visit,
    span::{Attributes, Id, Record},
};

use crate::{
    routing::{Queues, code, id, ids, json, stop},
    support::{
        Log, SECOND, TIMEOUT, World, eventually, in_time, record_traces, remove_queue, tests,
        wait_for_ready,
    },
};

tests! {
    any_broker:
        rules_can_be_changed_while_a_router_runs,
        rejected_change_has_no_effect,
        change_reaches_all_routers_of_a_name,
        stored_table_survives_a_restart,
        router_without_rules_waits_for_them,
        router_can_start_without_rules,
        waiting_router_stops_at_once,
        rejects_tables_that_are_too_large,
        router_continues_after_its_control_has_ended,
        service_health_includes_waiting_routers_and_ended_controls;
    in_memory:
        logs_an_unexpected_end_of_the_control;
}

const SERVICE: &str = "orders-router";

fn rule(world: &World, name: &str) -> Rule {
    Rule::new(name, Condition::is_type(name.to_owned()), [world.to(name)])
}

fn add(world: &World, name: &str) -> Change {
    Change::Add { rule: rule(world, name), before: None }
}

fn router(world: &World) -> Router {
    blank(world).rule(rule(world, "a"))
}

async fn start(world: &World, transport: &Arc<dyn Transport>) -> (Flow, RpcClient) {
    for name in ["a", "b"] {
        world.declare(&**transport, name).await;
    }
    (router(world).start(transport).await.unwrap(), client(transport).await)
}

async fn client(transport: &Arc<dyn Transport>) -> RpcClient {
    let builder = RpcClient::builder(transport);
    builder.connect().await.unwrap()
}

async fn rules_can_be_changed_while_a_router_runs(world: &World) {
    let transport = world.transport().await;
    let (running, client) = start(world, &transport).await;
    world.put(&*transport, "orders", json("1", "{}").with_type("b")).await;
    assert_eq!(id(&world.dead_letter(&*transport, "orders").await), "1");

    let change = ChangeRules::new([add(world, "b")]).if_version(0);
    assert_eq!(client.call(SERVICE, &change).await.unwrap().version, 1);
    world.put(&*transport, "orders", json("2", "{}").with_type("b")).await;
    assert_eq!(id(&world.take(&*transport, "b").await), "2");

    let moved = Rule::new("b", Condition::is_type("b"), [world.to("a")]);
    let change = ChangeRules::new([Change::Replace(moved), Change::Otherwise(Otherwise::Drop)]);
    assert_eq!(client.call(SERVICE, &change).await.unwrap().version, 2);
    world.put(&*transport, "orders", json("3", "{}").with_type("b")).await;
    assert_eq!(id(&world.take(&*transport, "a").await), "3");

    let change = ChangeRules::new([Change::Remove("b".to_owned())]);
    assert_eq!(client.call(SERVICE, &change).await.unwrap().version, 3);
    let table = client.call(SERVICE, &ListRules {}).await.unwrap();
    assert_eq!((table.version, &table.rules), (3, &vec![rule(world, "a")]));
    assert_eq!(*running.table().unwrap(), table);
    stop(running).await;
}

async fn rejected_change_has_no_effect(world: &World) {
    let transport = world.transport().await;
    let (running, client) = start(world, &transport).await;
    let before = running.table().unwrap();
    for (change, class, reason) in [
        (ChangeRules::new([add(world, "b"), add(world, "a")]), ErrorClass::Invalid, "'a'"),
        (ChangeRules::new([Change::Remove("c".to_owned())]), ErrorClass::Invalid, "no such rule"),
        (ChangeRules::new([add(world, "b")]).if_version(5), ErrorClass::Conflict, "version is 0"),
    ] {
        let error = client.call(SERVICE, &change).await.unwrap_err();
        assert_eq!(error.class(), class, "{error}");
        assert!(error.to_string().contains(reason), "{error}");
    }
    let invalid = serde_json::json!({"changes": [{"add": {"rule": {"name": "x", "to": []}}}]});
    let error = client.call_named::<_, u8>(SERVICE, "change_rules", &invalid, Default::default());
    let error = error.await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Invalid, "{error}");
    assert!(error.to_string().contains("when"), "{error}");
    assert_eq!(running.table().unwrap(), before);
    world.put(&*transport, "orders", json("1", "{}").with_type("a")).await;
    assert_eq!(id(&world.take(&*transport, "a").await), "1");
    stop(running).await;
}

async fn change_reaches_all_routers_of_a_name(world: &World) {
    let transport = world.transport().await;
    let (one, client) = start(world, &transport).await;
    let other = router(world).start(&transport).await.unwrap();
    let change = ChangeRules::new([add(world, "b")]);
    let changed = client.gather(SERVICE, &change, Gather::all().expecting(2));
    let changed = changed.await.unwrap();
    assert!(changed.reached, "{changed:?}");
    assert_eq!(one.table(), other.table());
    assert_eq!(one.table().unwrap().version, 1);
    stop(one).await;
    stop(other).await;
}

async fn stored_table_survives_a_restart(world: &World) {
    let transport = world.transport().await;
    for name in ["a", "b"] {
        world.declare(&*transport, name).await;
    }
    let client = client(&transport).await;
    let store = Arc::new(InMemoryTables::default());
    for expected in [1, 2] {
        let running = router(world).store(store.clone()).start(&transport).await.unwrap();
        let change = ChangeRules::new([Change::Otherwise(Otherwise::Drop)]);
        let changed = client.call(SERVICE, &change).await.unwrap();
        assert_eq!(changed.version, expected);
        stop(running).await;
    }
    // Without the store, the router starts with its own rules.
    let running = router(world).start(&transport).await.unwrap();
    assert_eq!(running.table().unwrap().version, 0);
    stop(running).await;
}

/// A router without rules.
fn blank(world: &World) -> Router {
    Router::new(world.input("orders"))
        .controlled(SERVICE)
        .store(Arc::new(InMemoryTables::default()))
}

async fn router_without_rules_waits_for_them(world: &World) {
    let transport = world.transport().await;
    for name in ["a", "orders"] {
        world.declare(&*transport, name).await;
    }
    for id in ["1", "2"] {
        world.put(&*transport, "orders", json(id, "{}").with_type("a")).await;
    }
    let store = Arc::new(InMemoryTables::default());
    let router = || {
        let input = world.input("orders").declared_elsewhere();
        Router::new(input).controlled(SERVICE).store(store.clone())
    };
    let running = router().start(&transport).await.unwrap();
    let client = client(&transport).await;
    assert_eq!(client.call(SERVICE, &ListRules {}).await.unwrap().version, 0);
    assert!(running.is_held() && running.is_running() && running.is_controlled());
    wait_for_ready(&*transport, &world.name("orders"), 2).await;

    let refused = ChangeRules::new([Change::Remove("a".to_owned())]);
    client.call(SERVICE, &refused).await.unwrap_err();
    assert!(running.is_held());
    client.call(SERVICE, &ChangeRules::new([add(world, "a")])).await.unwrap();
    assert_eq!(ids(&world.take_many(&*transport, "a", 2).await), ["1", "2"]);
    assert!(!running.is_held());
    eventually(|| running.stats(), |stats| stats.run.acked == 2 && stats.run.dead_lettered == 0)
        .await;

    // A table without rules is valid once it was set, also after a restart.
    let without = ChangeRules::new([Change::Remove("a".to_owned())]);
    client.call(SERVICE, &without).await.unwrap();
    world.put(&*transport, "orders", json("3", "{}").with_type("a")).await;
    assert_eq!(code(&world.dead_letter(&*transport, "orders").await), codes::NO_ROUTE);
    stop(running).await;
    let running = router().start(&transport).await.unwrap();
    assert!(!running.is_held());
    world.put(&*transport, "orders", json("4", "{}").with_type("a")).await;
    assert_eq!(id(&world.dead_letter(&*transport, "orders").await), "4");
    stop(running).await;
}

async fn router_can_start_without_rules(world: &World) {
    let transport = world.transport().await;
    let running = blank(world).start_without_rules().start(&transport).await.unwrap();
    assert!(!running.is_held());
    world.put(&*transport, "orders", json("1", "{}")).await;
    assert_eq!(code(&world.dead_letter(&*transport, "orders").await), codes::NO_ROUTE);
    stop(running).await;
    // A router with a default route does not wait either.
    let running = blank(world).otherwise(Otherwise::Drop).start(&transport).await.unwrap();
    world.put(&*transport, "orders", json("2", "{}")).await;
    eventually(|| running.stats(), |stats| stats.dropped == 1).await;
    stop(running).await;
}

async fn waiting_router_stops_at_once(world: &World) {
    let transport = world.transport().await;
    let input = world.input("orders").and_queue(world.name("returns"));
    let router = Router::new(input).controlled(SERVICE).store(Arc::new(InMemoryTables::default()));
    let running = router.start(&transport).await.unwrap();
    for queue in ["orders", "returns"] {
        world.put(&*transport, queue, json(queue, "{}")).await;
    }
    assert!(running.is_held());
    let report = timeout(TIMEOUT, running.stop(2 * TIMEOUT)).await.unwrap();
    assert_eq!((report.finished, report.released), (0, 0));
    for queue in ["orders", "returns"] {
        assert_eq!(id(&world.take(&*transport, queue).await), queue);
    }
}

async fn rejects_tables_that_are_too_large(world: &World) {
    let transport = world.transport().await;
    let (running, client) = start(world, &transport).await;
    let heavy = |name: String, bytes: usize| {
        let text = Condition::equals(Field::Type, "x".repeat(bytes));
        Change::Add { rule: Rule::new(name, text, [world.to("b")]), before: None }
    };
    let before = running.table().unwrap();
    for (change, reason) in [
        (
            ChangeRules::new([heavy("large".to_owned(), 65_536)]),
            "exceeds the maximum of 65536 bytes",
        ),
        (
            ChangeRules::new((0..20).map(|number| heavy(number.to_string(), 60_000))),
            "exceeds the maximum of 1048576 bytes",
        ),
        // The request is larger than any valid one.
        (ChangeRules::new((0..80).map(|number| heavy(number.to_string(), 60_000))), "4194304"),
    ] {
        let error = client.call(SERVICE, &change).await.unwrap_err();
        assert_eq!(error.class(), ErrorClass::Invalid, "{error}");
        assert!(error.to_string().contains(reason), "{error}");
        assert_eq!(running.table().unwrap(), before);
    }
    // This table is larger in MessagePack than in JSON.
    let floats = |number: usize| {
        let values = vec![0.5.into(); 1_000];
        let when = Condition::OneOf(Field::Priority, values);
        let rule = Rule::new(number.to_string(), when, [world.to("b")]);
        Change::Add { rule, before: None }
    };
    let change = ChangeRules::new((0..230).map(floats));
    client.call(SERVICE, &change).await.unwrap();
    let table = client.call(SERVICE, &ListRules {}).await.unwrap();
    assert_eq!(table, *running.table().unwrap());
    world.put(&*transport, "orders", json("1", "{}").with_type("a")).await;
    assert_eq!(id(&world.take(&*transport, "a").await), "1");
    stop(running).await;
}

async fn end_control(world: &World, transport: &dyn Transport) {
    remove_queue(transport, world.naming().rpc_queue(SERVICE)).await;
}

async fn router_continues_after_its_control_has_ended(world: &World) {
    let transport = world.transport().await;
    let (running, client) = start(world, &transport).await;
    client.call(SERVICE, &ListRules {}).await.unwrap();
    eventually(|| running.stats(), |stats| stats.control.is_some_and(|control| control.acked == 1))
        .await;
    assert!(running.is_running() && running.is_controlled());
    end_control(world, &*transport).await;
    let _result = in_time(running.ended()).await;
    assert!(!running.is_running() && !running.is_controlled());
    assert_eq!(running.stats().control, None);
    world.put(&*transport, "orders", json("1", "{}").with_type("a")).await;
    assert_eq!(id(&world.take(&*transport, "a").await), "1");
    stop(running).await;
}

async fn service_health_includes_waiting_routers_and_ended_controls(world: &World) {
    let transport = world.transport().await;
    let service = Service::new("shop", &transport).router(blank(world)).start().await.unwrap();
    let health = service.monitor().health();
    assert!(matches!(health.parts[0].state, PartState::Held), "{health:?}");
    assert!(matches!(health.parts[1].state, PartState::Consuming), "{health:?}");
    assert!(health.is_live() && !health.is_ready());

    world.declare(&*transport, "a").await;
    let client = client(&transport).await;
    let change = ChangeRules::new([add(world, "a")]);
    client.call(SERVICE, &change).await.unwrap();
    let monitor = service.monitor();
    let state = |part: usize| monitor.health().parts[part].state.clone();
    eventually(|| state(0), |state| matches!(state, PartState::Consuming)).await;
    assert!(monitor.health().is_ready());
    end_control(world, &*transport).await;
    eventually(|| state(1), |state| matches!(state, PartState::Ended(_))).await;
    assert!(!monitor.health().is_live());
    service.stop().await;
}

/// Records errors of the control.
#[derive(Clone, Default)]
struct Errors(Log<String>);

struct Text(String);

impl Visit for Text {
    fn record_debug(&mut self, _: &tracing::field::Field, value: &dyn std::fmt::Debug) {
        write!(self.0, "{value:?} ").unwrap();
    }
}

impl Subscriber for Errors {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::ERROR
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn event(&self, event: &Event<'_>) {
        let mut text = Text(String::new());
        event.record(&mut text);
        if text.0.contains("control") {
            self.0.push(text.0);
        }
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

async fn logs_an_unexpected_end_of_the_control(world: &World) {
    let errors = Errors::default();
    let _guard = record_traces(errors.clone());
    let transport = world.transport().await;
    let router = || blank(world).otherwise(Otherwise::Drop);
    stop(router().start(&transport).await.unwrap()).await;
    drop(router().start(&transport).await.unwrap());
    sleep(SECOND).await;
    assert_eq!(errors.0.items(), [""; 0]);

    let running = router().start(&transport).await.unwrap();
    end_control(world, &*transport).await;
    let errors = eventually(|| errors.0.items(), |errors| !errors.is_empty()).await;
    assert!(errors[0].contains(SERVICE), "{errors:?}");
    stop(running).await;
}
