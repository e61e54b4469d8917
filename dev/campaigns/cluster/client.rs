//! A client that sends numbered messages through every pattern.

use std::{error::Error, io::Cursor, sync::Arc, time::Duration};

use futures_util::{StreamExt, TryStreamExt, future::join_all};
use postrider::{
    CallOptions, Codec, EventBus, Outgoing, RpcClient, Store, StreamSender, SubmitOptions,
    Transport, WorkQueue,
    config::ConfigPublisher,
    core::{Address, Envelope, Message, Publisher, PublisherExt, PublisherOptions},
    cqrs::{CommandBus, QueryBus},
    discovery::{Announcement, Announcer, InstanceHealth, Version},
    rpc::{Gather, StreamOptions},
    saga::SagasHandle,
    work_queue::{TaskError, TaskStatus},
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{MissedTickBehavior, interval, sleep, timeout},
};

use crate::cluster::{
    messages::{
        Book, CALL_SERVICE, CHUNK_BYTES, CLIENT_SERVICE, Delayed, Doomed, Echo, Endless, Flaky,
        Happened, List, Moved, Parts, Plain, ROUTING_INPUT, SERVICE, STREAMED_ITEMS, payload,
        setting,
    },
    record::{Fact, Id, Pattern, Recorder},
};

/// How fast a client sends the messages of each pattern.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pace {
    period: Duration,
    /// So that a slow machine is not given more and more work.
    max_pending: usize,
}

impl Pace {
    /// Needs about one core, together with the brokers. Reconnecting and starting need the other one.
    pub(crate) const FULL: Self = Self { period: Duration::from_secs(1), max_pending: 100 };

    /// For a machine that runs other tests too.
    pub(crate) const LIGHT: Self = Self { period: Duration::from_secs(3), max_pending: 3 };
}

pub(crate) type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

pub(crate) struct Client {
    number: u8,
    recorder: Recorder,
    transport: Arc<dyn Transport>,
    store: Arc<dyn Store>,
    sagas: SagasHandle,
    calls: RpcClient,
    commands: CommandBus,
    queries: QueryBus,
    events: EventBus,
    tasks: WorkQueue,
    streams: StreamSender,
    publisher: Arc<dyn Publisher>,
    announcer: Announcer,
    setting: ConfigPublisher<Option<Id>>,
}

impl Client {
    pub(crate) async fn new(
        number: u8,
        transport: &Arc<dyn Transport>,
        store: &Arc<dyn Store>,
        sagas: SagasHandle,
        recorder: &Recorder,
    ) -> Outcome<Self> {
        let announcement = Announcement::new(CLIENT_SERVICE, Version::new(1, 0, 0));
        Ok(Self {
            number,
            recorder: recorder.clone(),
            transport: Arc::clone(transport),
            store: Arc::clone(store),
            sagas,
            calls: RpcClient::new(transport).await?,
            commands: CommandBus::new(transport).await?,
            queries: QueryBus::new(transport).await?,
            events: EventBus::new(transport).await?,
            tasks: WorkQueue::new(transport).await?,
            streams: StreamSender::builder(transport).chunk_size(CHUNK_BYTES).connect().await?,
            publisher: transport.publisher(PublisherOptions::default()).await?,
            announcer: announcement.start(transport).await?,
            setting: ConfigPublisher::new(transport, SERVICE, setting(number)).await?,
        })
    }

    /// Sends while `is_sending`. The operations that have begun continue until the future is dropped.
    pub(crate) async fn run(self, pace: Pace, is_sending: watch::Receiver<bool>) {
        let this = Arc::new(self);
        let flows = Pattern::ALL.map(|pattern| this.send_all(pattern, pace, &is_sending));
        let mut events = this.transport.events();
        let note_events = async {
            while let Some(event) = events.next().await {
                this.recorder.add(Fact::Note(format!("client {}: {event:?}", this.number)));
            }
        };
        tokio::join!(join_all(flows), note_events);
    }

