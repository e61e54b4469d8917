//! What a retry sends again, and keys that are used twice.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicU32, Ordering::SeqCst},
};

use futures_util::future::{BoxFuture, try_join_all};
use postrider::{
    Defaults, ErrorKind, RpcServer, RunningService, Transport,
    core::{
        Address, Confirm, Env, Envelope, Message, Publisher, PublisherExt, PublisherOptions,
        Verdict,
    },
    dead_letters::{DeadLetterFilter, DeadLetters, RedriveOptions},
    error::codes,
    inmemory::{Broker, InMemory},
    middleware::{Deduplicate, PublisherMiddleware},
    prelude::*,
    store::InMemoryStore,
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Clone, Default)]
struct Log {
    lines: Arc<Mutex<Vec<String>>>,
    runs: Arc<AtomicU32>,
}

impl Log {
    fn add(&self, line: impl Into<String>) {
        self.lines.lock().unwrap().push(line.into());
    }

    fn sorted(&self) -> Vec<String> {
        let mut lines = self.lines.lock().unwrap().clone();
        lines.sort();
        lines
    }

    fn fail(&self, times: u32) -> Result<(), HandlerError> {
        match self.runs.fetch_add(1, SeqCst) < times {
            true => Err(HandlerError::transient("not yet")),
            false => Ok(()),
        }
    }
}

#[derive(Serialize, Deserialize, Task)]
#[task("mail")]
struct Mail(String);

#[derive(Serialize, Deserialize, Event)]
#[event("noted")]
struct Noted(u32);

#[derive(Serialize, Deserialize, Command)]
#[command("pay", kept)]
struct Pay(u32);

#[derive(Serialize, Deserialize, Saga)]
#[saga("cart", signals = [Add], status = Vec<u32>)]
struct Cart;

#[derive(Serialize, Deserialize, Signal)]
#[signal("add")]
struct Add(u32);

/// The message whose handler sends the others.
#[derive(Clone, Serialize, Deserialize, Task, Event, Request)]
#[task("order")]
#[event("order")]
#[request("order", service = "shop")]
struct Order(u32);

fn transport() -> Arc<dyn Transport> {
    Arc::new(InMemory::connect_to(&Broker::new(Env::simulated(1))).unwrap())
}

fn with_store(transport: &Arc<dyn Transport>) -> Postrider {
    let store = Arc::new(InMemoryStore::new(transport.env().clone()));
    Postrider::new(transport).with_store(&(store as _))
}

fn mail(text: impl std::fmt::Display) -> Mail {
    Mail(format!("{text}"))
}

async fn receivers(post: &Postrider, log: &Log) -> RunningService {
    async fn on_mail(State(log): State<Log>, mail: Mail, context: Context) -> anyhow::Result<()> {
        let is_stamped = context.message().headers.get("stamp").is_some();
        log.add(if is_stamped { format!("stamped {}", mail.0) } else { mail.0 });
        Ok(())
    }
    async fn on_note(State(log): State<Log>, note: Noted, context: Context) -> anyhow::Result<()> {
        let stamp = context.message().headers.get("stamp").map_or("", |_| "stamped ");
        log.add(format!("{stamp}note {}", note.0));
        Ok(())
    }
    async fn on_pay(State(log): State<Log>, Pay(cents): Pay) -> Result<(), HandlerError> {
        if cents == 13 && log.runs.load(SeqCst) == 0 {
            return Err(HandlerError::rejected("UNLUCKY", "not this time"));
        }
        log.add(format!("pay {cents}"));
        Ok(())
    }
    async fn cart(saga: SagaOf<Cart>, _: Cart) -> Result<(), HandlerError> {
        let mut items = Vec::new();
        loop {
            let (Add(item), _) = saga.receive().await;
            items.push(item);
            saga.set_status(&items);
        }
    }
    let mut service = post.service("receivers").state(log.clone()).task(on_mail).event(on_note);
    if post.store().is_ok() {
        service = service.kept_command(on_pay).saga_fn(cart);
    }
    service.start().await.unwrap()
}

