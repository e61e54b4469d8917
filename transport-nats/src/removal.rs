//! Deletes queues, exchanges and bindings, and what an ended connection has left.

use futures_util::future::try_join_all;
use postrider_core::{Error, ErrorKind, Result, Target, Topology, sync::lock};
use serde_json::{Value, json};

use crate::{
    catalog::Key,
    lease::Standing,
    link::code,
    record::{QueueRecord, Record, Source},
    session::{Session, deleted},
    streams::{self, CLIENTS, DELAYED},
};

/// Returns the place of the bindings that lead to `target`.
pub(crate) fn target_key(
    session: &Session,
    operation: &'static str,
    target: &Target,
) -> Result<Option<Key>> {
    Ok(match target {
        Target::Exchange(name) => Some(session.catalog.exchange_key(name)),
        Target::Queue(name) => {
            session.known(operation, name)?.map(|it| session.catalog.queue_key(&it.record))
        }
    })
}

pub(crate) async fn remove(session: &Session, topology: &Topology) -> Result<()> {
    let (catalog, mut unbound) = (&session.catalog, Vec::new());
    catalog.refresh().await?;
    let queues = topology
        .queues
        .iter()
        .map(|it| session.known("remove", &it.name))
        .collect::<Result<Vec<_>>>()?;
    for known in queues.iter().flatten().filter(|it| !it.queue.exclusive) {
        if streams::find(&session.link, &known.stream)
            .await?
            .is_some_and(|it| !it.is_managed(&session.link))
        {
            let why = format!(
                "the stream {} belongs to an operator; delete it with the tool that manages it, and then remove the queue",
                known.stream
            );
            return Err(Error::new(ErrorKind::Unauthorized, "remove", why));
        }
    }
    for binding in &topology.bindings {
        let Some(key) = target_key(session, "remove", &binding.target)? else { continue };
        let unbinding = catalog.update(&key, |record| {
            if let Some(sources) = record.as_mut().and_then(Record::sources_mut) {
                unbound.extend(sources.extract_if(.., |it| it.is(binding)));
            }
        });
        unbinding.await?;
    }
    for known in queues.into_iter().flatten() {
        match delete_queue(session, &known.record, |_| true).await {
            // A full disk has no room for the mark.
            Err(error) if error.kind() == ErrorKind::Rejected && !known.queue.exclusive => {
                session
                    .link
                    .api(format!("STREAM.PURGE.{}", known.stream), Value::Null)
                    .await?
                    .value()?;
                delete_queue(session, &known.record, |_| true).await?;
            }
            deleted => deleted?,
        }
    }
    for exchange in &topology.exchanges {
        unbound.extend(delete_exchange(session, &exchange.name, None).await?);
    }
    delete_unbound(session, unbound).await
}

/// Returns the bindings that led to it. It stays if it differs from `expected`.
async fn delete_exchange(
    session: &Session,
    name: &str,
    expected: Option<Record>,
) -> Result<Vec<Source>> {
    let (key, mut sources) = (session.catalog.exchange_key(name), Vec::new());
    let deleting = session.catalog.update(&key, |record| {
        if let Some(Record::Exchange(exchange)) =
            record.take_if(|it| expected.as_ref().is_none_or(|expected| it == expected))
        {
            sources = exchange.sources;
        }
    });
    deleting.await?;
    Ok(sources)
}

/// Deletes the auto-delete exchanges for which these were the last bindings.
async fn delete_unbound(session: &Session, mut removed: Vec<Source>) -> Result<()> {
    session.catalog.refresh().await?;
    while let Some(source) = removed.pop() {
        let unused = {
            let view = session.catalog.view();
            view.exchange_of(&source)
                .filter(|it| it.auto_delete && view.bindings(it).is_empty())
                .cloned()
                .map(Record::Exchange)
        };
        if unused.is_some() {
            match delete_exchange(session, &source.exchange, unused).await {
                // An unused exchange does less harm than a worker that cannot empty a full disk.
                Err(error) if error.kind() == ErrorKind::Rejected => {}
                sources => removed.extend(sources?),
            }
            session.catalog.refresh().await?;
        }
    }
    Ok(())
}

/// Deletes a queue if its latest record meets `condition`, or completes a deletion that was interrupted.
pub(crate) async fn delete_queue(
    session: &Session,
    queue: &QueueRecord,
    condition: impl Fn(&QueueRecord) -> bool + Sync,
) -> Result<()> {
    let (_changing, name) = (session.changing.lock().await, &queue.arguments.name);
    if queue.owner.is_some() {
        let own = lock(&session.temporary).extract_if(|_, it| it.id == queue.id).next();
        if let Some((_, own)) = own {
            own.ended.cancel();
            own.consumers().iter().for_each(|it| it.stop(Some(deleted(name))));
        }
    } else if !delete_stream(session, queue, condition).await? {
        return Ok(());
    }
    let (key, mut sources) = (session.catalog.queue_key(queue), Vec::new());
    let deleting = session.catalog.update(&key, |record| {
        if let Some(Record::Queue(old)) =
            record.take_if(|it| matches!(it, Record::Queue(it) if it.id == queue.id))
        {
            sources = old.sources;
        }
    });
    deleting.await?;
    delete_unbound(session, sources).await
}

/// Marks the record first, because NATS cannot delete a stream on a condition. Returns whether this session was chosen.
async fn delete_stream(
    session: &Session,
    queue: &QueueRecord,
    condition: impl Fn(&QueueRecord) -> bool + Sync,
) -> Result<bool> {
    let (link, name) = (&session.link, &queue.arguments.name);
    if let Some(other) = queue.remover.as_ref().filter(|it| **it != link.id)
        && session.lease.examine(link, other).await? != Standing::Ended
    {
        return Ok(false);
    }
    let marking = session.catalog.update_queue(queue, |found| {
        if found.remover == queue.remover && condition(found) {
            found.remover = Some(link.id.clone());
        }
    });
    if marking.await?.is_none_or(|it| it.remover.as_ref() != Some(&link.id)) {
        return Ok(false);
    }
    let stream = link.names.queue_stream(name);
    match streams::find(link, &stream).await? {
        // The record is from a backup, and the name has a newer queue.
        Some(found) if found.id() != queue.id => return Ok(true),
        Some(_) => drop(
            link.api(format!("STREAM.DELETE.{stream}"), Value::Null)
                .await?
                .unless(code::NO_STREAM)?,
        ),
        None => {}
    }
    let delayed = json!({ "filter": link.names.delayed("queue", name) + ".>" });
    link.api(format!("STREAM.PURGE.{}", link.names.stream(DELAYED)), delayed)
        .await?
        .unless(code::NO_STREAM)?;
    Ok(true)
}

/// Deletes the consumers and exclusive queues of a connection that has ended.
pub(crate) async fn clear_owner(session: &Session, owner: &str) -> Result<()> {
    let (catalog, mut keys, mut sources) = (&session.catalog, Vec::new(), Vec::new());
    catalog.refresh().await?;
    for (subject, (_, record)) in
        catalog.view().records.iter().filter(|it| it.1.1.owner() == Some(owner))
    {
        keys.push(Key(CLIENTS, subject.clone()));
        if let Record::Queue(queue) = record {
            sources.extend(queue.sources.clone());
        }
    }
    let deleting = keys.iter().map(|key| {
        catalog.update(key, |record| drop(record.take_if(|it| it.owner() == Some(owner))))
    });
    try_join_all(deleting).await?;
    delete_unbound(session, sources).await
}
