//! The statement that publishes a batch, and its verdicts.

use std::sync::LazyLock;

use postrider_core::{Envelope, Verdict, recording::NewItem};
use postrider_postgres::{Failure, Value};
use tokio::time::Instant;
use tokio_postgres::Row;

use crate::{
    format,
    session::{Lane, Session},
    single,
};

const SEND: &str = "select * from postrider_broker.send($1, $2, $3, $4, $5, $6, $7, $8, $9)";

static SEND_SINGLE: LazyLock<String> =
    LazyLock::new(|| format!("{} select * from sent", single::SEND));

/// `$10` has the positions of the durable messages. If no queue wants one, as is usual for the result of a command, the others do
/// not wait for the disk.
static SEND_MIXED: LazyLock<String> = LazyLock::new(|| {
    format!(
        "with sent as ({SEND}) select *, (
            select postrider_broker.skip_flush()::text
            where not exists (select from sent where outcome = 'stored' and positions && $10)
        ) from sent"
    )
});

/// A message that its publisher has encoded.
#[derive(Debug)]
pub(crate) struct Prepared {
    envelope: Envelope,
    properties: String,
    headers: Option<String>,
    /// Committed to the store if a queue accepts the message.
    record: Option<NewItem>,
}

impl Prepared {
    pub(crate) fn new(envelope: Envelope, record: Option<NewItem>) -> Self {
        let headers = &envelope.message.headers;
        Self {
            properties: format::properties(&envelope.message),
            headers: (!headers.is_empty()).then(|| format::headers(headers).to_string()),
            envelope,
            record,
        }
    }

    /// Whether [`single::SEND`] can publish it.
    fn is_ordinary(&self) -> bool {
        let Envelope { address, message, delay, .. } = &self.envelope;
        address.exchange_name().is_empty()
            && format::delay_millis(*delay) == 0
            && message.ttl.is_none()
            && message.durable
    }

    pub(crate) fn bytes(&self) -> usize {
        let headers = self.headers.as_ref().map_or(0, String::len);
        let record = self.record.as_ref().map_or(0, |record| record.data.len());
        self.envelope.message.body.len() + self.properties.len() + headers + record
    }
}

/// Returns a verdict for each message. Those without a record wait for locks until `deadline`.
pub(crate) async fn send(
    session: &Session,
    batch: &[&Prepared],
    deadline: Instant,
) -> Vec<Verdict> {
    let result = execute(session, batch, deadline).await;
    let is_refused = matches!(
        result,
        Err(Failure::Rejected(..) | Failure::Unreachable(_) | Failure::NotSent(..))
    );
    let mut all = verdicts(session, result, batch.len());
    if is_refused {
        // A locked or missing table of the store must not stop the other messages.
        let (plain, places): (Vec<_>, Vec<_>) =
            batch.iter().copied().zip(&mut all).filter(|(it, _)| it.record.is_none()).unzip();
        if (1..batch.len()).contains(&plain.len()) {
            let again = verdicts(session, execute(session, &plain, deadline).await, plain.len());
            places.into_iter().zip(again).for_each(|(place, verdict)| *place = verdict);
        }
    }
    all
}

fn column<'a, T>(batch: &[&'a Prepared], value: impl Fn(&'a Prepared) -> T) -> Vec<T> {
    batch.iter().copied().map(value).collect()
}