async fn send_each_kind(
    State(log): State<Log>,
    post: Postrider,
    _: Order,
) -> Result<(), HandlerError> {
    post.submit(&mail("plain")).await?;
    post.submit(&mail("plain")).await?;
    let id = post.submit_with(&mail("stored"), SubmitOptions::default().stored()).await?;
    post.status(&id).await?;
    post.submit_all(&[mail("bulk"), mail("bulk")]).await?;
    post.publish(&Noted(1)).await?;
    post.publish_all(&[Noted(2)]).await?;
    post.send("ann", &Pay(1)).await?;
    post.send_kept("ann", &Pay(2)).await?;
    let cart = post.saga("cart").or_start(&Cart);
    cart.signal(&Add(1)).await?;
    cart.signal(&Add(1)).await?;
    log.fail(3)
}

async fn assert_sent_once(post: &Postrider, log: &Log) {
    sleep(HOUR).await;
    assert_eq!(log.runs.load(SeqCst), 4);
    let once = ["bulk", "bulk", "note 1", "note 2", "pay 1", "pay 2", "plain", "plain", "stored"];
    assert_eq!(log.sorted(), once);
    assert_eq!(post.saga::<Cart>("cart").own_status().await.unwrap(), Some(vec![1, 1]));
}

#[tokio::test(start_paused = true)]
async fn retries_of_a_task_on_any_instance_send_nothing_again() {
    for options in [SubmitOptions::default(), SubmitOptions::default().stored()] {
        let (post, log) = (with_store(&transport()), Log::default());
        let shop = || post.service("shop").state(log.clone()).task(send_each_kind).start();
        let _services =
            (receivers(&post, &log).await, shop().await.unwrap(), shop().await.unwrap());
        post.submit_with(&Order(1), options).await.unwrap();
        assert_sent_once(&post, &log).await;
    }
}

#[tokio::test(start_paused = true)]
async fn retries_of_a_local_step_send_nothing_again() {
    let (post, log) = (with_store(&transport()), Log::default());
    #[derive(Serialize, Deserialize, Saga)]
    #[saga("order")]
    struct Place;

    let order = async |saga: Saga, _: Place| saga.step("send", send_each_kind, Order(1)).await;
    let shop = post.service("shop").state(log.clone()).saga_fn(order);
    let _services = (receivers(&post, &log).await, shop.start().await.unwrap());
    post.saga("1").start(&Place).await.unwrap();
    assert_sent_once(&post, &log).await;
}

#[tokio::test(start_paused = true)]
async fn retries_of_an_event_send_nothing_again() {
    let (post, log) = (with_store(&transport()), Log::default());
    let shop = post.service("shop").state(log.clone()).event(send_each_kind);
    let _services = (receivers(&post, &log).await, shop.start().await.unwrap());
    post.publish(&Order(1)).await.unwrap();
    assert_sent_once(&post, &log).await;
}

#[tokio::test(start_paused = true)]
async fn repeats_of_a_request_on_other_instances_send_nothing_again() {
    let (post, log) = (with_store(&transport()), Log::default());
    let _receivers = receivers(&post, &log).await;
    for run in 1..=4 {
        let shop = post.service("shop").state(log.clone()).method(send_each_kind);
        let (shop, key) = (shop.start().await.unwrap(), CallOptions::default());
        let reply = post.call_with(&Order(1), key.with_idempotency_key("one")).await;
        assert_eq!(reply.is_ok(), run == 4);
        shop.stop().await;
        sleep(2 * SECOND).await;
    }
    assert_sent_once(&post, &log).await;
}

