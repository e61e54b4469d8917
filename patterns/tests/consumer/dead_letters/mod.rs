pub(crate) mod connection_loss;
pub(crate) mod inspecting;
pub(crate) mod moving;
pub(crate) mod searching;

use std::sync::Arc;

use postrider_core::{Address, Message, Transport};
use postrider_patterns::{DeadLetters, DeadMessage, headers};

use crate::support::{Patterns, World, publish, wait_for_ready};

/// Adds dead letters with the IDs 0, 1, 2 and so on, and the error codes EVEN and ODD.
async fn add_dead_letters(
    world: &World,
    transport: &Arc<dyn Transport>,
    count: u32,
) -> DeadLetters {
    let queue = world.job_queue();
    let dead_letters = world.dead_letters(transport, &queue);
    // Submitting a task declares the queues.
    world.submit(transport, [0]).await;
    transport.purge(&queue).await.unwrap();
    for id in 0..count {
        let code = if id % 2 == 1 { "ODD" } else { "EVEN" };
        let message = Message::new(format!(r#"{{"type":"job","params":{{"number":{id}}}}}"#))
            .with_content_type("application/json")
            .with_message_id(id.to_string())
            .with_header(headers::ERROR_CLASS, "INVALID")
            .with_header(headers::ERROR_CODE, code)
            .with_header(headers::ORIGIN_QUEUE, queue.clone());
        let address = Address::queue(dead_letters.queue().to_owned());
        publish(&**transport, address, message).await;
    }
    wait_for_ready(&**transport, dead_letters.queue(), count.into()).await;
    dead_letters
}

fn id(message: &Message) -> u32 {
    message.message_id.as_deref().unwrap().parse().unwrap()
}

fn ids(dead_letters: &[DeadMessage]) -> Vec<u32> {
    dead_letters.iter().map(|dead| id(dead.message())).collect()
}
