//! Reads and changes queues, exchanges and bindings.

use postrider_core::{
    Action, Binding, Difference, Entity, Error, ErrorKind, Exchange, Plan, Queue, QueueInfo,
    QueueKind, Result, Step, Target, Topology, check_name,
};
use postrider_postgres::Value;
use tokio_postgres::Row;

use crate::{
    definition::{self, list},
    session::{Lane, Session, explain},
};

/// What exists of the things that were looked up.
#[derive(Debug)]
pub(crate) struct Found(serde_json::Value);

impl Found {
    pub(crate) fn exchange(&self, name: &str) -> Option<Exchange> {
        self.0["exchanges"].get(name).map(definition::read_exchange)
    }

    pub(crate) fn queue(&self, name: &str) -> Option<Queue> {
        self.0["queues"].get(name).map(definition::read_queue)
    }

    pub(crate) fn queue_id(&self, name: &str) -> i64 {
        self.0["queues"][name]["id"].as_i64().unwrap_or_default()
    }

    pub(crate) fn has_binding(&self, index: usize) -> bool {
        self.0["bindings"][index] == true
    }
}

pub(crate) async fn query(
    session: &Session,
    operation: &'static str,
    sql: &str,
    values: &[&dyn Value],
) -> Result<Vec<Row>> {
    let rows = session.query(Lane::Administration, sql, values).await;
    rows.map_err(|failure| explain(&failure, operation))
}

pub(crate) async fn inspect(
    session: &Session,
    operation: &'static str,
    exchanges: Vec<&str>,
    queues: Vec<&str>,
    bindings: &[Binding],
) -> Result<Found> {
    exchanges.iter().chain(&queues).try_for_each(|name| check_name(operation, name))?;
    let sql = "select postrider_broker.inspect($1, $2, $3, $4::jsonb)::text";
    let bindings = list(bindings, definition::binding);
    let rows =
        query(session, operation, sql, &[&session.id, &exchanges, &queues, &bindings]).await?;
    serde_json::from_str(rows[0].get(0)).map(Found).map_err(|error| {
        Error::new(ErrorKind::Internal, operation, "the topology is unreadable").with_source(error)
    })
}

/// The names of its exchanges and of its queues.
pub(crate) fn names(topology: &Topology) -> (Vec<&str>, Vec<&str>) {
    let exchanges = topology.exchanges.iter().map(|exchange| &*exchange.name).collect();
    (exchanges, topology.queues.iter().map(|queue| &*queue.name).collect())
}

pub(crate) fn check(topology: &Topology) -> Result<()> {
    topology.check()?;
    let Some(stream) = topology.queues.iter().find(|queue| queue.kind == QueueKind::Stream) else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::Unsupported, "declare", "PostgreSQL does not support stream queues")
        .with_context("queue", stream.name.clone())
        .with_context("argument", "kind"))
}

pub(crate) async fn plan(
    session: &Session,
    operation: &'static str,
    topology: &Topology,
) -> Result<Plan> {
    let (mut exchanges, mut queues) = names(topology);
    for binding in &topology.bindings {
        exchanges.push(&binding.exchange);
        match &binding.target {
            Target::Exchange(name) => exchanges.push(name),
            Target::Queue(name) => queues.push(name),
        }
    }
    let found = inspect(session, operation, exchanges, queues, &topology.bindings).await?;
    let compared =
        |difference: Option<Difference>| difference.map_or(Action::Keep, Action::Conflict);
    let mut steps = Vec::new();
    for wanted in &topology.exchanges {
        let compare = |found| compared(Difference::of_exchanges(wanted, &found));
        let action = found.exchange(&wanted.name).map_or(Action::Create, compare);
        steps.push(Step { entity: Entity::Exchange(wanted.clone()), action });
    }
    for wanted in &topology.queues {
        // As it would be stored, in whole milliseconds.
        let rounded = definition::read_queue(&definition::queue(wanted));
        let compare = |found| compared(Difference::of_queues(&rounded, &found));
        let action = found.queue(&wanted.name).map_or(Action::Create, compare);
        steps.push(Step { entity: Entity::Queue(Box::new(wanted.clone())), action });
    }
    let (exchanges, queues) = names(topology);
    let has_exchange = |name: &str| found.exchange(name).is_some() || exchanges.contains(&name);
    for (index, wanted) in topology.bindings.iter().enumerate() {
        let has_target = match &wanted.target {
            Target::Exchange(name) => has_exchange(name),
            Target::Queue(name) => found.queue(name).is_some() || queues.contains(&&**name),
        };
        if !has_target || !has_exchange(&wanted.exchange) {
            let why = "the queue or exchange of the binding does not exist; declare it too";
            return Err(Error::new(ErrorKind::NotFound, "declare", why)
                .with_context("binding", wanted.to_string()));
        }
        let action = if found.has_binding(index) { Action::Keep } else { Action::Create };
        steps.push(Step { entity: Entity::Binding(wanted.clone()), action });
    }
    Ok(Plan { steps })
}