#[tokio::test(start_paused = true)]
async fn a_redrive_sends_nothing_again_and_a_refused_command_runs() {
    async fn order(post: Postrider, _: Order) -> Result<(), HandlerError> {
        post.submit(&mail("once")).await?;
        Ok(post.send("ann", &Pay(13)).await?)
    }
    let (post, log) = (with_store(&transport()), Log::default());
    let shop = post.service("shop").task(order);
    let _services = (receivers(&post, &log).await, shop.start().await.unwrap());
    post.submit(&Order(1)).await.unwrap();
    sleep(SECOND).await;
    log.runs.store(1, SeqCst);
    assert_eq!(redrive(&post, "order").await, 1);
    assert_eq!(log.sorted(), ["once", "pay 13"]);
}

async fn redrive(post: &Postrider, queue: &str) -> u64 {
    let letters = DeadLetters::of(post.transport(), queue);
    let report = letters.redrive(&DeadLetterFilter::all(), RedriveOptions::default()).await;
    sleep(SECOND).await;
    report.unwrap().done
}

#[tokio::test(start_paused = true)]
async fn changed_content_and_postponed_runs_are_sent_also_without_a_store() {
    async fn order(State(log): State<Log>, post: Postrider, _: Order) -> Result<(), HandlerError> {
        let run = log.runs.fetch_add(1, SeqCst);
        post.submit_all(&[mail("same"), mail(run)]).await?;
        match run {
            0 | 2 => Err(HandlerError::transient("not yet")),
            1 => Err(HandlerError::postpone(SECOND)),
            _ => Ok(()),
        }
    }
    let (post, log) = (Postrider::new(&transport()), Log::default());
    let shop = post.service("shop").state(log.clone()).task(order);
    let _services = (receivers(&post, &log).await, shop.start().await.unwrap());
    post.submit(&Order(1)).await.unwrap();
    sleep(HOUR).await;
    assert_eq!(log.sorted(), ["0", "1", "2", "3", "same", "same"]);
}

#[tokio::test(start_paused = true)]
async fn a_long_list_is_sent_once() {
    async fn order(State(log): State<Log>, post: Postrider, _: Order) -> Result<(), HandlerError> {
        post.publish_all(&(0..1_234).map(Noted).collect::<Vec<_>>()).await?;
        log.fail(1)
    }
    let (post, log) = (Postrider::new(&transport()), Log::default());
    let shop = post.service("shop").state(log.clone()).task(order);
    let _services = (receivers(&post, &log).await, shop.start().await.unwrap());
    post.submit(&Order(1)).await.unwrap();
    sleep(HOUR).await;
    assert_eq!((log.runs.load(SeqCst), log.sorted().len()), (2, 1_234));
}

#[tokio::test(start_paused = true)]
async fn an_equal_send_after_a_checkpoint_is_not_lost() {
    async fn order(
        State(log): State<Log>,
        post: Postrider,
        _: Order,
        context: Context,
    ) -> Result<(), HandlerError> {
        for page in context.checkpoint()?.unwrap_or(0)..2 {
            post.submit(&mail("page")).await?;
            context.save_checkpoint(&(page + 1)).await?;
            log.fail(1)?;
        }
        Ok(())
    }
    let (post, log) = (with_store(&transport()), Log::default());
    let shop = post.service("shop").state(log.clone()).task(order);
    let _services = (receivers(&post, &log).await, shop.start().await.unwrap());
    post.submit_with(&Order(1), SubmitOptions::default().stored()).await.unwrap();
    sleep(HOUR).await;
    assert_eq!(log.sorted(), ["page", "page"]);
}

#[tokio::test(start_paused = true)]
async fn a_second_delivery_submits_no_stored_task_again() {
    async fn order(post: Postrider, _: Order) -> Result<(), HandlerError> {
        let stored = SubmitOptions::default().stored();
        post.submit_with(&mail("one"), stored.clone()).await?;
        post.submit_all_with(&[mail("two"), mail("three")], stored).await?;
        Ok(())
    }
    let (post, log) = (with_store(&transport()), Log::default());
    let _services =
        (receivers(&post, &log).await, post.service("shop").event(order).start().await.unwrap());
    let id = post.publish(&Order(1)).await.unwrap();
    post.publish_with_id(&Order(1), &id).await.unwrap();
    sleep(HOUR).await;
    assert_eq!(log.sorted(), ["one", "three", "two"]);
}

