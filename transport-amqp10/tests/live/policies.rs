//! The policies of `docs/rabbitmq.md`, as they are written there, over both protocols.

use std::{
    env, fs,
    panic::{AssertUnwindSafe, resume_unwind},
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt, future::join};
use postrider_core::{
    Address, Env, Envelope, Message, PublisherExt, PublisherOptions, Queue, Topology, Transport,
};
use postrider_patterns::{
    Defaults, Naming, Service, SubmitOptions, Task, WorkQueue, Worker, dead_letter_topology,
    message::NameTemplate,
};
use postrider_testkit::{rabbitmq::Management, world::TIMEOUT};
use postrider_transport_amqp10::Amqp10;
use postrider_transport_amqp091::Amqp091;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

const PAUSE: Duration = Duration::from_millis(200);

#[derive(Serialize, Deserialize)]
struct SendEmail;

impl Task for SendEmail {
    const TYPE: &'static str = "send_email";
}

fn worker() -> Worker {
    Worker::new(SendEmail::QUEUE).on(|_: SendEmail, _| async { Ok(()) })
}

struct VirtualHost {
    name: String,
    management: Management,
    transport: Arc<dyn Transport>,
}

impl VirtualHost {
    async fn set_policy(&self, name: &str, pattern: &str, definition: Value, priority: u8) {
        let policy = json!({
            "pattern": pattern, "definition": definition, "priority": priority, "apply-to": "queues",
        });
        self.management.set_policy(&self.name, name, policy).await.unwrap();
    }

    async fn set_documented_policy(&self, name: &str) {
        let guide = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/rabbitmq.md"))
            .unwrap();
        let (_, command) = guide.split_once(&format!("set_policy {name} ")).unwrap();
        let parts: Vec<_> = command.split('\'').collect();
        self.set_policy(name, parts[1], serde_json::from_str(parts[3]).unwrap(), 100).await;
    }

    /// The broker forwards the task only after three minutes, so this asserts that it is kept.
    async fn assert_keeps_an_expired_task(&self, naming: Naming) {
        let queue = naming.task_queue(SendEmail::QUEUE);
        let dead_letters = dead_letter_topology(&naming, &queue);
        let transport = Defaults::new().naming(naming).on(&self.transport);
        let plan = Service::new("mail", &transport).worker(worker()).plan().unwrap();
        transport.declare(&plan.topology()).await.unwrap();
        transport.remove(&dead_letters).await.unwrap();
        let tasks = WorkQueue::new(&transport).await.unwrap();
        tasks.submit_with(&SendEmail, SubmitOptions::default().with_ttl(PAUSE)).await.unwrap();
        while self.management.queue(&self.name, &queue).await.unwrap()["messages_dlx"] != 1 {
            sleep(PAUSE).await;
        }
    }
}

async fn on_own_virtual_hosts(test: impl AsyncFn(&VirtualHost)) {
    let variable = |name: &str| env::var(name).expect("run eval \"$(scripts/brokers up)\" first");
    let run = async |url: String| {
        let management = Management::new(&variable("POSTRIDER_AMQP_MANAGEMENT_URL"));
        let name = format!("test-{}", Env::system().new_id());
        management.make_virtual_host(&name).await.unwrap();
        management.permit("guest", &name, true).await.unwrap();
        let url = format!("{url}/{name}");
        let transport: Arc<dyn Transport> = if url.starts_with("amqp10") {
            Arc::new(Amqp10::connect(&url).await.unwrap())
        } else {
            Arc::new(Amqp091::connect(&url).await.unwrap())
        };
        let host = VirtualHost { name, management, transport };
        let outcome = AssertUnwindSafe(timeout(2 * TIMEOUT, test(&host))).catch_unwind().await;
        host.management.remove_virtual_host(&host.name).await.unwrap();
        outcome
    };
    let (first, second) =
        join(run(variable("POSTRIDER_AMQP_URL")), run(variable("POSTRIDER_AMQP10_URL"))).await;
    for outcome in [first, second] {
        outcome.unwrap_or_else(|panic| resume_unwind(panic)).expect("the test ends in time");
    }
}

#[tokio::test]
async fn expired_dead_letter_queues_are_reported_and_exempt_queues_stay() {
    on_own_virtual_hosts(async |host| {
        let naming = Naming::default();
        let mut exempt = dead_letter_topology(&naming, "orders").queues;
        exempt.push(Queue::durable("postrider.delay.any"));
        exempt.push(Queue::classic(naming.config_queue("mail", "limits")));
        let publisher = host.transport.publisher(PublisherOptions::default()).await.unwrap();
        for queue in &exempt {
            host.transport.declare(&Topology::new().queue(queue.clone())).await.unwrap();
            let address = Address::queue(queue.name.clone());
            publisher.publish(Envelope::new(address, Message::new(""))).await.unwrap();
        }
        let naming = naming.with_template(NameTemplate::DeadLetterQueue, "{queue}.dead");
        let transport =
            Defaults::new().naming(naming).dead_letter_check_interval(PAUSE).on(&host.transport);
        let running = Service::new("mail", &transport).worker(worker()).start().await.unwrap();

        host.set_documented_policy("postrider-exempt").await;
        host.set_policy("all", ".*", json!({ "expires": 1_000, "message-ttl": 1 }), 0).await;
        while !running.monitor().health().vanished.iter().any(|it| it == "queue 'send_email.dead'")
        {
            sleep(PAUSE).await;
        }
        for Queue { name, .. } in &exempt {
            while host.management.queue(&host.name, name).await.unwrap()["policy"]
                != "postrider-exempt"
                || transport.queue_info(name).await.unwrap().unwrap().ready != 1
            {
                sleep(PAUSE).await;
            }
        }
        running.stop().await;
    })
    .await;
}

#[tokio::test]
async fn the_policy_and_the_default_keep_tasks_that_expire_without_a_dead_letter_queue() {
    on_own_virtual_hosts(async |host| {
        host.set_documented_policy("postrider-at-least-once").await;
        let by_default = Naming::default().prefixed("default.");
        join(
            host.assert_keeps_an_expired_task(Naming::default()),
            host.assert_keeps_an_expired_task(by_default),
        )
        .await;
    })
    .await;
}
