//! The instances and clients on one virtual host.

use std::{sync::Arc, time::Duration};

use postrider::{
    HandlerError, Store, Task, Transport,
    core::{ConsumerOptions, Env},
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::cluster::{
    checker::History,
    client::{Client, Pace},
    instance::{Handlers, Hold},
    messages::Plain,
    record::{Fact, Recorder},
};

type Connected = postrider::core::Result<Arc<dyn Transport>>;

/// On a busy machine, the second node of a URL can overtake the first.
async fn connect_to_first_node(url: String) -> Connected {
    loop {
        let transport = postrider::connect(&url).await?;
        if transport.health().node.is_none_or(|node| url.contains(&format!("@{node},"))) {
            return Ok(transport);
        }
        transport.close(Duration::from_secs(1)).await?;
    }
}

/// Only brokers fail here, so all instances run in this process, on one clock and with a store in memory.
pub(crate) struct Deployment {
    pub(crate) recorder: Recorder,
    store: Arc<dyn Store>,
    instances: Vec<Handlers>,
    is_sending: watch::Sender<bool>,
    transports: watch::Sender<Vec<Arc<dyn Transport>>>,
    tasks: JoinSet<()>,
}

impl Deployment {
    /// Instance 0 and client 0 use the first URL, instance 1 the second, and client 1 the third. Instance 0 starts first,
    /// so its node has all queues or their leaders, and it is the active consumer, relay and projection.
    pub(crate) async fn start(start: Instant, urls: [String; 3], pace: Pace) -> Self {
        let mut this = Self {
            recorder: Recorder::new(start),
            store: postrider::store("memory:").await.unwrap(),
            instances: Vec::new(),
            is_sending: watch::Sender::new(true),
            transports: watch::Sender::default(),
            tasks: JoinSet::new(),
        };
        for url in &urls[..2] {
            this.start_instance(connect_to_first_node(url.clone()));
            this.wait_for_last_instance().await;
        }
        for (number, url) in [(0, &urls[0]), (1, &urls[2])] {
            let transport = connect_to_first_node(url.clone()).await.unwrap();
            let sagas = this.instances[usize::from(number)].sagas.borrow().clone().unwrap();
            let client = Client::new(number, &transport, &this.store, sagas, &this.recorder);
            this.tasks.spawn(client.await.unwrap().run(pace, this.is_sending.subscribe()));
            this.transports.send_modify(|all| all.push(transport));
        }
        this
    }

    /// Starts an instance in the background.
    pub(crate) fn add_instance(&mut self, url: String) {
        self.start_instance(async move { postrider::connect(&url).await });
    }

    fn start_instance(&mut self, connecting: impl Future<Output = Connected> + Send + 'static) {
        let instance = self.instances.len().try_into().unwrap();
        let handlers = Handlers {
            instance,
            recorder: self.recorder.clone(),
            store: Arc::clone(&self.store),
            hold: watch::Sender::new(Hold::Off),
            sagas: watch::Sender::default(),
            is_stopping: watch::Sender::new(false),
        };
        self.instances.push(handlers.clone());
        self.recorder.add(Fact::Starting(instance));
        let (recorder, transports) = (self.recorder.clone(), self.transports.clone());
        self.tasks.spawn(async move {
            let run = async {
                let transport = connecting.await?;
                transports.send_modify(|all| all.push(Arc::clone(&transport)));
                let _running = handlers.is_stopping.subscribe();
                handlers.run(&transport).await?;
                let _unfinished = transport.close(Duration::from_secs(1)).await;
                Ok::<_, HandlerError>(())
            };
            if let Err(error) = run.await {
                recorder.add(Fact::StartFailed(instance, error.to_string()));
            }
        });
    }

    pub(crate) async fn stop_last_instance(&self) {
        let last = self.instances.last().unwrap();
        self.recorder.add(Fact::Stopping(last.instance));
        last.is_stopping.send_replace(true);
        last.is_stopping.closed().await;
    }

    pub(crate) fn has_failed_to_start(&self) -> bool {
        self.recorder.has(|fact| matches!(fact, Fact::StartFailed(..)))
    }

    async fn wait_for_last_instance(&self) {
        let ready = Fact::Ready(self.instances.last().unwrap().instance, true);
        loop {
            for (_, fact) in self.recorder.facts() {
                assert!(!matches!(fact, Fact::StartFailed(..)), "{fact:?}");
                if fact == ready {
                    return;
                }
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until instance 0 hangs in the handler of an ordered event.
    pub(crate) async fn hold_a_key(&self) {
        let hold = &self.instances[0].hold;
        hold.send_replace(Hold::Armed);
        hold.subscribe().wait_for(|hold| *hold == Hold::Holding).await.unwrap();
    }

    pub(crate) fn release_keys(&self) {
        self.instances[0].hold.send_replace(Hold::Off);
    }

    /// Takes a task from the broker, so that no worker receives it.
    pub(crate) async fn plant_loss(&self) {
        let transport = Arc::clone(self.transports.borrow().last().unwrap());
        let mut thief = transport.consumer(Plain::TYPE, ConsumerOptions::default()).await.unwrap();
        thief.recv().await.unwrap().unwrap().ack();
        // The acknowledgement must reach the broker before the consumer ends.
        drop(thief.recv().await);
    }

    /// Stops the clients, and returns the record when only the `planted` messages are missing, or after `patience`.
    pub(crate) async fn settle(&self, planted: usize, patience: Duration) -> Vec<(Duration, Fact)> {
        self.is_sending.send_replace(false);
        let deadline = Env::system().deadline(patience);
        loop {
            sleep(Duration::from_millis(500)).await;
            let record = self.recorder.facts();
            if History::new(&record).lost().len() <= planted || Env::system().now() > deadline {
                return record;
            }
        }
    }

    pub(crate) async fn close(mut self) {
        self.tasks.shutdown().await;
        for transport in self.transports.send_replace(Vec::new()) {
            let _unfinished = transport.close(Duration::from_secs(1)).await;
        }
    }
}