    async fn send_all(
        self: &Arc<Self>,
        pattern: Pattern,
        pace: Pace,
        is_sending: &watch::Receiver<bool>,
    ) {
        // Spreads the patterns over the period, so that a fault finds some of them at each stage.
        sleep(pace.period.mul_f64(self.transport.env().random_unit())).await;
        let mut ticks = interval(pace.period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut pending = JoinSet::new();
        let mut id = Id { pattern, client: self.number, number: 1 };
        loop {
            ticks.tick().await;
            while pending.try_join_next().is_some() {}
            if !*is_sending.borrow() {
                break;
            } else if pattern.is_ordered() {
                let is_accepted = Arc::clone(self).attempt(id).await;
                // An event that failed is sent again, because the next one must not overtake it.
                id.number += u32::from(is_accepted || pattern == Pattern::Configuration);
            } else if pending.len() < pace.max_pending {
                pending.spawn(Arc::clone(self).attempt(id));
                id.number += 1;
            }
        }
        pending.join_all().await;
    }

    fn attempt(self: Arc<Self>, id: Id) -> impl Future<Output = bool> {
        self.recorder.add(Fact::Sent(id));
        async move {
            let outcome = Box::pin(self.send(id)).await;
            self.recorder.add(match &outcome {
                Ok(()) => Fact::Accepted(id),
                Err(error) => Fact::Failed(id, error.to_string()),
            });
            outcome.is_ok()
        }
    }

    /// A wrong reply panics. Its operation then never ends, and counts as lost.
    async fn send(&self, id: Id) -> Outcome {
        match id.pattern {
            Pattern::Calls => assert_eq!(self.calls.call(CALL_SERVICE, &Echo(id)).await?, id),
            Pattern::Gather => {
                let gathered = self.calls.gather(SERVICE, &Echo(id), Gather::all()).await?;
                assert!(gathered.answers.iter().all(|answer| answer.data == id));
                if !gathered.reached || gathered.answers.is_empty() {
                    return Err(format!("{} answers are missing", gathered.missing).into());
                }
            }
            Pattern::StreamedReplies => {
                let options = StreamOptions::default();
                let items = self.calls.call_stream(SERVICE, &List(id), options).await?;
                assert_eq!(items.try_collect::<Vec<_>>().await?, [id; STREAMED_ITEMS]);
            }
            Pattern::Commands => assert_eq!(self.commands.send("order", &Echo(id)).await?, id),
            Pattern::Queries => assert_eq!(self.queries.ask(&Echo(id)).await?, id),
            Pattern::DurableEvents | Pattern::EphemeralEvents => {
                self.events.publish(&Happened(id)).await?;
            }
            Pattern::OrderedEvents => drop(self.events.publish(&Moved(id)).await?),
            Pattern::Tasks => drop(self.tasks.submit(&Plain(id)).await?),
            Pattern::DelayedTasks => {
                let options = SubmitOptions::default().with_delay(Duration::from_millis(750));
                self.tasks.submit_with(&Delayed(id), options).await?;
            }
            Pattern::Retries => drop(self.tasks.submit(&Flaky(id)).await?),
            Pattern::DeadLetters => drop(self.tasks.submit(&Doomed(id)).await?),
            // A handle gets no report if that of the worker is lost.
            Pattern::Cancellation => timeout(Duration::from_secs(30), self.cancel(id)).await??,
            Pattern::Routing => {
                let message = Message::new(Codec::Json.encode(&Parts { parts: [id; 2] })?)
                    .with_content_type("application/json")
                    .with_message_id(format!("{}-{}", id.client, id.number));
                self.publisher
                    .publish(Envelope::new(Address::queue(ROUTING_INPUT), message))
                    .await?;
            }
            Pattern::Streams => {
                self.streams.send(SERVICE, Outgoing::seekable(Cursor::new(payload(id)))).await?;
            }
            Pattern::Discovery => {
                self.announcer.set_health(InstanceHealth::Degraded(serde_json::to_string(&id)?))?;
            }
            Pattern::Configuration => {
                self.setting.publish(&Some(id)).await?;
            }
            Pattern::Outbox => {
                self.store.commit(self.events.outbox(&Moved(id))?).await?;
            }
            Pattern::Sagas => {
                let name = format!("{}-{}", id.client, id.number);
                assert_eq!(self.sagas.get().await?.run::<Id>("order", &name, &id).await?, id);
            }
            Pattern::EventSourcing => {
                let options = CallOptions::default().idempotent(true);
                assert_eq!(self.commands.send_with("ledger", &Book(id), &(), options).await?, id);
            }
        }
        Ok(())
    }

    async fn cancel(&self, id: Id) -> Outcome {
        let task = self.tasks.submit_tracked(&Endless(id), SubmitOptions::default()).await?;
        task.watch().wait_for(|state| !matches!(state.status, TaskStatus::Queued)).await?;
        task.cancel().await?;
        match task.result().await {
            Err(TaskError::Cancelled) => Ok(()),
            Err(error) => Err(error.into()),
            Ok(()) => Err("the task was not cancelled".into()),
        }
    }
}
