//! Exports a topology, imports it into RabbitMQ or NATS, and uses it without creating queues.

use std::{env, fmt::Debug, sync::Arc, time::Duration};

use postrider::{
    Context, DeadLetters, ErrorKind, Event, EventBus, HandlerError, OutboxRelay, RetryPolicy,
    RpcClient, RpcServer, Service, Store, SubmitOptions, Subscription, Task, Transport, WorkQueue,
    Worker,
    consumer::Jitter,
    core::{Env, Exchange, Queue, Topology},
    routing::{Condition, Route, Router},
    store::InMemoryStore,
};
use postrider_testkit::nats::Server;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::{
    sync::mpsc::{self, UnboundedReceiver},
    time::{sleep, timeout},
};

use crate::{fail, output, run};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
struct Job {
    fails: bool,
}

impl Task for Job {
    const TYPE: &'static str = "job";
}

#[derive(Serialize, Deserialize)]
struct Paid;

impl Event for Paid {
    const TYPE: &'static str = "order.paid";
}

/// A new virtual host and a user of the same name, which are deleted on drop.
struct Host {
    name: String,
    scheme: &'static str,
}

fn variable(name: &str) -> String {
    env::var(name).expect("the exports of scripts/brokers")
}

fn api(path: &str) -> String {
    format!("{}/api/{path}", variable("POSTRIDER_AMQP_MANAGEMENT_URL"))
}

fn put(path: &str, body: &Value) {
    ureq::put(api(path)).content_type("application/json").send(body.to_string()).unwrap();
}

impl Host {
    fn new(scheme: &'static str) -> Self {
        let name = format!("topology-{}", Env::system().new_id());
        put(&format!("vhosts/{name}"), &json!({}));
        put(&format!("users/{name}"), &json!({ "password": name, "tags": "" }));
        Self { name, scheme }
    }

    fn url(&self, user: &str) -> String {
        let broker = variable("POSTRIDER_AMQP_URL");
        format!(
            "{}://{user}:{user}@{}/{}",
            self.scheme,
            broker.rsplit('@').next().unwrap(),
            self.name
        )
    }

    async fn administrator(&self) -> Arc<dyn Transport> {
        postrider::connect(&self.url("guest")).await.unwrap()
    }

    async fn user(&self, options: &str, write: &str, read: &str) -> Arc<dyn Transport> {
        let permissions = json!({ "configure": "^$", "write": write, "read": read });
        put(&format!("permissions/{0}/{0}", self.name), &permissions);
        postrider::connect(&(self.url(&self.name) + options)).await.unwrap()
    }

    async fn provisioned(&self) -> Arc<dyn Transport> {
        self.user("?topology=provisioned", ".*", ".*").await
    }

    /// Exports the service from a broker in memory. Returns the definitions.
    async fn provision(&self, edit: impl Fn(&mut Value)) -> Value {
        let transport = postrider::connect(&format!("memory://{}", self.name)).await.unwrap();
        let service = shop(&transport).await.0.admin("127.0.0.1:0".parse().unwrap());
        let service = service.start().await.unwrap();
        let address = service.admin_address().unwrap().to_string();
        let export = ["topology", "export", &address, "--vhost", &self.name, "--delay", "job=1"];
        let export = export.map(str::to_owned);
        let exporting = move || run(&export.each_ref().map(String::as_str));
        let text = tokio::task::spawn_blocking(exporting).await.unwrap();
        service.stop().await;
        let mut definitions: Value = serde_json::from_str(&text).unwrap();
        edit(&mut definitions);
        let import = ureq::post(api("definitions")).content_type("application/json");
        import.send(definitions.to_string()).unwrap();
        definitions
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // Deleting a delay queue while it starts stops all dead-letter workers of the broker.
        std::thread::sleep(SECOND / 2);
        for kind in ["vhosts", "users"] {
            let _missing = ureq::delete(api(&format!("{kind}/{}", self.name))).call();
        }
    }
}