/// Returns the IDs of the queues.
pub(crate) async fn declare(session: &Session, topology: &Topology) -> Result<Vec<i64>> {
    let sql = "select postrider_broker.declare($1, $2::jsonb, $3::jsonb, $4::jsonb)";
    let values: [&dyn Value; 4] = [
        &session.id,
        &list(&topology.exchanges, definition::exchange),
        &list(&topology.queues, definition::queue),
        &list(&topology.bindings, definition::binding),
    ];
    let error = match query(session, "declare", sql, &values).await {
        Ok(rows) => return Ok(rows[0].get(0)),
        Err(error) => error,
    };
    // The plan names the argument or the binding.
    if matches!(error.kind(), ErrorKind::Mismatch | ErrorKind::NotFound | ErrorKind::Invalid)
        && let Some((entity, difference)) =
            plan(session, "declare", topology).await?.differences().next()
    {
        return Err(difference.clone().into_error(entity));
    }
    Err(error)
}

pub(crate) async fn remove(session: &Session, topology: &Topology) -> Result<()> {
    topology.exchanges.iter().try_for_each(Exchange::check)?;
    let (exchanges, queues) = names(topology);
    queues.iter().try_for_each(|name| check_name("remove", name))?;
    let sql = "select postrider_broker.remove($1, $2, $3, $4::jsonb)";
    let bindings = list(&topology.bindings, definition::binding);
    let rows =
        query(session, "remove", sql, &[&session.id, &exchanges, &queues, &bindings]).await?;
    for queue in rows[0].get::<_, Vec<i64>>(0) {
        session.signals.raise(-queue);
    }
    Ok(())
}

pub(crate) async fn queue_info(session: &Session, queue: &str) -> Result<Option<QueueInfo>> {
    let sql = "select * from postrider_broker.queue_info($1, $2)";
    let rows = query(session, "queue_info", sql, &[&session.id, &queue]).await?;
    Ok(rows.first().map(|row| {
        let count = |column: &str| row.get::<_, i64>(column).unsigned_abs();
        let consumers = count("consumers").try_into().unwrap_or(u32::MAX);
        let mut info = QueueInfo::new(count("ready"), consumers);
        (info.unsettled, info.delayed) = (Some(count("unsettled")), Some(count("delayed")));
        info
    }))
}

/// In batches, so that no length of the queue exceeds the time limit of a statement.
pub(crate) async fn purge(session: &Session, queue: &str) -> Result<u64> {
    let sql = "select * from postrider_broker.purge($1, $2, $3)";
    let (mut newest, mut total) = (None::<i64>, 0);
    loop {
        let rows = query(session, "purge", sql, &[&session.id, &queue, &newest]).await;
        let rows = rows.map_err(|error| error.with_context("queue", queue))?;
        newest = rows[0].get("newest");
        match rows[0].get::<_, i64>("purged") {
            0 => return Ok(total),
            purged => total += purged.unsigned_abs(),
        }
    }
}
