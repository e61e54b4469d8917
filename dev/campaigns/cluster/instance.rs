//! An instance of a service that handles every pattern, with default options wherever the workload allows them.

use std::{future::ready, sync::Arc, time::Duration};

use futures_util::{
    StreamExt,
    future::{join_all, try_join_all},
    stream,
};
use postrider::{
    Changes, Codec, Context, DeadLetters, EventBus, HandlerError, Incoming, OutboxRelay,
    Projection, Recorded, Repository, RetryPolicy, RpcServer, Saga, Sagas, Service, Store,
    StreamReceiver, Subscription, Task, Transport, Worker,
    config::Config,
    core::{Address, ConsumerOptions, Message, Queue, Topology, TransportEvent},
    dead_letters::{DeadLetterFilter, RedriveOptions},
    discovery::Registry,
    routing::{Aggregator, Completion, Field, Otherwise, Route, Router, Splitter},
    saga::SagasHandle,
    service::RunningService,
    with_state,
};
use tokio::{
    io::AsyncReadExt,
    sync::watch,
    time::{sleep, timeout},
};

use crate::cluster::{
    messages::{
        Book, Booked, CALL_SERVICE, CLIENT_SERVICE, Delayed, Doomed, Echo, Endless, Flaky,
        Happened, Ledger, List, Moved, Plain, ROUTING_INPUT, Redriven, SERVICE, STREAMED_ITEMS,
        setting,
    },
    record::{CLIENTS, Fact, Id, Instance, Pattern, Recorder},
};

const POLL: Duration = Duration::from_millis(100);
const ROUTING_OUTPUT: &str = "routed";

/// Makes handlers of ordered events hang, so that they still have their keys when a node fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hold {
    Off,
    Armed,
    Holding,
    /// Later handlers do not hang.
    Spent,
}

/// The state of the handlers.
#[derive(Clone)]
pub(crate) struct Handlers {
    pub(crate) instance: Instance,
    pub(crate) recorder: Recorder,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) hold: watch::Sender<Hold>,
    pub(crate) sagas: watch::Sender<Option<SagasHandle>>,
    /// It has receivers until the instance has stopped.
    pub(crate) is_stopping: watch::Sender<bool>,
}

/// Records the end of a handler, also if it is cancelled.
struct InHandler<'a>(&'a Handlers, Id);

impl Drop for InHandler<'_> {
    fn drop(&mut self) {
        self.0.recorder.add(Fact::Left(self.1, self.0.instance));
    }
}

impl Handlers {
    /// Serves until it is stopped or dropped, unless it cannot start.
    pub(crate) async fn run(self, transport: &Arc<dyn Transport>) -> Result<(), HandlerError> {
        let output = Topology::new().queue(Queue::durable(ROUTING_OUTPUT));
        transport.declare(&output).await?;
        let mut routed = transport.consumer(ROUTING_OUTPUT, ConsumerOptions::default()).await?;
        let start_setting =
            |client| Config::builder(SERVICE, setting(client)).default_value(None).start(transport);
        let (services, registry, settings) = tokio::try_join!(
            try_join_all(self.services(transport).await?.map(Service::start)),
            Registry::new(transport),
            try_join_all(CLIENTS.map(start_setting)),
        )?;
        let receive_routed = async {
            while let Some(Ok(delivery)) = routed.recv().await {
                self.handled(serde_json::from_slice(&delivery.message().body).unwrap());
                delivery.ack();
            }
        };
        let serve = async {
            tokio::join!(
                receive_routed,
                join_all(settings.iter().map(|setting| self.follow_setting(setting))),
                self.follow_clients(&registry),
                self.redrive(transport),
                self.follow_readiness(&services),
                self.follow_connection(transport),
            )
        };
        let mut is_stopping = self.is_stopping.subscribe();
        tokio::select! {
            _ = serve => {}
            _ = is_stopping.wait_for(|is_stopping| *is_stopping) => {}
        }
        join_all(services.into_iter().map(RunningService::stop)).await;
        Ok(())
    }