async fn on_both(test: impl AsyncFn(&Host)) {
    let hosts = ["amqp", "amqp10"].map(Host::new);
    tokio::join!(test(&hosts[0]), test(&hosts[1]));
}

/// What the handlers of the shop report: their part and the attempt.
struct Handled(UnboundedReceiver<(&'static str, u32)>);

impl Handled {
    async fn expect(&mut self, expected: &[(&str, u32)]) {
        let mut handled = Vec::new();
        for _ in expected {
            handled.push(timeout(120 * SECOND, self.0.recv()).await.unwrap().unwrap());
        }
        handled.sort_unstable();
        assert_eq!(handled, expected);
    }
}

async fn until<T: Debug>(value: impl AsyncFn() -> T, is_expected: impl Fn(&T) -> bool) -> T {
    for _ in 0..1_200 {
        let value = value().await;
        if is_expected(&value) {
            return value;
        }
        sleep(SECOND / 10).await;
    }
    panic!("timeout, last value: {:?}", value().await);
}

async fn shop(transport: &Arc<dyn Transport>) -> (Service, Handled) {
    let (sender, handled) = mpsc::unbounded_channel();
    let delay = Duration::from_millis(100);
    let retry =
        RetryPolicy::never().with_immediate(1).with_delayed(1).with_delay(delay, 1.0, delay);
    let subscription = |name: &'static str| {
        let sender = sender.clone();
        Subscription::durable("shop", name).retry(RetryPolicy::never()).on(move |_: Paid, _| {
            let _ended = sender.send((name, 1));
            async { Ok(()) }
        })
    };
    let (billing, ledger) = (subscription("billing"), subscription("ledger").ordered_by_key(1));
    let worker = Worker::new("job").retry(retry).on(move |job: Job, context: Context| {
        let _ended = sender.send(("job", context.attempt()));
        async move { if job.fails { Err(HandlerError::transient("down")) } else { Ok(()) } }
    });
    let input = postrider::routing::InputQueues::queue("inbox").retry(RetryPolicy::never());
    let bus = EventBus::new(transport).await.unwrap();
    let service = Service::new("shop", transport)
        .worker(worker)
        .subscription(&bus, billing)
        .subscription(&bus, ledger)
        .router(Router::filter(input, Condition::is_type("job"), Route::queue("job")))
        .rpc(RpcServer::new("shop").method_named("ping", |(): (), _| async { Ok(1) }));
    (service, Handled(handled))
}

async fn fails_three_times(
    user: &Arc<dyn Transport>,
    admin: &Arc<dyn Transport>,
    log: &mut Handled,
) {
    WorkQueue::new(user).await.unwrap().submit(&Job { fails: true }).await.unwrap();
    log.expect(&[("job", 1), ("job", 2), ("job", 3)]).await;
    until(async || DeadLetters::of(admin, "job").count().await.unwrap(), |count| *count == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn a_service_runs_on_its_exported_topology() {
    on_both(async |host| {
        let user = host.provisioned().await;
        let error = EventBus::new(&user).await.unwrap_err();
        assert!(
            error.kind() == ErrorKind::NotFound && error.message().contains("'event_bus'"),
            "{error}"
        );
        let error = WorkQueue::new(&user).await.unwrap().submit(&Job { fails: false }).await;
        assert!(error.unwrap_err().to_string().contains("queue 'job'"));

        host.provision(|_| {}).await;
        let (user, admin) = (host.provisioned().await, host.administrator().await);
        let store: Arc<dyn Store> = Arc::new(InMemoryStore::default());
        let (service, mut handled) = shop(&user).await;
        let service = service.outbox(OutboxRelay::new(&store)).start().await.unwrap();
        let bus = EventBus::new(&user).await.unwrap();
        store.commit(bus.outbox(&Paid).unwrap()).await.unwrap();
        handled.expect(&[("billing", 1), ("ledger", 1)]).await;
        fails_three_times(&user, &admin, &mut handled).await;

        let tasks = WorkQueue::new(&user).await.unwrap();
        let submit = async |delay| {
            tasks
                .submit_with(&Job { fails: false }, SubmitOptions::default().with_delay(delay))
                .await
        };
        let error = submit(3_600 * SECOND).await.unwrap_err().to_string();
        assert!(
            error.contains(r"configure permission on `^postrider\.delay\.queue\.job\.`"),
            "{error}"
        );
        submit(SECOND / 2).await.unwrap();
        handled.expect(&[("job", 1)]).await;

        let caller = match RpcClient::new(&user).await {
            Ok(direct) => direct,
            Err(error) => {
                assert_eq!(host.scheme, "amqp");
                assert!(error.message().contains("configure permission on `^reply_"), "{error}");
                RpcClient::new(&admin).await.unwrap()
            }
        };
        assert_eq!(
            caller
                .call_named::<_, u32>("shop", "ping", &(), postrider::CallOptions::default())
                .await
                .unwrap(),
            1
        );
        assert!(service.monitor().health().is_ready());

        let exchange = Topology::new().exchange(Exchange::topic("event_bus"));
        admin.remove(&exchange).await.unwrap();
        bus.publish(&Paid).await.unwrap_err();
        let health = service.monitor().health();
        assert!(
            !health.is_ready() && health.missing[0].cause.contains("'event_bus'"),
            "{health:?}"
        );
        admin.declare(&exchange).await.unwrap();
        until(async || service.monitor().health().is_ready(), |is_ready| *is_ready).await;
        service.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn the_fewest_permissions_suffice_without_delay_queues() {
    on_both(async |host| {
        host.provision(|definitions| {
            for list in definitions.as_object_mut().unwrap().values_mut() {
                list.as_array_mut()
                    .unwrap()
                    .retain(|it| !it.to_string().contains("postrider.delay."));
            }
            for queue in definitions["queues"].as_array_mut().unwrap() {
                if queue["name"] == "job" {
                    queue["arguments"] = json!({});
                }
            }
        })
        .await;
        let (write, read) =
            ("^(event_bus|dead_letter_exchange)$", r"^(job|inbox|rpc_shop|shop\..*)$");
        let unaware = host.user("", ".*", ".*").await;
        let error = shop(&unaware).await.0.start().await.unwrap_err();
        assert!(error.message().contains("configure permission on `^"), "{error}");

        let (user, admin) =
            (host.user("?topology=provisioned", write, read).await, host.administrator().await);
        let (service, mut handled) = shop(&user).await;
        let service = service.start().await.unwrap();
        EventBus::new(&user).await.unwrap().publish(&Paid).await.unwrap();
        handled.expect(&[("billing", 1), ("ledger", 1)]).await;
        fails_three_times(&admin, &admin, &mut handled).await;
        service.stop().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn the_command_in_the_error_migrates_a_subscription() {
    let host = Host::new("amqp");
    let definitions = host.provision(|_| {}).await;
    assert!(!definitions.to_string().contains("{id}"), "{definitions}");
    let admin = host.administrator().await;
    let bus = EventBus::new(&admin).await.unwrap();
    bus.publish(&Paid).await.unwrap();
    let (sender, handled) = mpsc::unbounded_channel();
    let unordered = || {
        let sender = sender.clone();
        Subscription::durable("shop", "ledger").on(move |_: Paid, _| {
            let _ended = sender.send(("ledger", 1));
            async { Ok(()) }
        })
    };
    let error = bus.subscribe(unordered()).await.unwrap_err();
    let (_, command) = error.message().split_once("`postrider ").unwrap();
    let url = host.url("guest");
    let words = command.split(' ').map(|word| word.trim_matches(['\'', '`']));
    let words: Vec<_> = words.chain(["--broker", &url]).collect();
    assert_eq!(run(&words), "migrated; moves of events: 1\n");
    let _running = bus.subscribe(unordered()).await.unwrap();
    Handled(handled).expect(&[("ledger", 1)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a server"]
async fn a_service_runs_on_its_exported_streams_until_it_is_retired() {
    let server = Server::start("").await;
    let url = format!("{}/shop?replicas=1&topology=provisioned", server.url());
    let in_memory = postrider::connect("memory://streams").await.unwrap();
    let service =
        shop(&in_memory).await.0.admin("127.0.0.1:0".parse().unwrap()).start().await.unwrap();
    let exported = run(&[
        "topology",
        "export",
        &service.admin_address().unwrap().to_string(),
        "--nats",
        &url,
        "--queue",
        "extra",
    ]);
    let operator = async_nats::connect(server.url()).await.unwrap();
    for config in serde_json::from_str::<Vec<Value>>(&exported).unwrap() {
        let subject = format!("$JS.API.STREAM.CREATE.{}", config["name"].as_str().unwrap());
        operator.request(subject, config.to_string().into()).await.unwrap();
    }

    let transport = postrider::connect(&url).await.unwrap();
    transport.declare(&Topology::new().queue(Queue::durable("extra"))).await.unwrap();
    let (service, mut log) = shop(&transport).await;
    let service = service.start().await.unwrap();
    fails_three_times(&transport, &transport, &mut log).await;
    let status = async || String::from_utf8(output(&["status", "--broker", &url]).stdout).unwrap();
    until(status, |it| it.contains("shop.billing")).await;

    let remove = ["topology", "remove", "shop.billing", "--broker", &url, "--discard", "--yes"];
    assert!(fail(1, &remove).contains("is in use"));
    service.stop().await;
    assert!(fail(1, &remove[..5]).contains("--discard"));
    assert!(fail(1, &remove).contains("belongs to an operator"));
    operator
        .request("$JS.API.STREAM.DELETE.postrider-shop_queue_shop~billing", "".into())
        .await
        .unwrap();
    assert!(run(&remove).contains("are removed"));
}

#[test]
fn refuses_a_delay_without_a_queue() {
    let error = fail(2, &["topology", "export", "127.0.0.1:1", "--delay", "60"]);
    assert!(error.contains("QUEUE=SECONDS"), "{error}");
}

/// Migrates a subscription whose only event waits for its retry.
async fn migrate_with_a_retry(url: &str, refusal: &str) {
    let transport = postrider::connect(url).await.unwrap();
    let bus = EventBus::new(&transport).await.unwrap();
    let (sender, mut attempts) = mpsc::unbounded_channel();
    let ledger = || {
        let sender = sender.clone();
        let retry = RetryPolicy::default()
            .with_immediate(0)
            .with_delayed(9)
            .with_delay(4 * SECOND, 1.0, 4 * SECOND)
            .with_jitter(Jitter::None);
        Subscription::durable("shop", "books").retry(retry).on(move |_: Paid, _| {
            let _ended = sender.send(());
            async { Err(HandlerError::transient("later")) }
        })
    };
    let running = bus.subscribe(ledger().unordered()).await.unwrap();
    bus.publish(&Paid).await.unwrap();
    attempts.recv().await.unwrap();
    running.stop(60 * SECOND).await;

    let migrate = [
        "topology",
        "migrate",
        "shop.books",
        "--partitions",
        "1",
        "--key",
        Paid::TYPE,
        "--broker",
        url,
    ];
    let error = until(async || fail(1, &migrate), |it| !it.contains("has a consumer")).await;
    assert!(error.contains(refusal) && error.contains("--wait"), "{error}");
    assert_eq!(run(&[&migrate[..], &["--wait", "5"]].concat()), "migrated; moves of events: 1\n");
    let _running = bus.subscribe(ledger().ordered_by_key(1)).await.unwrap();
    attempts.recv().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_migration_counts_the_retries_in_a_file() {
    let (_folder, url) = crate::backlog::file();
    migrate_with_a_retry(&url, "would be lost with the old queue: 1;").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn a_migration_needs_a_wait_where_retries_are_hidden() {
    let host = Host::new("amqp");
    host.provision(|_| {}).await;
    migrate_with_a_retry(&host.url("guest"), "which this broker does not show").await;
}
