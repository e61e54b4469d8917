//! A billing service with its own queues and tables, and ways to break it.

use std::{
    env,
    fmt::Debug,
    net::SocketAddr,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::try_join_all;
use postrider::{
    Aggregate, Changes, Context, Event, HandlerError, Postrider, Projection, Recorded, Repository,
    RpcServer, Running, Saga, Sagas, Service, Store, StoredStatus, SubmitOptions, Task, Tasks,
    Transport, WorkQueue, Worker,
    core::Env,
    saga::{SagaStatus, SagasHandle},
    service::RunningService,
    with_state,
    work_queue::TaskQuery,
};
use postrider_testkit::{nats::Server, proxy::FaultProxy, rabbitmq::Management};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::drills::wait::until;

/// Would run or change the page if it were not treated as text.
pub(crate) const HOSTILE: &str = "<img src=x onerror=\"document.body.remove()\">";

pub(crate) const SAGA: &str = "order-7 $(false)";

/// The server of the tests accepts any password.
pub(crate) const PASSWORD: &str = "s3cret";

pub(crate) const BACKLOG: u64 = 200;

#[derive(Serialize, Deserialize)]
struct Invoice {
    cents: i64,
    note: String,
}

impl Task for Invoice {
    const TYPE: &'static str = "invoice";
}

#[derive(Serialize, Deserialize)]
struct Remind(u64);

impl Task for Remind {
    const TYPE: &'static str = "remind";
}

#[derive(Serialize, Deserialize)]
struct Booked {
    cents: i64,
}

impl Event for Booked {
    const TYPE: &'static str = "account.booked";
}

#[derive(Default)]
struct Account;

impl Aggregate for Account {
    const TYPE: &'static str = "account";
    type Event = Booked;

    fn apply(&mut self, _: &Booked) {}
}

#[derive(Default)]
struct State {
    mail_is_down: watch::Sender<bool>,
    has_address: AtomicBool,
    invoiced_cents: AtomicU64,
    booked_cents: AtomicU64,
}

async fn send_invoice(state: Arc<State>, invoice: Invoice, _: Context) -> Result<(), HandlerError> {
    let negative = |_| HandlerError::rejected("NEGATIVE", format!("{} cents", invoice.cents));
    let cents = u64::try_from(invoice.cents).map_err(negative)?;
    state.mail_is_down.subscribe().wait_for(|is_down| !is_down).await?;
    state.invoiced_cents.fetch_add(cents, Relaxed);
    Ok(())
}

/// Counts as an invoice of one cent.
async fn remind(state: Arc<State>, _: Remind, _: Context) -> Result<(), HandlerError> {
    if *state.mail_is_down.borrow() {
        let error = HandlerError::transient("no mail server").with_code("SMTP_DOWN");
        return Err(error.with_retry_after(Duration::from_secs(3_600)));
    }
    state.invoiced_cents.fetch_add(1, Relaxed);
    Ok(())
}

async fn ship(state: Arc<State>, (): (), _: Context) -> Result<(), HandlerError> {
    let error = HandlerError::rejected("NO_ADDRESS", "the address is missing");
    state.has_address.load(Relaxed).then_some(()).ok_or(error)
}

async fn take_order(saga: Saga, (): ()) -> Result<(), HandlerError> {
    saga.pivot().call_named::<()>("billing", "ship", &()).await;
    Ok(())
}

async fn add_up(
    (state, store): (Arc<State>, Arc<dyn Store>),
    events: Vec<Recorded<Booked>>,
    checkpoint: Changes,
) -> Result<(), HandlerError> {
    let cents = events.iter().map(|it| u64::try_from(it.event.cents)).sum::<Result<u64, _>>();
    let cents = cents.map_err(|_| HandlerError::internal("a booking is below zero"))?;
    store.commit(checkpoint).await?;
    state.booked_cents.fetch_add(cents, Relaxed);
    Ok(())
}

fn variable(name: &str) -> String {
    env::var(name).expect("the exports of scripts/brokers")
}

async fn administer(sql: &str) {
    let url = variable("POSTRIDER_POSTGRES_URL");
    let (client, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute(sql).await.unwrap();
}

#[derive(Clone, Copy)]
pub(crate) enum Broker {
    RabbitMq,
    Nats,
    /// The database of the store.
    Postgres,
}

pub(crate) struct Billing {
    broker: Broker,
    /// Of the virtual host and the schema, or of the database.
    name: String,
    broker_url: String,
    store_url: String,
    /// The service and the tools reach the database only through it.
    database: FaultProxy,
    state: Arc<State>,
    transport: Arc<dyn Transport>,
    store: Arc<dyn Store>,
    sagas: SagasHandle,
    service: RunningService,
    _nats: Option<Server>,
}

impl Billing {
    pub(crate) async fn start(broker: Broker) -> Self {
        let name = format!("drill_{}", Env::system().new_id().simple());
        let direct = variable("POSTRIDER_POSTGRES_URL");
        let address = direct.split(['@', '/']).nth(3).expect("postgres://user@address/database");
        let database = FaultProxy::start(address.parse().unwrap()).await.unwrap();
        let proxied = direct.replace(address, &database.address().to_string());
        let mut nats = None;
        let (broker_url, store_url) = match broker {
            Broker::Nats => {
                (nats.insert(Server::start("").await).url(), format!("{proxied}?schema={name}"))
            }
            Broker::RabbitMq => {
                let management = Management::new(&variable("POSTRIDER_AMQP_MANAGEMENT_URL"));
                management.make_virtual_host(&name).await.unwrap();
                management.permit("guest", &name, true).await.unwrap();
                (
                    format!("{}/{name}", variable("POSTRIDER_AMQP_URL")),
                    format!("{proxied}?schema={name}"),
                )
            }
            Broker::Postgres => {
                administer(&format!("create database {name}")).await;
                let (server, _) = proxied.rsplit_once('/').unwrap();
                let url = format!("{server}/{name}?password={PASSWORD}");
                (url.clone(), url)
            }
        };

        let transport = postrider::connect(&broker_url).await.unwrap();
        let store = postrider::store(&store_url).await.unwrap();
        let state = Arc::new(State::default());
        let sagas = Sagas::new(&transport, &store).on("take_order", take_order);
        let handle = sagas.handle();
        let shipping = RpcServer::new("billing").method_named("ship", with_state(&state, ship));
        let revenue = with_state(&(Arc::clone(&state), Arc::clone(&store)), add_up);
        let service = Service::new("billing", &transport)
            .worker(Worker::new("invoice").concurrency(4).on(with_state(&state, send_invoice)))
            .rpc(shipping.idempotent_with(&store))
            .projection(Projection::new("revenue", &store).on(revenue))
            .with_sagas(sagas);
        let service = service.start().await.unwrap();
        Self {
            broker,
            name,
            broker_url,
            store_url,
            database,
            state,
            transport,
            store,
            sagas: handle,
            service,
            _nats: nats,
        }
    }

    /// The command-line tool, as an operator of this service has set it up.
    pub(crate) fn tool(&self) -> Command {
        self.with_urls(Command::new(env!("CARGO_BIN_EXE_postrider")))
    }

    /// As [`tool`](Self::tool), with a proxy of its own in front of the broker.
    pub(crate) async fn tool_behind_proxy(&self) -> (FaultProxy, Command) {
        let mut parts = self.broker_url.split(['@', '/']);
        let address: SocketAddr =
            parts.find_map(|it| it.parse().ok()).expect("an IP address and a port");
        let (proxy, mut tool) = (FaultProxy::start(address).await.unwrap(), self.tool());
        let url = self.broker_url.replace(&address.to_string(), &proxy.address().to_string());
        tool.env("POSTRIDER_BROKER", url);
        (proxy, tool)
    }

    pub(crate) fn with_urls(&self, mut command: Command) -> Command {
        command.env("POSTRIDER_BROKER", &self.broker_url).env("POSTRIDER_STORE", &self.store_url);
        command.env_remove("POSTRIDER_CONSOLE_TOKEN").stdin(Stdio::null());
        command
    }

    /// A client for further services on the same broker and store.
    pub(crate) fn client(&self) -> Postrider {
        Postrider::new(&self.transport).with_store(&self.store)
    }

    /// Submits tasks of one cent, whose handlers hang.
    pub(crate) async fn cause_backlog(&self) {
        self.state.mail_is_down.send_replace(true);
        self.submit(BACKLOG, 1).await;
    }

    /// Leaves stored tasks that wait an hour for their retry, and a delayed one. Returns their worker.
    pub(crate) async fn cause_retries(&self, tasks: u64) -> Running {
        self.state.mail_is_down.send_replace(true);
        let worker = Worker::new("remind").store(&self.store).on(with_state(&self.state, remind));
        let worker = worker.start(&self.transport).await.unwrap();
        let queue = WorkQueue::builder(&self.transport).store(&self.store).connect().await.unwrap();
        let submit = async |number, delay| {
            let options = SubmitOptions::default().stored().with_delay(Duration::from_secs(delay));
            queue.submit_with(&Remind(number), options).await
        };
        try_join_all((0..tasks).map(|it| submit(it, 0)).chain([submit(tasks, 3_600)]))
            .await
            .unwrap();
        let (client, query) =
            (Tasks::new(&self.store), TaskQuery::default().with_status(StoredStatus::Retrying));
        until(async || equal(client.select(&query).await.unwrap().ids().len() as u64, tasks)).await;
        worker
    }

    pub(crate) fn repair_mail(&self) {
        self.state.mail_is_down.send_replace(false);
    }

    pub(crate) async fn submit(&self, tasks: u64, cents: i64) {
        let queue = WorkQueue::new(&self.transport).await.unwrap();
        let invoice = Invoice { cents, note: HOSTILE.to_owned() };
        try_join_all((0..tasks).map(|_| queue.submit(&invoice))).await.unwrap();
    }

    pub(crate) async fn start_saga(&self) {
        self.sagas.get().await.unwrap().start_saga("take_order", SAGA, &()).await.unwrap();
    }

    pub(crate) fn add_address(&self) {
        self.state.has_address.store(true, Relaxed);
    }

    /// Books 12 cents, and between them an event that the projection refuses.
    pub(crate) async fn book_bad_event(&self) {
        let accounts = Repository::<Account>::new(&self.store);
        for (id, cents) in [("good", 5), ("bad", -1), ("good", 7)] {
            let book = |account: &mut postrider::Entity<Account>| {
                account.record(Booked { cents });
                Ok::<_, HandlerError>(())
            };
            accounts.update(id, book).await.unwrap();
        }
    }

    /// Adds a message that the relay cannot decode.
    pub(crate) async fn damage_outbox(&self) {
        let schema = &self.name;
        administer(&format!("insert into {schema}.outbox (key, data) values ('', 'damaged')"))
            .await;
    }

    pub(crate) fn kill_database(&self) {
        self.database.refuse();
        self.database.reset();
    }

    pub(crate) fn restart_database(&self) {
        self.database.heal();
    }

    pub(crate) fn invoiced_cents(&self) -> u64 {
        self.state.invoiced_cents.load(Relaxed)
    }

    pub(crate) async fn has_invoiced(&self, cents: u64) {
        until(async || equal(self.invoiced_cents(), cents)).await;
    }

    pub(crate) async fn has_booked(&self, cents: u64) {
        until(async || equal(self.state.booked_cents.load(Relaxed), cents)).await;
    }

    pub(crate) async fn has_completed_its_saga(&self) {
        let sagas = self.sagas.get().await.unwrap();
        let status = async || sagas.status(SAGA).await.ok().flatten().map(|saga| saga.status);
        until(async || equal(status().await, Some(SagaStatus::Completed))).await;
    }

    /// The service must be live in any case.
    pub(crate) async fn has_readiness(&self, is_ready: bool) {
        let health = || self.service.monitor().health();
        until(async || equal(health().is_ready(), is_ready)).await;
        assert!(health().is_live());
    }

    pub(crate) async fn remove(self) {
        self.service.stop().await;
        self.transport.close(Duration::from_secs(10)).await.unwrap();
        let name = &self.name;
        match self.broker {
            Broker::RabbitMq => {
                let management = Management::new(&variable("POSTRIDER_AMQP_MANAGEMENT_URL"));
                management.remove_virtual_host(name).await.unwrap();
                administer(&format!("drop schema {name} cascade")).await;
            }
            Broker::Nats => administer(&format!("drop schema {name} cascade")).await,
            Broker::Postgres => administer(&format!("drop database {name} with (force)")).await,
        }
    }
}

fn equal<T: PartialEq + Debug + Copy>(actual: T, expected: T) -> Result<(), String> {
    if actual == expected { Ok(()) } else { Err(format!("{actual:?}, not {expected:?}")) }
}
