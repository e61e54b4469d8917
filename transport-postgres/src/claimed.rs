//! A message as the function `take` returns it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use chrono::DateTime;
use postrider_core::{Address, DeliveryInfo, Envelope, Message};
use tokio_postgres::Row;

use crate::format;

#[derive(Debug)]
pub(crate) struct Claimed {
    pub(crate) id: i64,
    pub(crate) envelope: Arc<Envelope>,
    pub(crate) info: DeliveryInfo,
}

/// In the order of their delivery. Sorting on the server would copy the bodies once more.
pub(crate) fn read_all(queue: &Arc<str>, rows: &[Row]) -> Vec<Claimed> {
    let mut rows: Vec<_> = rows.iter().map(|row| (row.get::<_, i64>(11), row)).collect();
    rows.sort_by_key(|(claimed, _)| *claimed);
    rows.into_iter().map(|(_, row)| read(queue, row)).collect()
}

pub(crate) fn read(queue: &Arc<str>, row: &Row) -> Claimed {
    let count = |column: usize| u32::try_from(row.get::<_, i64>(column)).unwrap_or(u32::MAX);
    let mut info = DeliveryInfo::first(queue.clone());
    (info.attempt, info.failures) = (count(1), count(2));
    info.redelivered = info.attempt > 1;
    info.first_failed = row.get::<_, Option<i64>>(3).and_then(DateTime::from_timestamp_micros);

    let mut message = Message::new(Bytes::copy_from_slice(row.get(10)));
    message.ttl = row.get::<_, Option<i64>>(4).map(|ttl| Duration::from_millis(ttl.unsigned_abs()));
    message.priority = row.get::<_, Option<i16>>(5).and_then(|priority| priority.try_into().ok());
    if format::read_properties(row.get(8), &mut message).is_none() {
        info.malformed = Some("the column `properties` is malformed".into());
    }
    match row.get::<_, Option<&str>>(9).map(format::read_headers) {
        Some(Some(headers)) => message.headers = headers,
        Some(None) => info.malformed = Some("the column `headers` is malformed".into()),
        None => {}
    }
    let address = match (row.get(6), row.get::<_, String>(7)) {
        ("", queue) => Address::queue(queue),
        (exchange, key) => Address::exchange(exchange.to_owned(), key),
    };
    Claimed { id: row.get(0), envelope: Arc::new(Envelope::new(address, message)), info }
}