async fn execute(
    session: &Session,
    batch: &[&Prepared],
    deadline: Instant,
) -> Result<Vec<Row>, Failure> {
    let has_records = batch.iter().any(|it| it.record.is_some());
    let messages: [&dyn Value; 9] = [
        &column(batch, |it| it.envelope.address.exchange_name()),
        &column(batch, |it| it.envelope.address.routing_key()),
        &column(batch, |it| it.envelope.message.priority.map(i32::from)),
        &column(batch, |it| format::delay_millis(it.envelope.delay)),
        &column(batch, |it| it.envelope.message.ttl.map(format::millis)),
        &column(batch, |it| it.properties.as_str()),
        &column(batch, |it| it.headers.as_deref()),
        &column(batch, |it| &it.envelope.message.body[..]),
        &(has_records || batch.iter().any(|it| it.envelope.message.durable)),
    ];
    let is_single = matches!(batch, [one] if one.is_ordinary()) && single::is_worthwhile(session);
    if !has_records {
        let numbered = batch.iter().zip(1..);
        let durable: Vec<i32> =
            numbered.filter_map(|(it, n)| it.envelope.message.durable.then_some(n)).collect();
        if (1..batch.len()).contains(&durable.len()) {
            let values = [&messages[..], &[&durable]].concat();
            return session.query_until(deadline, Lane::Publishing, &SEND_MIXED, &values).await;
        }
        let sql = if is_single { SEND_SINGLE.as_str() } else { SEND };
        return session.query_until(deadline, Lane::Publishing, sql, &messages).await;
    }
    let index_key =
        |index: usize| column(batch, |it| it.record.as_ref()?.index_keys[index].as_deref());
    let records: [&dyn Value; 8] = [
        &column(batch, |it| Some(it.record.as_ref()?.kind.as_str())),
        &column(batch, |it| Some(it.record.as_ref()?.key.as_str())),
        &column(batch, |it| Some(&it.record.as_ref()?.data[..])),
        &index_key(0),
        &index_key(1),
        &index_key(2),
        &index_key(3),
        &index_key(4),
    ];
    let items = format!(
        "{}.items (kind, key, version, data, key1, key2, key3, key4, key5)",
        session.schema.store_identifier()
    );
    let sql = if is_single {
        format!(
            "{}, recorded as (
                insert into {items}
                select $10[1], $11[1], 1, $12[1], $13[1], $14[1], $15[1], $16[1], $17[1]
                from sent where outcome = 'stored' and positions <> '{{}}'
            )
            select * from sent",
            single::SEND
        )
    } else {
        // `is true` makes the list a hash table instead of a join.
        format!(
            "with sent as ({SEND}), recorded as (
                insert into {items}
                select kind, key, 1, data, key1, key2, key3, key4, key5 from (
                    select unnest($10), unnest($11), unnest($12), unnest($13), unnest($14), unnest($15), unnest($16), unnest($17),
                        generate_subscripts($10, 1)
                ) list (kind, key, data, key1, key2, key3, key4, key5, n)
                where kind is not null and (n in (select unnest(positions) from sent where outcome = 'stored')) is true
            )
            select * from sent"
        )
    };
    session.attempt_with_store(Lane::Publishing, &sql, &[&messages[..], &records].concat()).await
}

/// Also wakes the consumers.
fn verdicts(session: &Session, result: Result<Vec<Row>, Failure>, count: usize) -> Vec<Verdict> {
    let rows = match result {
        Ok(rows) => rows,
        Err(Failure::Lost(cause)) => return vec![Verdict::Unknown(cause.into()); count],
        Err(
            Failure::Rejected(_, reason)
            | Failure::Unreachable(reason)
            | Failure::NotSent(_, reason),
        ) => {
            return vec![Verdict::Rejected(reason.into()); count];
        }
    };
    let mut verdicts = vec![Verdict::Unroutable; count];
    for row in rows {
        let (positions, subject): (Vec<i32>, &str) = (row.get(1), row.get(3));
        let verdict = match row.get(0) {
            "stored" => {
                session
                    .signals
                    .note_published(row.get(2), session.is_lean() && !session.is_pooled());
                Verdict::Accepted
            }
            "too large" => {
                Verdict::TooLarge(format!("the broker accepts at most {subject} bytes").into())
            }
            "full" => Verdict::Rejected(format!("queue '{subject}' is full").into()),
            "no exchange" => Verdict::Rejected(format!("there is no exchange '{subject}'").into()),
            _ => {
                Verdict::Rejected(format!("clients cannot publish to exchange '{subject}'").into())
            }
        };
        for position in positions {
            if let Some(known @ (Verdict::Unroutable | Verdict::Accepted)) =
                verdicts.get_mut(position as usize - 1)
            {
                *known = verdict.clone();
            }
        }
    }
    verdicts
}
