//! Passes the deliveries of a session to the next one, if the server has announced its end.
//!
//! A stopped subscription of the new session keeps them, and carries out their settlements.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use postrider_core::{Result, Settlement, sync::lock};
use serde_json::{Value, json};

use super::{Source, acks::Acked, held::Held, prepare, settling::nak, task::Subscription};
use crate::{
    buffer::{Buffer, Command, Feed},
    link::{Link, count},
    session::{Legacy, Session},
    streams::{ACK_WAIT, Outlet},
};

const CONCURRENT_LOOKUPS: usize = 16;

const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
struct Deliveries {
    source: Source,
    feed: Arc<Feed>,
    /// With the application.
    running: Vec<Held>,
    unread: Vec<Held>,
    acked: Vec<Acked>,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        if self.feed.loss.is_set() && self.feed.loss.notice().is_some() {
            let legacy = Box::new(self.take_deliveries());
            lock(&self.session.legacies).push(legacy);
        }
        if !self.held.is_empty() {
            let replies = self.held.values().map(|it| it.reply.clone()).collect();
            lock(&self.session.unsettled).push((self.source.outlet.clone(), replies));
        }
    }
}

impl Subscription {
    fn take_deliveries(&mut self) -> Deliveries {
        self.commands.close();
        while let Ok(command) = self.commands.try_recv() {
            if let Command::Settle(tag, settlement) = command {
                self.feed.bequeath(tag, settlement);
            }
        }
        let unread =
            self.buffer.take_unread().iter().filter_map(|it| self.held.remove(it)).collect();
        // The work of a relay ends with its session.
        let running = self
            .held
            .extract_if(.., |_, it| it.is_out && !self.source.is_relay)
            .map(|it| it.1)
            .collect();
        let acked = std::mem::take(&mut self.recent_acks.all);
        Deliveries { source: self.source.clone(), feed: self.feed.clone(), running, unread, acked }
    }
}

/// Sends a command for a message, unless it is gone, or a stream from a backup has another one under its number.
async fn claim(
    link: &Link,
    outlet: &Outlet,
    (sequence, time): Acked,
    command: Bytes,
    state: &Value,
) -> Result<Option<u64>> {
    if link.get(&outlet.stream, json!({ "seq": sequence })).await?.is_none_or(|it| it.time != time)
    {
        return Ok(None);
    }
    // The server answers no command for a delivery that it has forgotten.
    let _unanswered = link
        .request(
            outlet.reply(sequence, count(&state["delivered"]["consumer_seq"])),
            command,
            CONFIRM_TIMEOUT,
        )
        .await;
    Ok(Some(sequence))
}

impl Deliveries {
    async fn resume(self, session: Arc<Session>, may_return: bool) -> Result<()> {
        let Self { mut source, feed, running: mut held, unread, acked } = self;
        let (link, outlet) = (&*session.link, &source.outlet);
        let Some(state) = outlet.ensure(link).await? else { return Ok(()) };
        for unread in unread.into_iter().filter(|_| may_return) {
            feed.bequeath(unread.sequence, Settlement::Release);
            held.push(unread);
        }
        // Unlike a sign of progress, this also takes back a message that is already due for another delivery.
        let keep = held.iter().map(|it| ((it.sequence, it.time), nak(ACK_WAIT)));
        let open = acked.into_iter().filter(|it| it.0 > count(&state["ack_floor"]["stream_seq"]));
        let claims: Vec<_> = keep
            .chain(open.map(|it| (it, "+ACK".into())))
            .map(|(it, command)| claim(link, outlet, it, command, &state))
            .collect();
        let claimed: Vec<_> =
            stream::iter(claims).buffered(CONCURRENT_LOOKUPS).try_collect().await?;
        if held.is_empty() {
            return Ok(());
        }
        let buffer = Buffer::new(&feed.queue, 1, None);
        buffer.stop(None);
        source.queue.single_active_consumer = false;
        let mut heir = prepare(&session, source, &buffer).await?;
        heir.feed.unsettled.store(held.len(), Relaxed);
        heir.held.extend(held.into_iter().zip(claimed).filter_map(|(it, tag)| Some((tag?, it))));
        feed.set_heir(heir.feed.clone());
        session.spawn(|_| heir.run());
        Ok(())
    }
}

impl Legacy for Deliveries {
    fn pass_to(
        self: Box<Self>,
        heir: Arc<Session>,
        may_return: bool,
    ) -> BoxFuture<'static, Result<()>> {
        Box::pin(self.resume(heir, may_return))
    }
}