    /// A service starts its parts one by one, and each takes two seconds if the node of its request queue is down. So those parts
    /// are services of their own.
    async fn services(&self, transport: &Arc<dyn Transport>) -> Result<[Service; 6], HandlerError> {
        let bus = EventBus::new(transport).await?;
        let echo = || with_state(self, |this, Echo(id), _: Context| ready(Ok(this.handled(id))));
        let calls = RpcServer::new(SERVICE).method(echo()).idempotent_with(&self.store);
        let calls = calls.stream_method(with_state(self, |this, List(id), _: Context| {
            ready(Ok(stream::iter([this.handled(id); STREAMED_ITEMS].map(Ok))))
        }));
        let commands = RpcServer::commands(SERVICE).method(echo()).idempotent_with(&self.store);
        let commands = commands.method(with_state(self, Self::book));

        let durable = Subscription::durable(SERVICE, "durable")
            .unordered()
            .on(with_state(self, |this, Happened(id), _| this.take(id, Pattern::DurableEvents)));
        let ordered = Subscription::durable(SERVICE, "ordered")
            .on(with_state(self, Self::handle_in_order))
            .ordered_by_key(2);
        // It also receives the events of other patterns, whose publishers must not depend on its queue.
        let ephemeral = Subscription::ephemeral("all")
            .on(with_state(self, |this, Happened(id), _| this.take(id, Pattern::EphemeralEvents)))
            .on(|_: Moved, _| ready(Ok(())));

        let plain = Worker::new(Plain::TYPE)
            .on(with_state(self, |this, Plain(id), _| this.take(id, id.pattern)));
        let delayed = Worker::new(Delayed::TYPE)
            .on(with_state(self, |this, Delayed(id), _| this.take(id, id.pattern)));
        let delayed_retries = RetryPolicy::default().with_immediate(0);
        let flaky = Worker::new(Flaky::TYPE).retry(delayed_retries);
        let doomed = Worker::new(Doomed::TYPE)
            .on(|_: Doomed, _| ready(Err(HandlerError::invalid("on purpose"))));
        let redriven = Worker::new(Redriven::QUEUE)
            .on(with_state(self, |this, Redriven(id), _| this.take(id, id.pattern)));
        let endless = Worker::new(Endless::TYPE).concurrency(64);

        let splitter =
            Splitter::list(ROUTING_INPUT, Field::body("parts"), Route::queue("to_route"));
        let router =
            Router::new("to_route").otherwise(Otherwise::Send(vec![Route::queue("to_combine")]));
        let aggregator =
            Aggregator::new("to_combine", Completion::Parts, Route::queue(ROUTING_OUTPUT)).combine(
                |all| Ok(Message::new(Codec::Json.encode(&all.parts[0].decode::<Id>()?)?)),
            );

        let sagas = Sagas::new(transport, &self.store).on("order", with_state(self, order));
        self.sagas.send_replace(Some(sagas.handle()));
        let service = || Service::new(SERVICE, transport);
        let others = service()
            .subscription(&bus, durable)
            .subscription(&bus, ordered)
            .subscription(&bus, ephemeral)
            .worker(plain)
            .worker(delayed)
            .worker(flaky.on(with_state(self, Self::fail_once)))
            .worker(doomed)
            .worker(redriven)
            .worker(endless.on(with_state(self, Self::wait_for_cancellation)))
            .splitter(splitter)
            .router(router)
            .aggregator(aggregator)
            .projection(Projection::new("ledgers", &self.store).on(with_state(self, Self::project)))
            .outbox(OutboxRelay::new(&self.store))
            .with_sagas(sagas);
        Ok([
            service().rpc(RpcServer::new(CALL_SERVICE).method(echo())),
            service().rpc(calls),
            service().rpc(commands),
            service().rpc(RpcServer::queries(SERVICE).method(echo())),
            service().receiver(StreamReceiver::new(SERVICE).on(with_state(self, Self::receive))),
            others,
        ])
    }

    /// The steps of a saga are not recorded, only its end.
    fn handled(&self, id: Id) -> Id {
        if id.pattern != Pattern::Sagas {
            self.recorder.add(Fact::Handled(id, self.instance));
        }
        id
    }

    async fn take(self, id: Id, pattern: Pattern) -> Result<(), HandlerError> {
        if id.pattern == pattern {
            self.handled(id);
        }
        Ok(())
    }

    async fn handle_in_order(self, Moved(id): Moved, _: Context) -> Result<(), HandlerError> {
        self.recorder.add(Fact::Entered(id, self.instance));
        let _in_handler = InHandler(&self, id);
        let mut hold = self.hold.subscribe();
        if matches!(*hold.borrow(), Hold::Armed | Hold::Holding) {
            self.hold.send_replace(Hold::Holding);
            hold.wait_for(|hold| *hold == Hold::Off).await?;
        }
        self.handled(id);
        Ok(())
    }

