//! The services, sagas, tasks and dead letters that the guides speak of.

use std::{env, fs, path::PathBuf, time::Duration};

use postrider::{
    Changes, Context, DeadLetters, Event, HandlerError, Limit, Postrider, Projection, Recorded,
    RpcServer, RunningService, Saga, Sagas, Schedule, Scheduler, Service, SubmitOptions,
    Subscription, Task, Worker,
    core::{Env, Message},
    operations::Fleet,
    saga::SagaStatus,
    sealed::{Keyring, Keys},
    sqlite::rusqlite::Connection,
    store::{EventRecord, ItemChange},
    work_queue::ParkedTasks,
};
use postrider_testkit::rabbitmq::Management;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    entities::{project, record},
    released::shop::{set_aside, until},
};

pub(super) const ID: &str = "0198c5a2-7f00-7000-8000-000000000000";
const WAITING_TASK: &str = "0198c5b7-1200-7000-8000-000000000000";

const DAY: Duration = Duration::from_secs(86_400);
const TIMEOUT: Duration = Duration::from_secs(30);

macro_rules! messages {
    ($($name:ident: $kind:ident $type:literal),*) => {$(
        #[derive(Serialize, Deserialize)]
        struct $name(Value);

        impl $kind for $name {
            const TYPE: &'static str = $type;
        }
    )*};
}

messages!(Resize: Task "resize", Charge: Task "charge", Email: Task "send_email", Created: Event "order.created");

async fn accept<T>(_: T, _: Context) -> Result<(), HandlerError> {
    Ok(())
}

async fn refuse(_: Value, _: Context) -> Result<(), HandlerError> {
    Err(HandlerError::rejected("NO", "refused"))
}

/// Order 7 gets stuck after its pivot, order 8 at its undo, and order 9 waits.
async fn order(saga: Saga, number: u64) -> Result<(), HandlerError> {
    saga.call_named::<()>("inventory", "reserve", &number).undo_named("refuse", &number).await?;
    match number {
        7 => saga.pivot().call_named("inventory", "refuse", &number).await,
        8 => saga.call_named("inventory", "refuse", &number).await?,
        _ => saga.signal::<()>("approved").await?,
    }
    Ok(())
}

fn variable(name: &str) -> String {
    env::var(name).expect("the exports of scripts/brokers")
}

fn management() -> Management {
    Management::new(&variable("POSTRIDER_AMQP_MANAGEMENT_URL"))
}

async fn administer(sql: &str) {
    let (client, connection) =
        tokio_postgres::connect(&variable("POSTRIDER_POSTGRES_URL"), tokio_postgres::NoTls)
            .await
            .unwrap();
    tokio::spawn(connection);
    client.batch_execute(sql).await.unwrap();
}

pub(super) struct System {
    /// Of the virtual host and the database.
    name: String,
    pub(super) broker: String,
    post: Postrider,
    service: RunningService,
    root: TempDir,
}

impl System {
    pub(super) async fn start() -> Self {
        let (name, root) =
            (format!("guides_{}", Env::system().new_id().simple()), tempfile::tempdir().unwrap());
        management().make_virtual_host(&name).await.unwrap();
        management().permit("guest", &name, true).await.unwrap();
        administer(&format!("create database {name}")).await;
        let broker = format!("{}/{name}", variable("POSTRIDER_AMQP_URL"));
        let post = Postrider::connect_with_store(
            &broker,
            &format!("sqlite:{}/live.db", root.path().display()),
        )
        .await
        .unwrap();
        leave_traces(&post).await;
        let system = Self { name, broker, service: start_service(&post).await, post, root };
        fs::create_dir_all(system.folder().join("tests")).unwrap();
        for (file, text) in [
            ("order.json", "{}"),
            ("operators.token", "a-token-for-changes"),
            ("readers.token", "a-token-for-reading"),
        ] {
            fs::write(system.folder().join(file), text).unwrap();
        }
        system
    }

