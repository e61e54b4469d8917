//! Keeps the table of `docs/brokers.md` true, by using each pattern on each broker and without each capability.

mod plain_sagas;
mod repairs;
mod scenarios;
#[allow(clippy::duplicate_mod, reason = "not each target has both users")]
#[path = "../../../transport-sqlite/tests/support/harness.rs"]
mod sqlite;

use std::{error::Error, sync::Arc, time::Duration};

use postrider_core::{Capability, Env, ErrorKind, Transport};
use postrider_patterns::{
    Defaults, EventBus, Naming, PublishError, RetryPolicy, RpcError, RpcServer, Saga, SagaClient,
    Sagas, Store, Subscription, saga::SagaStatus, store::InMemoryStore,
};
use postrider_testkit::restricted;
use postrider_transport_inmemory::{Broker, InMemory};
use tokio::time::{sleep, timeout};

use self::scenarios::{Outcome, PATTERNS, Pattern, Stage};
use crate::support::Paid;

const PAGE: &str = include_str!("../../../docs/brokers.md");
const TIMEOUT: Duration = Duration::from_secs(120);

/// They have no row, because they need nothing but stored tasks and sagas.
const REPAIRS: &[Pattern] = &[
    Pattern {
        title: "a bad deploy",
        names: &[],
        run: |stage| Box::pin(repairs::bad_deploy(stage, orders())),
    },
    Pattern {
        title: "a changed task",
        names: &[],
        run: |stage| Box::pin(repairs::changed_task(stage)),
    },
];

fn orders() -> u64 {
    std::env::var("POSTRIDER_HELD_SAGAS").map_or(12, |it| it.parse().expect("a number"))
}

/// The lines of the table, as cells.
fn table() -> Vec<Vec<&'static str>> {
    let lines = PAGE.lines().skip_while(|line| !line.starts_with("| pattern |"));
    let lines = lines.take_while(|line| line.starts_with('|'));
    lines.map(|line| line.trim_matches('|').split('|').map(str::trim).collect()).collect()
}

/// Returns each pattern with its cell in `column`.
fn column(title: &str) -> Vec<(&'static Pattern, &'static str)> {
    let table = table();
    let index = table[0].iter().position(|it| *it == title).expect(title);
    let rows = &table[2..];
    assert_eq!(rows.len(), PATTERNS.len(), "each row needs a scenario");
    let cell = |(pattern, row): (&'static Pattern, &Vec<&'static str>)| {
        assert!(row[0].starts_with(&format!("[{}]", pattern.title)), "{}", row[0]);
        (pattern, row[index])
    };
    PATTERNS.iter().zip(rows).map(cell).collect()
}

/// Uses the pattern with names that begin with `prefix`, and closes the transport.
async fn run(pattern: &Pattern, transport: Arc<dyn Transport>, prefix: &str) -> Outcome {
    let naming = Naming::default().prefixed(prefix);
    let stage = Stage {
        transport: Defaults::new().naming(naming.clone()).on(&transport),
        store: Arc::new(InMemoryStore::new(transport.env().clone())),
        naming,
        has_exchanges: transport.messaging_system() != "amqp",
    };
    let outcome = timeout(TIMEOUT, (pattern.run)(stage)).await;
    // A pattern that was refused can leave deliveries unsettled.
    let _unsettled = transport.close(Duration::from_secs(5)).await;
    outcome.map_err(|_elapsed| "it has started, but does not work")?
}