#[tokio::test(start_paused = true)]
async fn only_the_failed_handler_of_an_event_runs_again() {
    async fn first(State(log): State<Log>, post: Postrider, _: Order) -> Result<(), HandlerError> {
        log.add("first");
        Ok(post.submit(&mail("equal")).await.map(drop)?)
    }
    async fn second(State(log): State<Log>, post: Postrider, _: Order) -> Result<(), HandlerError> {
        log.fail(2)?;
        Ok(post.submit(&mail("equal")).await.map(drop)?)
    }
    let (post, log) = (Postrider::new(&transport()), Log::default());
    let shop = post.service("shop").state(log.clone()).event(first).event(second);
    let _services = (receivers(&post, &log).await, shop.start().await.unwrap());
    post.publish(&Order(1)).await.unwrap();
    sleep(HOUR).await;
    assert_eq!(log.sorted(), ["equal", "equal", "first"]);
}

#[tokio::test(start_paused = true)]
async fn a_key_with_another_input_is_refused() {
    async fn order(_: Order) -> Result<(), HandlerError> {
        Ok(())
    }
    let (post, log) = (with_store(&transport()), Log::default());
    let _services =
        (receivers(&post, &log).await, post.service("shop").method(order).start().await.unwrap());
    let key = || CallOptions::default().with_idempotency_key("one");
    for _ in 0..2 {
        post.call_with(&Order(1), key()).await.unwrap();
        post.send_with("ann", &Pay(1), key()).await.unwrap();
    }
    for refused in [
        post.call_with(&Order(2), key()).await,
        post.send_with("ann", &Pay(2), key()).await,
        post.send_with("bob", &Pay(1), key()).await,
    ] {
        let error = HandlerError::from(refused.unwrap_err());
        assert_eq!((error.code(), error.http_status()), (codes::KEY_REUSED, 422));
    }
    assert_eq!(log.sorted(), ["pay 1"]);
}

/// Adds a header to each message, and loses the verdict of the third.
#[derive(Debug, Default)]
struct Stamp {
    inner: Option<Arc<dyn Publisher>>,
    sent: AtomicU32,
}

impl PublisherMiddleware for Stamp {
    fn around(&self, publisher: Arc<dyn Publisher>, _: &Env) -> Arc<dyn Publisher> {
        Arc::new(Self { inner: Some(publisher), ..Self::default() })
    }
}

type Sending<'a, T> = BoxFuture<'a, postrider::Result<T>>;

impl Publisher for Stamp {
    fn send<'s: 'f, 'f>(&'s self, mut envelope: Envelope) -> Sending<'f, Confirm> {
        envelope.message.headers.set("stamp", true);
        Box::pin(async move {
            let confirm = self.inner.as_ref().unwrap().send(envelope).await?;
            let is_lost = self.sent.fetch_add(1, SeqCst) == 2;
            Ok(if is_lost { Confirm::ready(Verdict::Unknown("lost".into())) } else { confirm })
        })
    }

    fn send_batch<'s: 'f, 'f>(&'s self, envelopes: Vec<Envelope>) -> Sending<'f, Vec<Confirm>> {
        Box::pin(try_join_all(envelopes.into_iter().map(|envelope| self.send(envelope))))
    }

    fn flush<'s: 'f, 'f>(&'s self) -> Sending<'f, ()> {
        self.inner.as_ref().unwrap().flush()
    }
}

fn stamping() -> Postrider {
    with_store(&Defaults::new().with_publisher(Stamp::default()).on(&transport()))
}

