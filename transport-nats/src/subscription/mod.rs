//! Consumes a stream during one connection.
//!
//! ```text
//! pulls ──> waiting ──(admission: order, counts, expiry)──> buffer ──> application ──(settling)──> server
//! ```

mod admission;
mod held;
mod pulls;
mod repair;
mod settling;
mod task;

use std::sync::Arc;

use postrider_core::{Queue, Result};
use tokio::sync::mpsc::unbounded_channel;

pub(crate) use self::{admission::MIN_TTL, held::stored_id, pulls::EXPIRES as PULL_TIME};
use self::{pulls::Pulls, task::Subscription};
use crate::{
    buffer::Buffer,
    record::{ConsumerRecord, Record},
    session::{Session, no_queue},
    streams::{CLIENTS, EXCHANGE, Outlet},
};

#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) outlet: Outlet,
    pub(crate) queue: Queue,
    /// Whether the messages are only on their way to a queue.
    pub(crate) is_relay: bool,
}

/// Starts to fill a buffer from its queue.
pub(crate) async fn consume(session: &Arc<Session>, buffer: &Arc<Buffer>) -> Result<()> {
    let missing = || no_queue("consume", &buffer.queue);
    let known = session.look_up("consume", &buffer.queue).await?.ok_or_else(missing)?;
    if let Some(own) = session.temporary(&buffer.queue) {
        buffer.attach(session.new_feed(buffer.queue.clone(), own.id.clone(), own.commands.clone()));
        own.attach(buffer.clone());
        return Ok(());
    }
    let outlet = Outlet::new(&known.stream, &known.record.id);
    open(session, Source { outlet, queue: known.queue.clone(), is_relay: false }, buffer).await?;
    if known.queue.auto_delete || known.queue.expires.is_some() {
        let marks = (known.queue.auto_delete, session.link.env.random() as u32);
        // This stops a concurrent expiry. On a full disk it fails, and so does the expiry.
        let _full = session
            .catalog
            .update_queue(&known.record, |it| (it.was_consumed, it.declaration) = marks)
            .await;
    }
    Ok(())
}

pub(crate) async fn open(
    session: &Arc<Session>,
    source: Source,
    buffer: &Arc<Buffer>,
) -> Result<()> {
    let (link, catalog) = (&session.link, &session.catalog);
    let state =
        source.outlet.ensure(link).await?.ok_or_else(|| no_queue("consume", &buffer.queue))?;
    // An unreadable message may have ended the last connection. Only plain clients write one.
    let is_suspect = buffer.is_detached() || source.outlet.id == session.streams[EXCHANGE];
    let pulls = Pulls::open(link.clone(), &source.outlet).await?;
    let key = catalog.key(CLIENTS, "consumer", &link.env.new_id().simple().to_string());
    let record = ConsumerRecord {
        queue_id: source.outlet.id.clone(),
        owner: link.id.clone(),
        stopped: None,
    };
    let registering = async {
        catalog.update(&key, |it| *it = Some(Record::Consumer(record.clone()))).await?;
        catalog.refresh().await
    };
    // A record without its task would keep a single active consumer waiting.
    registering.await.inspect_err(|error| link.loss.set(error.to_string()))?;
    let (commands, receiver) = unbounded_channel();
    let feed = session.new_feed(buffer.queue.clone(), record.queue_id, commands);
    buffer.attach(feed.clone());
    session.spawn(|session| {
        let mut subscription =
            Subscription::new(session, source, (buffer.clone(), feed), pulls, key);
        if is_suspect {
            subscription.start_repair(state);
        }
        subscription.run(receiver)
    });
    Ok(())
}
