//! Tests with RabbitMQ and PostgreSQL.

use std::{env, sync::Arc};

use postrider::{
    DeadLetters, Transport,
    core::{Queue, Topology},
    dead_letters::DeadMessage,
};
use serde_json::{Value, json};

use crate::{fail, run};

/// A queue with dead letters.
struct World {
    transport: Arc<dyn Transport>,
    queue: String,
    broker: String,
}

impl World {
    async fn start(ids: &[&str]) -> Self {
        let broker = env::var("POSTRIDER_AMQP_URL").expect("POSTRIDER_AMQP_URL, a running broker");
        let transport = postrider::connect(&broker).await.unwrap();
        let queue = format!("orders_{}", transport.env().new_id());
        transport.declare(&Topology::new().queue(Queue::durable(queue.clone()))).await.unwrap();
        let letters = DeadLetters::of(&transport, &queue);
        for id in ids {
            let header = |name: &str, text: &str| json!({"name": name, "text": text});
            let dead: DeadMessage = serde_json::from_value(json!({
                "body": {"text": "{}"},
                "type": "order.created",
                "message_id": id,
                "headers": [
                    header("postrider-error-code", "EMPTY_ORDER"),
                    header("postrider-error-message", "the order is empty"),
                    header("postrider-origin-queue", &queue),
                ],
            }))
            .unwrap();
            letters.import(&dead).await.unwrap();
        }
        Self { transport, queue, broker }
    }

    fn arguments<'a>(&'a self, command: &'a str, arguments: &[&'a str]) -> Vec<&'a str> {
        let start = ["dead-letters", "--broker", &self.broker, command, &self.queue];
        [&start, arguments].concat()
    }

    #[track_caller]
    fn run(&self, command: &str, arguments: &[&str]) -> String {
        run(&self.arguments(command, arguments))
    }

    fn ids(&self) -> Vec<String> {
        let letters: Vec<Value> =
            serde_json::from_str(&self.run("list", &["--json"])).expect("JSON");
        letters.iter().map(|dead| dead["message_id"].as_str().unwrap().to_owned()).collect()
    }

    async fn remove(self) {
        let dead = DeadLetters::of(&self.transport, &self.queue).queue().to_owned();
        let queues = Topology::new().queue(Queue::durable(self.queue)).queue(Queue::durable(dead));
        self.transport.remove(&queues).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn redrives_and_discards_dead_letters() {
    let world = World::start(&["1", "2", "3", "4"]).await;
    let list = world.run("list", &["--code", "EMPTY_ORDER"]);
    assert!(list.contains("\n2   order.created"), "{list}");
    assert!(list.contains("EMPTY_ORDER  the order is empty  {}\n"), "{list}");
    assert!(!world.run("list", &["--code", "OTHER"]).contains("order.created"));
    let dead: DeadMessage = serde_json::from_str(&world.run("show", &["2"])).unwrap();
    assert_eq!(dead.error(), Some("the order is empty"));

    assert_eq!(world.run("redrive", &["2"]), "1 redriven\n");
    assert_eq!(world.transport.queue_info(&world.queue).await.unwrap().unwrap().ready, 1);
    assert_eq!(world.run("discard", &["3", "--yes"]), "1 discarded\n");
    assert_eq!(world.ids(), ["1", "4"]);
    let error = fail(1, &world.arguments("discard", &["3", "--yes"]));
    assert!(error.starts_with("error: 0 discarded, 1 not found"), "{error}");
    assert_eq!(world.run("discard", &["--all", "--type", "order.paid"]), "0 discarded\n");
    assert_eq!(world.run("discard", &["--all", "--yes"]), "2 discarded\n");
    assert!(world.ids().is_empty());
    world.remove().await;
}

#[test]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
fn opens_a_store_in_postgres() {
    let store = env::var("POSTRIDER_POSTGRES_URL").expect("POSTRIDER_POSTGRES_URL");
    run(&["migrate", "--store", &store]);
    assert!(run(&["sagas", "list", "--store", &store]).starts_with("SAGA"));
}