/// Checks that a refusal names the pattern, the transport and the capability.
#[track_caller]
fn assert_refusal(error: &(dyn Error + 'static), pattern: &Pattern, names: [&str; 2]) {
    let (title, text) = (pattern.title, error.to_string());
    let cause = match (error.downcast_ref(), error.downcast_ref()) {
        (Some(PublishError::Transport(cause)), _) | (_, Some(RpcError::Transport(cause))) => {
            Some(cause)
        }
        _ => error.downcast_ref::<postrider_core::Error>(),
    };
    assert!(cause.is_some_and(|it| it.kind() == ErrorKind::Unsupported), "{title}: {error:?}");
    assert!(pattern.names.iter().any(|name| text.contains(name)), "{title}: {text}");
    assert!(names.iter().all(|name| text.contains(name)), "{title} and {names:?}: {text}");
    assert!(!text.contains("RabbitMQ"), "{title}: {text}");
}

/// Compares an outcome with a cell, which is `yes` or names a missing capability in backticks.
#[track_caller]
fn assert_cell(outcome: Outcome, pattern: &Pattern, cell: &str, transport: &str) {
    match (outcome, cell.split('`').nth(1)) {
        (Ok(()), _) => assert_eq!(cell, "yes", "{} works", pattern.title),
        (Err(error), Some(name)) => {
            assert_refusal(&*error, pattern, [transport, &format!("`{name}`")]);
        }
        (Err(error), None) => panic!("{}: {error}", pattern.title),
    }
}

async fn run_in_memory(pattern: &Pattern, withdrawn: Option<Capability>) -> Outcome {
    let broker = Broker::new(Env::simulated(1));
    let connect = || Arc::new(InMemory::connect_to(&broker).unwrap());
    let Some(withdrawn) = withdrawn else { return run(pattern, connect(), "test").await };
    if withdrawn == Capability::Topology {
        // In place of an operator who creates the queues.
        run(pattern, connect(), "test").await.unwrap();
    }
    run(pattern, restricted::without(connect(), withdrawn), "test").await
}

#[tokio::test(start_paused = true)]
async fn in_memory() {
    for (pattern, cell) in
        column("in memory").into_iter().chain(REPAIRS.iter().map(|it| (it, "yes")))
    {
        assert_cell(run_in_memory(pattern, None).await, pattern, cell, "memory");
    }
}

#[tokio::test(start_paused = true)]
async fn without_topology() {
    for (pattern, cell) in column("other AMQP 1.0 brokers") {
        let outcome = run_in_memory(pattern, Some(Capability::Topology)).await;
        assert_cell(outcome, pattern, cell, "memory");
    }
}

#[tokio::test(start_paused = true)]
async fn patterns_work_without_a_capability_or_name_it() {
    let (mut found, mut listed) = (Vec::new(), Vec::new());
    for (pattern, cell) in column("needs") {
        let mut needs = Vec::new();
        for &capability in Capability::ALL.iter().filter(|it| **it != Capability::Topology) {
            let Err(error) = run_in_memory(pattern, Some(capability)).await else { continue };
            assert_refusal(&*error, pattern, ["memory", &format!("`{capability}`")]);
            // The guide explains bindings apart, because each pattern with an exchange needs them.
            needs.extend((capability != Capability::Bindings).then(|| format!("`{capability}`")));
        }
        found.push((pattern.title, needs.join(", ")));
        listed.push((pattern.title, cell.to_owned()));
    }
    assert_eq!(found, listed);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_began_on_another_broker_is_stuck_until_it_can_be_sent() {
    let broker = Broker::new(Env::simulated(1));
    let full: Arc<dyn Transport> = Arc::new(InMemory::connect_to(&broker).unwrap());
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(full.env().clone()));
    let start = async |transport| {
        let call = |saga: Saga, (): ()| async move { saga.call_named::<u32>("a", "b", &()).await };
        Sagas::new(transport, &store).on("call", call).start().await.unwrap()
    };
    let status = async || SagaClient::new(&store).status("one").await.unwrap().unwrap();
    let sagas = start(&full).await;
    sagas.start_saga("call", "one", &()).await.unwrap();
    sagas.stop(Duration::ZERO).await;

    let plain = restricted::without(Arc::clone(&full), Capability::Topology);
    let sagas = start(&plain).await;
    sleep(TIMEOUT).await;
    assert!(status().await.problem.unwrap().contains("`temporary_queues`"));
    sagas.stop(Duration::ZERO).await;

    let server = RpcServer::new("a").method_named("b", async |(): (), _| Ok(7));
    let _running = (server.start(&full).await.unwrap(), start(&full).await);
    sleep(30 * TIMEOUT).await;
    assert_eq!(status().await.status, SagaStatus::Completed);
}

#[tokio::test(start_paused = true)]
async fn nothing_relies_on_bindings_that_it_cannot_trust() {
    let broker = Broker::new(Env::simulated(1));
    let transport =
        restricted::without(Arc::new(InMemory::connect_to(&broker).unwrap()), Capability::Bindings);
    let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(transport.env().clone()));
    let (bus, paid) = (EventBus::new(&transport).await.unwrap(), Paid { order: 7 });
    let subscription = Subscription::durable("mail", "paid").retry(RetryPolicy::never());
    let commands = RpcServer::commands("shop").method_named("pay", async |(): (), _| Ok(()));
    for error in [
        bus.publish(&paid).await.unwrap_err().to_string(),
        bus.outbox(&paid).unwrap_err().to_string(),
        bus.subscribe(subscription.on(async |_: Paid, _| Ok(()))).await.unwrap_err().to_string(),
        commands.start(&transport).await.unwrap_err().to_string(),
        Sagas::new(&transport, &store)
            .publish_events(true)
            .on("none", async |_: Saga, (): ()| Ok(()))
            .start()
            .await
            .unwrap_err()
            .to_string(),
    ] {
        assert!(error.contains("needs bindings"), "{error}");
    }
}