    async fn fail_once(self, Flaky(id): Flaky, context: Context) -> Result<(), HandlerError> {
        if context.attempt() == 1 {
            return Err(HandlerError::transient("on purpose"));
        }
        self.take(id, Pattern::Retries).await
    }

    /// Gives up after a while, because a client that has lost its connection cancels nothing.
    async fn wait_for_cancellation(
        self,
        Endless(id): Endless,
        context: Context,
    ) -> Result<(), HandlerError> {
        context.progress(0.0, "waiting");
        if timeout(Duration::from_secs(10), context.cancellation().cancelled()).await.is_err() {
            return Ok(());
        }
        self.handled(id);
        Err(HandlerError::transient("cancelled"))
    }

    async fn receive(self, mut incoming: Incoming, _: Context) -> Result<(), HandlerError> {
        let mut payload = Vec::new();
        incoming.read_to_end(&mut payload).await?;
        self.handled(serde_json::from_slice(&payload)?);
        Ok(())
    }

    async fn book(self, Book(id): Book, context: Context) -> Result<Id, HandlerError> {
        let ledgers = Repository::<Ledger>::new(&self.store);
        let book = |ledger: &mut postrider::Entity<Ledger>| {
            ledger.record(Booked(id));
            Ok(id)
        };
        ledgers.update_in(&context, &id.client.to_string(), book).await
    }

    async fn project(
        self,
        events: Vec<Recorded<Booked>>,
        checkpoint: Changes,
    ) -> Result<(), HandlerError> {
        self.store.commit(checkpoint).await?;
        for event in events {
            self.handled(event.event.0);
        }
        Ok(())
    }

    async fn follow_setting(&self, setting: &Config<Option<Id>>) {
        let mut values = setting.watch();
        while values.changed().await.is_ok() {
            let id = values.borrow_and_update().as_ref().and_then(|current| current.value);
            id.map(|id| self.handled(id));
        }
    }

    /// Clients announce their IDs as the reason of their health.
    async fn follow_clients(&self, registry: &Registry) {
        let mut known = [None; CLIENTS.len()];
        loop {
            sleep(POLL).await;
            for client in registry.instances(CLIENT_SERVICE) {
                let Some(reason) = client.health.reason() else { continue };
                let id: Id = serde_json::from_str(reason).unwrap();
                if registry.is_current() && known[usize::from(id.client)].replace(id) != Some(id) {
                    self.handled(id);
                }
            }
        }
    }

    async fn redrive(&self, transport: &Arc<dyn Transport>) {
        let letters = DeadLetters::of(transport, Doomed::TYPE);
        loop {
            let options = RedriveOptions::default().with_address(Address::queue(Redriven::QUEUE));
            if let Err(error) = letters.redrive(&DeadLetterFilter::all(), options).await {
                self.note(format_args!("{error}"));
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    async fn follow_readiness(&self, services: &[RunningService]) {
        let mut was_ready = None;
        loop {
            let is_ready = services.iter().all(|service| service.monitor().health().is_ready());
            if was_ready.replace(is_ready) != Some(is_ready) {
                self.recorder.add(Fact::Ready(self.instance, is_ready));
            }
            sleep(POLL).await;
        }
    }

    async fn follow_connection(&self, transport: &Arc<dyn Transport>) {
        let mut events = transport.events();
        while let Some(event) = events.next().await {
            self.note(format_args!("{event:?}"));
            if matches!(event, TransportEvent::Lost { .. }) {
                self.recorder.add(Fact::Disconnected(self.instance));
                self.hold.send_if_modified(|hold| {
                    let is_holding = *hold == Hold::Holding;
                    *hold = if is_holding { Hold::Spent } else { *hold };
                    is_holding
                });
            }
        }
    }

    fn note(&self, text: std::fmt::Arguments<'_>) {
        self.recorder.add(Fact::Note(format!("instance {}: {text}", self.instance)));
    }
}

async fn order(handlers: Handlers, saga: Saga, id: Id) -> Result<Id, HandlerError> {
    saga.call(SERVICE, &Echo(id)).undo(&Echo(id)).await?;
    saga.command("order", &Echo(id)).await?;
    let record = move |_| {
        handlers.recorder.add(Fact::Handled(id, handlers.instance));
        ready(Ok::<_, HandlerError>(id))
    };
    saga.run("record", record).await
}
