//! Reads and deletes ready messages in their places.
//!
//! The stamp of a place is a hash of the properties and headers, because IDs can be given out again after a failover.

use std::sync::atomic::Ordering;

use postrider_core::{
    Result,
    browse::{Browsed, MAX_PAGE_BYTES, Place},
};
use postrider_postgres::Value;
use tokio_postgres::Row;

use crate::{
    claimed::{self, Claimed},
    session::Session,
    topology::query,
};

macro_rules! stamp {
    () => {
        "hashtextextended(properties::text || coalesce(headers::text, ''), 0)"
    };
}

/// The first columns are those of `take`. It locks no row, because a lock is a write. `octet_length` does not fetch a body.
const PAGE: &str = concat!(
    "select id, attempts, failures, first_failed, ttl, priority, exchange, key, properties::text, headers::text, body, rank, ",
    stamp!(),
    " as stamp from (
        select m.*, sum(size) over (order by m.rank, m.id rows unbounded preceding) - size as bytes_before
        from postrider_broker.find_queue($1, $2, true) q, lateral (
            select *, octet_length(body) + octet_length(properties::text) + coalesce(octet_length(headers::text), 0) as size
            from postrider_broker.messages where queue = q.id and holder = 0 and (rank, id) > ($3, $4)
            order by rank, id limit $5
        ) m
    ) sized where bytes_before < $6 order by rank, id"
);

/// The triggers keep the totals of the queue. The second check of the holder spares a row that was claimed meanwhile.
const DELETE: &str = concat!(
    "with deleted as (
        delete from postrider_broker.messages where ctid = any(array(
            select (
                select ctid from postrider_broker.messages m
                where queue = q.id and holder = 0 and m.rank = place.rank and m.id = place.id and place.stamp = ",
    stamp!(),
    "
            )
            from postrider_broker.find_queue($1, $2, true) q, unnest($3, $4, $5) as place (rank, id, stamp)
        )) and (holder = 0) is true returning 1
    )
    select count(*) from deleted"
);

pub(crate) async fn page(
    session: &Session,
    queue: &str,
    after: Place,
    max_messages: u16,
) -> Result<Vec<Browsed>> {
    let (max_messages, max_bytes) = (i64::from(max_messages), MAX_PAGE_BYTES as i64);
    let values: [&dyn Value; 6] =
        [&session.id, &queue, &after.rank, &after.position, &max_messages, &max_bytes];
    let rows = query(session, "browse", PAGE, &values).await;
    let rows = rows.map_err(|error| error.with_context("queue", queue))?;
    let queue = queue.into();
    let read = |row: &Row| {
        let Claimed { id, envelope, info } = claimed::read(&queue, row);
        Browsed::new(Place::new(row.get("rank"), id, row.get("stamp")), envelope, info.malformed)
    };
    Ok(rows.iter().map(read).collect())
}

pub(crate) async fn delete(session: &Session, queue: &str, places: &[Place]) -> Result<u64> {
    let column = |field: fn(&Place) -> i64| places.iter().map(field).collect::<Vec<_>>();
    let (ranks, ids, stamps) =
        (column(|it| it.rank), column(|it| it.position), column(|it| it.stamp));
    let rows =
        query(session, "delete", DELETE, &[&session.id, &queue, &ranks, &ids, &stamps]).await;
    let rows = rows.map_err(|error| error.with_context("queue", queue))?;
    let deleted = rows[0].get::<_, i64>(0).unsigned_abs();
    // Their rows need a vacuum, as those of claims do.
    session.claimed.fetch_add(deleted, Ordering::Relaxed);
    Ok(deleted)
}