mod servers {
    use postrider_testkit::{harness::BrokerHarness, nats, postgres, rabbitmq};
    use postrider_transport_amqp10::Amqp10;
    use postrider_transport_amqp091::Amqp091;
    use postrider_transport_nats::Nats;
    use postrider_transport_postgres::Postgres;

    use super::*;

    fn url(scheme: &str, login: &rabbitmq::Login) -> String {
        format!("{scheme}://{}:{}@{}", login.user, login.password, login.address)
    }

    fn unique_prefix() -> String {
        format!("test-{}", &Env::system().new_id().simple().to_string()[20..])
    }

    async fn check(harness: &dyn BrokerHarness, title: &str) {
        for (pattern, cell) in column(title).into_iter().chain(REPAIRS.iter().map(|it| (it, "yes")))
        {
            let (broker, prefix) = (harness.broker(&[]).await.unwrap(), unique_prefix());
            let transport = broker.connect().await.unwrap().transport;
            let name = transport.messaging_system();
            let outcome = run(pattern, transport, &prefix).await;
            broker.delete(&prefix).await.unwrap();
            assert_cell(outcome, pattern, cell, &name);
        }
    }

    #[tokio::test]
    #[ignore = "needs RabbitMQ"]
    async fn rabbitmq_over_amqp091() {
        let connect: rabbitmq::Connect = |login| {
            Box::pin(
                async move { Ok(Arc::new(Amqp091::connect(&url("amqp", &login)).await?) as _) },
            )
        };
        check(&*rabbitmq::Release::NEWEST.harness(connect, None), "RabbitMQ").await;
    }

    #[tokio::test]
    #[ignore = "needs RabbitMQ"]
    async fn rabbitmq_over_amqp10() {
        let connect: rabbitmq::Connect = |login| {
            Box::pin(
                async move { Ok(Arc::new(Amqp10::connect(&url("amqp10", &login)).await?) as _) },
            )
        };
        check(&*rabbitmq::Release::NEWEST.harness(connect, None), "RabbitMQ").await;
    }

    #[tokio::test]
    #[ignore = "needs PostgreSQL"]
    async fn postgresql() {
        let connect: postgres::Connect = |url, _heartbeat| {
            Box::pin(async move { Ok(Arc::new(Postgres::connect(&url).await?) as _) })
        };
        check(&*postgres::harness(connect), "PostgreSQL").await;
    }

    #[tokio::test]
    #[ignore = "needs NATS"]
    async fn nats() {
        let connect: nats::Connect =
            |url| Box::pin(async move { Ok(Arc::new(Nats::connect(&url).await?) as _) });
        check(&*nats::harness(connect), "NATS").await;
    }

    #[tokio::test]
    #[ignore = "takes real time"]
    async fn sqlite() {
        check(&*sqlite::harness(), "SQLite").await;
    }

    mod tag_foreign {
        use super::*;

        /// Its example broker creates queues on demand, and has no exchanges.
        #[tokio::test]
        #[ignore = "needs Qpid Proton"]
        async fn qpid_proton() {
            let url = std::env::var("POSTRIDER_PROTON_URL").expect("POSTRIDER_PROTON_URL");
            let separator = if url.contains('?') { '&' } else { '?' };
            let run_with = async |pattern, options: &str| {
                let url = format!("{url}{separator}topology=provisioned{options}");
                run(pattern, Arc::new(Amqp10::connect(&url).await.unwrap()), &unique_prefix()).await
            };
            for (pattern, cell) in column("other AMQP 1.0 brokers") {
                assert_cell(run_with(pattern, "").await, pattern, cell, "amqp");
                if cell == "with `bindings`" {
                    assert_cell(run_with(pattern, "&bindings=trusted").await, pattern, "yes", "");
                }
            }
        }
    }
}