#[tokio::test(start_paused = true)]
async fn the_middleware_of_publishers_runs_before_a_commit() {
    let (post, log) = (stamping(), Log::default());
    let _receivers = receivers(&post, &log).await;
    let (_id, task) = post.submit_on_commit(&mail("mail"), SubmitOptions::default()).await.unwrap();
    post.commit(task.and(post.publish_on_commit(&Noted(1)).await.unwrap())).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(log.sorted(), ["stamped mail", "stamped note 1"]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_list_is_repeated_under_its_ids() {
    async fn on_note(State(log): State<Log>, Noted(number): Noted) -> anyhow::Result<()> {
        log.add(number.to_string());
        Ok(())
    }
    let (post, log) = (stamping(), Log::default());
    let service = post.service("notes").state(log.clone()).event(on_note);
    let service = service.subscription("events", |it| it.with(Deduplicate::by_message_id()));
    let _service = service.start().await.unwrap();
    let notes = [0, 1, 2, 3].map(Noted);
    let error = post.publish_all(&notes).await.unwrap_err();
    let sent = error.partly_sent().unwrap();
    assert_eq!((sent.stored, sent.ids.len()), (2, 4));
    for (note, id) in notes.iter().zip(&sent.ids).skip(sent.stored) {
        post.publish_with_id(note, id).await.unwrap();
    }
    sleep(SECOND).await;
    assert_eq!(log.sorted(), ["0", "1", "2", "3"]);

    let error = post.submit_all(&[0, 1, 2, 3].map(mail)).await.unwrap_err();
    assert_eq!(error.partly_sent().map(|it| (it.stored, it.ids.len())), Some((2, 4)));
}

async fn count(State(log): State<Log>, _: Order) -> Result<(), HandlerError> {
    log.fail(0)
}

async fn publish_plain(post: &Postrider, queue: &'static str, body: &'static str) {
    let publisher = post.transport().publisher(PublisherOptions::default()).await.unwrap();
    let message = Message::new(body).with_type("order").with_content_type("application/json");
    publisher.publish(Envelope::new(Address::queue(queue), message)).await.unwrap();
    sleep(SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn deduplication_uses_the_store_of_its_service_and_needs_an_id() {
    let (post, log) = (with_store(&transport()), Log::default());
    for _restart in 0..2 {
        let service = post.service("shop").state(log.clone()).task(count).worker("order", |it| {
            it.with(Deduplicate::by_message_id()).with(Deduplicate::by_idempotency_key())
        });
        let service = service.start().await.unwrap();
        post.submit_with(&Order(1), SubmitOptions::default().with_id("one")).await.unwrap();
        publish_plain(&post, "order", "1").await;
        service.stop().await;
    }
    assert_eq!(log.runs.load(SeqCst), 1);
    let letters = DeadLetters::of(post.transport(), "order").peek(9).await.unwrap();
    assert_eq!(letters.iter().filter(|it| it.to_string().contains("no ID")).count(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_failed_request_without_a_reply_address_is_dead_lettered() {
    async fn order(State(log): State<Log>, Order(number): Order) -> Result<(), HandlerError> {
        if number == 13 { Err(HandlerError::rejected("UNLUCKY", "no")) } else { log.fail(1) }
    }
    let (post, log) = (Postrider::new(&transport()), Log::default());
    let _shop = post.service("shop").state(log.clone()).method(order).start().await.unwrap();
    publish_plain(&post, "rpc_shop", "13").await;
    publish_plain(&post, "rpc_shop", "1").await;
    assert_eq!((redrive(&post, "rpc_shop").await, log.runs.load(SeqCst)), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn an_idempotent_method_needs_a_store_unless_memory_is_chosen() {
    #[derive(Serialize, Deserialize, Request)]
    #[request("restock", service = "shop", idempotent)]
    struct Restock;

    async fn restock(_: Restock) -> Result<(), HandlerError> {
        Ok(())
    }
    let post = Postrider::new(&transport());
    let shop = || post.service("shop").method(restock);
    assert_eq!(shop().start().await.unwrap_err().kind(), ErrorKind::Invalid);
    let _shop = shop().server("shop", RpcServer::idempotent_in_memory).start().await.unwrap();
    post.call(&Restock).await.unwrap();
}
