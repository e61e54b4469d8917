//! The checks that the AMQP transports share with a strict in-memory broker. Only for the crates of Postrider.

use crate::{Capabilities, Envelope, Error, ErrorKind, QueueKind, Result};

/// Withdraws what RabbitMQ supports only over AMQP 0.9.1.
pub const fn restrict_to_amqp10(capabilities: &mut Capabilities) {
    // Application properties are simple values: part 3, section 3.2.5.
    capabilities.nested_headers = false;
    capabilities.exclusive_consumers = false;
}

/// Checks that a queue can have an exclusive consumer. `kind` is `None` if it is unknown.
pub fn check_exclusive_consumer(
    queue: &str,
    kind: Option<QueueKind>,
    capabilities: &Capabilities,
) -> Result<()> {
    if capabilities.exclusive_consumers && kind != Some(QueueKind::Quorum) {
        return Ok(());
    }
    let why = "this queue does not support exclusive consumers; declare it with a single active \
               consumer";
    Err(Error::new(ErrorKind::Unsupported, "consume", why).with_context("queue", queue.to_owned()))
}

/// Checks the name of a queue or exchange to manage.
pub fn check_amqp10_name(operation: &'static str, name: &str) -> Result<()> {
    // RabbitMQ resolves these names as path segments, even if they are encoded.
    if matches!(name, "." | "..") {
        let why = "over AMQP 1.0, RabbitMQ cannot manage the names '.' and '..'";
        let error = Error::new(ErrorKind::Unsupported, operation, why);
        return Err(error.with_context("name", name.to_owned()));
    }
    Ok(())
}

/// The maximum size of a message without its body, text properties and headers.
pub const AMQP10_OVERHEAD_BYTES: usize = 1_024;

/// The broker would end the link if the message is too large.
pub fn check_amqp10_size(
    operation: &'static str,
    envelope: &Envelope,
    max_bytes: u64,
) -> Result<()> {
    let message = &envelope.message;
    let texts = [
        &message.message_id,
        &message.correlation_id,
        &message.causation_id,
        &message.reply_to,
        &message.content_type,
        &message.message_type,
        &message.key,
        &message.content_encoding,
        &message.app_id,
    ];
    let texts: usize = texts.into_iter().flatten().map(|text| text.len()).sum();
    let address = envelope.address.exchange_name().len() + envelope.address.routing_key().len();
    // Percent-encoding triples an address. `wire_bytes` omits constructors and sizes.
    let headers = message.headers.wire_bytes() + 4 * message.headers.len();
    let bytes = (message.body.len() + texts + 3 * address + headers + AMQP10_OVERHEAD_BYTES) as u64;
    if bytes <= max_bytes {
        return Ok(());
    }
    let why = format!("the encoded message may have {bytes} bytes; the maximum is {max_bytes}");
    Err(Error::new(ErrorKind::Invalid, operation, why))
}
