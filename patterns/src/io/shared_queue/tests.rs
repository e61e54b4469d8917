use postrider_core::{
    Address, Binding, Envelope, ErrorKind, Exchange, Message, PublisherExt, PublisherOptions,
};
use postrider_transport_inmemory::InMemory;
use tokio::time::timeout;

use super::*;
use crate::message::Naming;

const MOMENT: Duration = Duration::from_millis(10);

struct Instance(Arc<dyn Transport>, Arc<SharedQueue>);

impl Instance {
    fn new() -> Self {
        Self(Arc::new(InMemory::connect("memory://").unwrap()), Arc::default())
    }

    async fn open(&self, name: &'static str, key: &'static str) -> Consumer {
        let topology = Topology::new()
            .exchange(Exchange::direct("all"))
            .queue(Queue::exclusive(name).with_max_length(3).with_message_ttl(100 * MOMENT))
            .bind(Binding::queue("all", name, key));
        let mut queue = InstanceQueue::new(&self.0, &Naming::default(), topology, name);
        queue.is_addressed = key == "control";
        queue.within(Some(Arc::clone(&self.1))).open(ConsumerOptions::default()).await.unwrap()
    }

    async fn send(&self, address: Address, number: u8) -> Result<()> {
        sleep(MOMENT).await;
        let publisher = self.0.publisher(PublisherOptions::default()).await?;
        publisher.publish(Envelope::new(address, Message::new(vec![number]))).await
    }
}

fn to(key: &'static str) -> Address {
    Address::exchange("all", key)
}

async fn numbers(consumer: &mut Consumer) -> Vec<u8> {
    let mut numbers = Vec::new();
    while let Ok(Some(Ok(delivery))) = timeout(MOMENT, consumer.recv()).await {
        numbers.push(delivery.message().body[0]);
        delivery.ack();
    }
    numbers
}

#[tokio::test(start_paused = true)]
async fn each_feature_gets_its_messages_while_another_is_full() {
    let instance = Instance::new();
    let mut busy = instance.open("first", "gather").await;
    let mut control = instance.open("second", "control").await;
    assert!(instance.0.queue_info("second").await.unwrap().is_none());
    for number in 0..=250 {
        instance.send(to("gather"), number).await.unwrap();
    }
    instance.send(to("control"), 1).await.unwrap();
    instance.send(Address::queue("first"), 2).await.unwrap();
    assert_eq!(numbers(&mut control).await, [1, 2]);
    busy.recv().await.unwrap().unwrap().release();
    assert_eq!(numbers(&mut busy).await, [249, 250, 248]);
    instance.send(to("gather"), 0).await.unwrap();
    sleep(101 * MOMENT).await;
    assert!(numbers(&mut busy).await.is_empty(), "it has expired");
}

#[tokio::test(start_paused = true)]
async fn a_binding_and_the_queue_end_with_their_last_feature() {
    let instance = Instance::new();
    let (first, mut second) =
        (instance.open("first", "probe").await, instance.open("second", "probe").await);
    let last = instance.open("third", "control").await;
    drop(first);
    instance.send(to("probe"), 1).await.unwrap();
    assert_eq!(numbers(&mut second).await, [1]);
    drop(second);
    assert_eq!(instance.send(to("probe"), 2).await.unwrap_err().kind(), ErrorKind::Unroutable);
    drop(last);
    sleep(MOMENT).await;
    assert!(instance.0.queue_info("first").await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn all_features_learn_of_a_deleted_queue_and_can_open_it_again() {
    let instance = Instance::new();
    let mut ended =
        [instance.open("first", "probe").await, instance.open("second", "control").await];
    instance.0.remove(&Topology::new().queue(Queue::exclusive("first"))).await.unwrap();
    for consumer in &mut ended {
        assert_eq!(consumer.recv().await.unwrap().unwrap_err().kind(), ErrorKind::NotFound);
    }
    let mut again = instance.open("second", "control").await;
    drop(ended);
    instance.send(to("control"), 1).await.unwrap();
    assert_eq!(numbers(&mut again).await, [1]);
}
