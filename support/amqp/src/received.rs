//! Properties and counters that both protocols transfer as headers.

use std::borrow::Cow;

use chrono::DateTime;
use postrider_core::{
    CAUSATION_ID_HEADER, DEADLINE_HEADER, DeliveryInfo, HeaderValue, Headers, KEY_HEADER, Message,
};

use crate::delay::headers::{
    DELIVERY_TIME, STRAY, remove_delay_deaths, remove_route, take_counts, take_first_failed,
};

/// Moves the causation ID, the key and the deadline of a received message from its headers to its
/// properties.
pub fn take_properties(message: &mut Message) {
    let headers = &mut message.headers;
    // If the property of a copy were set, the copy would have its header twice.
    headers.retain(|name, value| {
        !(value.is_null() && [CAUSATION_ID_HEADER, KEY_HEADER, DEADLINE_HEADER].contains(&name))
    });
    message.causation_id = take_text(headers, CAUSATION_ID_HEADER);
    message.key = take_text(headers, KEY_HEADER);
    let deadline = headers.get(DEADLINE_HEADER).and_then(HeaderValue::as_int);
    if let Some(deadline) = deadline.and_then(DateTime::from_timestamp_millis) {
        message.deadline = Some(deadline);
        headers.remove(DEADLINE_HEADER);
    }
}

fn take_text(headers: &mut Headers, name: &str) -> Option<Cow<'static, str>> {
    headers.get(name)?.as_text()?;
    match headers.remove(name) {
        Some(HeaderValue::Text(text)) => Some(text),
        _ => None,
    }
}

/// Sets the counters of a delivery, and removes the headers of delayed retries.
///
/// `deliveries` and `failures` are the earlier ones that the queue counted, and `info.redelivered`
/// is the flag of the broker. The counts before a delayed retry are added.
pub fn set_counters(
    info: &mut DeliveryInfo,
    headers: &mut Headers,
    deliveries: u32,
    failures: u32,
) {
    headers.remove(DELIVERY_TIME);
    // Such a message is still on its way.
    if *info.queue == *STRAY {
        return;
    }
    let earlier = take_counts(headers);
    remove_route(headers);
    remove_delay_deaths(headers);
    let deliveries = deliveries.max(failures).max(u32::from(info.redelivered));
    info.failures = failures.saturating_add(earlier.failures);
    info.header_failures = earlier.failures;
    info.attempt = deliveries.saturating_add(earlier.attempts).saturating_add(1);
    info.redelivered = info.attempt > 1;
    info.first_failed = take_first_failed(headers, info.redelivered);
}
