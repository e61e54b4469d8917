//! Runs the SQL of `docs/postgres.md`, and checks what the guide says about connecting and moving.

use std::{sync::Arc, time::Duration};

use postrider::{
    Context, ErrorKind, Event, EventBus, HandlerError, Options, RpcServer, Saga, Sagas,
    SubmitOptions, Subscription, Task, Transport, WorkQueue, Worker,
    saga::SagaStatus,
    store::{Tenant, Tenants},
};
use postrider_testkit::{proxy::FaultProxy, wait::eventually_async};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use crate::common::{Protocol, TIMEOUT, VirtualHost, sql_client, with_database};

#[derive(Serialize, Deserialize)]
struct SendEmail {
    to: String,
}

impl Task for SendEmail {
    const TYPE: &'static str = "send_email";
}

#[derive(Serialize, Deserialize)]
struct CustomerCreated {
    id: u32,
    email: String,
}

impl Event for CustomerCreated {
    const TYPE: &'static str = "customer.created";
}

/// Returns the block of SQL that begins with these words.
fn sql(start: &str) -> &'static str {
    let guide = include_str!("../../../docs/postgres.md");
    let block = guide.split("```sql\n").skip(1).find(|block| block.starts_with(start));
    block.and_then(|block| block.split("```").next()).expect("a block of the guide")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_trigger_publishes_only_if_its_transaction_commits() {
    with_database(async |url| {
        let transport = postrider::connect(&url).await.unwrap();
        let (emails, mut handled) = mpsc::unbounded_channel();
        let events = emails.clone();
        let worker =
            Worker::new("send_email").concurrency(1).on(move |task: SendEmail, _: Context| {
                emails.send(format!("email to {}", task.to)).unwrap();
                async { Ok(()) }
            });
        let subscription = Subscription::durable("crm", "customers").concurrency(1).on(
            move |event: CustomerCreated, _: Context| {
                events.send(format!("customer {} {}", event.id, event.email)).unwrap();
                async { Ok(()) }
            },
        );
        let _worker = worker.start(&transport).await.unwrap();
        let bus = EventBus::new(&transport).await.unwrap();
        let _subscriber = bus.subscribe(subscription).await.unwrap();

        let client = sql_client(&url).await;
        for statements in [
            sql("create table customers"),
            // The names of fields of an envelope.
            "alter table customers add data jsonb default '{}', add event_type text default 'x', add version text",
            "begin; insert into customers values (1, 'ann@example.org'); rollback",
            "insert into customers values (2, 'bob@example.org')",
        ] {
            client.batch_execute(statements).await.unwrap();
        }
        let mut next = async || timeout(TIMEOUT, handled.recv()).await.unwrap().unwrap();
        let mut first = [next().await, next().await];
        first.sort();
        assert_eq!(first, ["customer 2 bob@example.org", "email to bob@example.org"]);

        client.batch_execute(sql("select postrider_broker.publish")).await.unwrap();
        assert_eq!(next().await, "email to eve@example.org");
        transport.close(TIMEOUT).await.unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_grants_suffice_and_the_query_counts_delayed_tasks() {
    let user = format!("shop_{}", postrider::core::Env::system().new_id().simple());
    with_database(async |url| {
        postrider::connect(&url).await.unwrap().close(TIMEOUT).await.unwrap();
        let client = sql_client(&url).await;
        let grants = sql("grant").replace("to shop", &format!("to {user}"));
        client.batch_execute(&format!("create user {user}; {grants}")).await.unwrap();

        let transport = postrider::connect(&format!("{url}?user={user}")).await.unwrap();
        let queue = WorkQueue::new(&transport).await.unwrap();
        let task = SendEmail { to: "ann@example.org".into() };
        queue.submit(&task).await.unwrap();
        queue.submit_with(&task, SubmitOptions::default().with_delay(10 * TIMEOUT)).await.unwrap();
        let row = client.query_one(sql("select queues.name"), &[]).await.unwrap();
        assert_eq!((row.get(0), row.get(1)), ("send_email", 2_i64));
        let sessions = "select from pg_stat_activity where usename::text = $1";
        assert_eq!(client.query(sessions, &[&user]).await.unwrap().len(), 4);
        transport.close(TIMEOUT).await.unwrap();
        client.batch_execute(&format!("drop owned by {user}; drop user {user}")).await.unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waits_for_the_server_only_if_asked() {
    with_database(async |url| {
        let address = url.split(['@', '/']).nth(3).expect("postgres://user@address/database");
        let proxy = FaultProxy::start(address.parse().unwrap()).await.unwrap();
        let url = url.replace(address, &proxy.address().to_string());
        proxy.refuse();
        assert_eq!(postrider::connect(&url).await.unwrap_err().kind(), ErrorKind::Unavailable);
        let waiting =
            postrider::connect_with(&url, Options::default().with_wait_for_broker(TIMEOUT));
        let url = format!("{url}?wait_for_broker={}", TIMEOUT.as_secs());
        let with_store = postrider::Postrider::connect_with_store(&url, &url);
        let heal = async {
            sleep(Duration::from_millis(300)).await;
            proxy.heal();
        };
        let (transport, post, ()) = tokio::join!(waiting, with_store, heal);
        transport.unwrap().close(TIMEOUT).await.unwrap();
        post.unwrap().transport().close(TIMEOUT).await.unwrap();
    })
    .await;
}

async fn take_order(saga: Saga, (): ()) -> Result<(), HandlerError> {
    saga.pivot().call_named::<()>("shipping", "ship", &()).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_saga_continues_on_rabbitmq() {
    let host = VirtualHost::new(Protocol::Amqp091).await;
    with_database(async |url| {
        let url = format!("{url}?schema={}", host.name());
        let store = postrider::store(&url).await.unwrap();
        let start = async |transport: &Arc<dyn Transport>| {
            let sagas = Sagas::new(transport, &store).on("take_order", take_order);
            sagas.lease(Duration::from_secs(2)).start().await.unwrap()
        };
        // Without the shipping service, the saga cannot end here.
        let postgres = postrider::connect(&url).await.unwrap();
        let sagas = start(&postgres).await;
        sagas.start_saga("take_order", "order-7", &()).await.unwrap();
        sagas.stop(Duration::ZERO).await;
        postgres.close(TIMEOUT).await.unwrap();

        let rabbitmq = postrider::connect(&host.program_url()).await.unwrap();
        Tenants::new(&store).switch_broker(&Tenant::of(&rabbitmq), &rabbitmq).await.unwrap();
        let shipping =
            RpcServer::new("shipping").method_named("ship", |(): (), _| async { Ok(()) });
        let _shipping = shipping.idempotent_with(&store).start(&rabbitmq).await.unwrap();
        let sagas = start(&rabbitmq).await;
        let status = async || sagas.status("order-7").await.unwrap().unwrap().status;
        eventually_async(status, |status| *status == SagaStatus::Completed).await;
        rabbitmq.close(TIMEOUT).await.unwrap();
    })
    .await;
    host.remove().await;
}