    pub(super) fn folder(&self) -> PathBuf {
        self.root.path().join("operator")
    }

    pub(super) fn with_addresses(&self, command: &str) -> String {
        let server = variable("POSTRIDER_POSTGRES_URL");
        let words = command.split(' ').map(|word| match word {
            "amqp://localhost" | "amqp://shop@rabbit" => self.broker.clone(),
            "127.0.0.1:8080" => self.service.admin_address().unwrap().to_string(),
            _ if word.starts_with("postgres://") => {
                format!("{}/{}", server.rsplit_once('/').unwrap().0, self.name)
            }
            _ => word.to_owned(),
        });
        words.collect::<Vec<_>>().join(" ")
    }

    /// The guides show alternatives, so each command gets a new copy of the store, and the dead letter.
    pub(super) async fn prepare(&self, command: &str) {
        for file in ["shop.db", "shop.db-wal", "shop.db-shm"] {
            let _missing = fs::remove_file(self.folder().join(file));
        }
        let live = Connection::open(self.root.path().join("live.db")).unwrap();
        live.execute("vacuum into ?1", [self.folder().join("shop.db").to_str()]).unwrap();
        if command.contains("--broker sqlite:") {
            let url = format!("sqlite:{}", self.folder().join("shop.db").display());
            postrider::connect(&url).await.unwrap().close(TIMEOUT).await.unwrap();
        }
        // An earlier command of the guide has written the keys.
        if command.starts_with("postrider keys") && !command.contains("new") {
            let keys = Keys::from_file(self.folder().join("keys")).unwrap();
            let url = format!("sqlite:{}", self.folder().join("shop.db").display());
            let keyring = Keyring::new(&keys, &postrider::store(&url).await.unwrap());
            keyring.subject("customer/7").seal(&7).await.unwrap();
            fs::write(self.folder().join("erased.txt"), "customer/7\n").unwrap();
        }
        if command.contains("reassign") {
            // The guide says to stop the tenant first.
            let sql = "delete from postrider_store_items where kind in ('postrider.member', 'postrider.presence', 'postrider.scheduler')";
            Connection::open(self.folder().join("shop.db")).unwrap().execute(sql, []).unwrap();
        }
        if command.starts_with("postrider projections remove") {
            // The guide says that a release has replaced it.
            let sql = "delete from postrider_store_items where kind = 'postrider.projection_instance';
                update postrider_store_items set owner = null where kind = 'projection_lease/sales'";
            Connection::open(self.folder().join("shop.db")).unwrap().execute_batch(sql).unwrap();
        }
        if command.contains("dead-letters") {
            let letters = DeadLetters::of(self.post.transport(), "billing.orders");
            let headers = [("error-code", "EMPTY_ORDER"), ("origin-queue", "billing.orders")];
            let headers = headers
                .map(|(name, text)| json!({"name": format!("postrider-{name}"), "text": text}));
            let body = json!({"text": r#"{"event_type":"order.created","data":{"cents":0,"to":"ann@example.org"}}"#});
            let dead = json!({"body": body, "type": "order.created", "message_id": ID, "headers": headers});
            letters.import(&serde_json::from_value(dead).unwrap()).await.unwrap();
        }
    }

    pub(super) async fn remove(self) {
        self.service.stop().await;
        self.post.transport().close(TIMEOUT).await.unwrap();
        management().remove_virtual_host(&self.name).await.unwrap();
        administer(&format!("drop database {} with (force)", self.name)).await;
    }
}

fn daily(name: &str) -> Schedule {
    Schedule::every(name, DAY).submit(|_| Charge(Value::Null))
}

/// Leaves unpublished messages, events, rows, and the schedule and the subscription of stopped services.
async fn leave_traces(post: &Postrider) {
    let (transport, store, env) = (post.transport(), post.store().unwrap(), Env::system());
    set_aside(store, Message::new("7"), 14).await;
    let event = |version| EventRecord {
        stream: "order/7".into(),
        version,
        id: env.new_id(),
        event_type: Created::TYPE.into(),
        type_version: 1,
        time: env.timestamp(),
        data: version.to_string().into(),
        origin: None,
    };
    let row = Changes::new().item(ItemChange::put("view/totals", "7", "1"));
    store.commit((1..=47).map(event).fold(row, Changes::event)).await.unwrap();
    record(post, "7", 500).await;
    project::<1>(post).await;
    Scheduler::new(store)
        .schedule(daily("reminders"))
        .start(transport)
        .await
        .unwrap()
        .stop(TIMEOUT)
        .await;
    let accounts =
        Subscription::durable("ledger", "accounts").unordered().on_pattern("account.#", accept);
    post.event_bus().await.unwrap().subscribe(accounts).await.unwrap().stop(TIMEOUT).await;
}

async fn start_service(post: &Postrider) -> RunningService {
    let (transport, store) = (post.transport(), post.store().unwrap());
    let project = postrider::with_state(
        post,
        async |post: Postrider, events: Vec<Recorded<Created>>, checkpoint: Changes| {
            if events.iter().any(|it| it.event.0 == 47) {
                return Err(HandlerError::invalid("a wrong event"));
            }
            Ok(post.store()?.commit(checkpoint).await?)
        },
    );
    let sagas = Sagas::new(transport, store).on("order", order);
    let handle = sagas.handle();
    let service = Service::new("billing", transport)
        .store(store)
        .worker(Worker::new("resize").on(accept::<Resize>).limit(Limit::per(1, DAY)))
        .worker(Worker::new("charge").on(accept::<Charge>))
        .worker(Worker::new("send_email").on(accept::<Email>))
        .subscription(
            post.event_bus().await.unwrap(),
            Subscription::durable("billing", "orders").unordered().on(accept::<Created>),
        )
        .rpc(
            RpcServer::new("inventory")
                .method_named("reserve", accept::<Value>)
                .method_named("refuse", refuse)
                .idempotent_with(store),
        )
        .rpc(RpcServer::commands("users").method_named("rename", accept::<Value>))
        .rpc(RpcServer::queries("users").method_named("get_user", accept::<Value>))
        .projection(Projection::new("sales", store).on(project))
        .scheduler(Scheduler::new(store).schedule(daily("invoices")))
        .with_sagas(sagas)
        .admin(([127, 0, 0, 1], 0).into());
    let (service, sagas) = (service.start().await.unwrap(), handle.get().await.unwrap());
    for number in 7..=9 {
        let id = format!("order-{number}");
        sagas.start_saga("order", &id, &number).await.unwrap();
        until("a saga is stuck", async || {
            number == 9 || sagas.status(&id).await.unwrap().unwrap().status == SagaStatus::Stuck
        })
        .await;
    }
    sagas.start_saga("order", "order-10", &10).await.unwrap();
    for signal in ["paid", "approved"] {
        sagas.signal("order-10", signal, &()).await.unwrap();
    }
    until("a saga has ended with an unread signal", async || {
        sagas.status("order-10").await.unwrap().unwrap().status.is_final()
    })
    .await;
    let submit = async |id: &str| {
        post.submit_with(
            &Resize(json!({"photo": 7})),
            SubmitOptions::default().stored().with_id(id),
        )
        .await
        .unwrap()
    };
    post.wait(&submit(ID).await).await.unwrap();
    submit(WAITING_TASK).await;
    until("a task is parked", async || !ParkedTasks::new(store).queues().await.unwrap().is_empty())
        .await;
    until("the projection fails", async || {
        Projection::list(store)
            .await
            .unwrap()
            .iter()
            .any(|it| it.position == 46 && it.failure.is_some())
    })
    .await;
    let fleet = Fleet::new(transport);
    until("the service answers", async || {
        fleet.survey().await.is_ok_and(|it| !it.services.is_empty())
    })
    .await;
    service
}
