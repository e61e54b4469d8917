//! Commits the settlements and messages that have arrived, and reads the deliveries.

use std::sync::Arc;

use postrider_core::{Error, ErrorKind, QueueKind, Result, Verdict, window::allows_growth};

use super::{DISK_FULL, Engine, file::Access};
use crate::{
    broker::{self, Failure, Outcome, Tx, consumers, sessions},
    subscription::{Place, Request, Subscription},
};

/// The limits of one commit, so that other connections do not wait long.
const MAX_MESSAGES: usize = 1_000;
const MAX_BYTES: usize = 4 << 20;

/// What a message needs beside its body, and the free bytes that messages leave on a full disk.
const OVERHEAD: u64 = 1_024;
const SLACK: u64 = 256 << 10;

impl Engine {
    /// Returns whether there was anything to write.
    pub(super) fn write(&mut self, subscriptions: &[Arc<Subscription>]) -> Outcome<bool> {
        let (now, timestamp) =
            (self.options.env.now(), self.options.env.timestamp().timestamp_micros());
        let requests: Vec<_> =
            subscriptions.iter().filter_map(|it| Some((it, it.request(now)?))).collect();
        let (count, is_due) = (self.admit(), self.due.is_some_and(|due| due <= timestamp));
        if requests.is_empty() && count == 0 && !is_due && self.ended.is_empty() {
            return Ok(false);
        }
        let (publishes, ended, session) =
            (&self.work.publishes.make_contiguous()[..count], &self.ended, self.presence.session);
        let access =
            if publishes.iter().any(|it| it.needs_disk) { Access::Durable } else { Access::Write };
        let committed = self.file.transaction(access, |db| {
            let mut tx = super::begin(db, session)?;
            ended.iter().try_for_each(|(session, end)| tx.end_session(*session, *end))?;
            let joined = requests
                .iter()
                .map(|(it, request)| apply(&mut tx, it, request))
                .collect::<Outcome<Vec<_>>>()?;
            tx.tend()?;
            let verdicts = publishes.iter().map(|it| match &it.record {
                Some(record) => record.publish(&mut tx, &it.envelope),
                None => tx.publish(&it.envelope),
            });
            let verdicts = verdicts.collect::<Outcome<Vec<_>>>()?;
            tx.finish().map(|()| (joined, verdicts))
        });
        let (joined, verdicts) = committed.inspect_err(|failure| self.refuse(count, failure))?;
        for ((subscription, request), joined) in requests.iter().zip(joined) {
            subscription.set_stored(request, joined, self.options.env.now());
        }
        for (publish, verdict) in self.work.publishes.drain(..count).zip(verdicts) {
            publish.resolve(verdict);
        }
        for (session, end) in self.ended.drain(..) {
            if end == sessions::End::Dead {
                self.folder.forget(session);
            }
            tracing::info!(
                ?end,
                "session of another process ended; its messages return to their queues"
            );
        }
        Ok(true)
    }

    /// Returns the number of messages for the next commit. On a full disk, it rejects those that do not fit into the file.
    fn admit(&mut self) -> usize {
        if self.work.publishes.is_empty() {
            return 0;
        }
        let mut room = if self.reserve.is_spent() {
            self.file.free_bytes().saturating_sub(SLACK)
        } else {
            u64::MAX
        };
        let (mut count, mut bytes) = (0, 0);
        while let Some(publish) =
            self.work.publishes.get(count).filter(|_| count < MAX_MESSAGES && bytes < MAX_BYTES)
        {
            let record = publish.record.as_ref().map_or(0, |record| record.item.data.len());
            let size = publish.envelope.message.body.len() + record;
            if let Some(left) = room.checked_sub(size as u64 + OVERHEAD) {
                (room, count, bytes) = (left, count + 1, bytes + size);
            } else if let Some(publish) = self.work.publishes.remove(count) {
                publish.resolve(Verdict::Rejected(DISK_FULL.into()));
            }
        }
        count
    }

    /// Gives the messages of a failed commit their verdict, unless another attempt may succeed.
    fn refuse(&mut self, count: usize, failure: &Failure) {
        let Failure::Sql(error) = failure else { return };
        if postrider_sqlite::connection::is_locked(error) {
            return;
        }
        let explained = postrider_sqlite::explain("commit", error);
        let verdict = match explained.kind() {
            _ if postrider_sqlite::is_disk_full(error) => {
                self.mailbox.set_status(|it| it.is_full = true);
                Verdict::Rejected(DISK_FULL.into())
            }
            ErrorKind::Unknown => Verdict::Unknown(explained.message().to_owned().into()),
            _ => Verdict::Rejected(explained.message().to_owned().into()),
        };
        self.work.publishes.drain(..count).for_each(|it| it.resolve(verdict.clone()));
    }

    /// Reads the new messages of the subscriptions, and the next timer.
    pub(super) fn read(&mut self, subscriptions: &[Arc<Subscription>]) -> Outcome {
        let (session, env) = (self.presence.session, &self.options.env);
        let mut has_delivered = false;
        self.due = self.file.transaction(Access::Read, |db| {
            super::begin(db, session)?;
            let tags = consumers::last_tags(db, session)?;
            for subscription in subscriptions {
                let Some((place, fetched)) = subscription.progress() else { continue };
                match tags.binary_search_by_key(&place.id, |(id, _)| *id).map(|index| tags[index].1)
                {
                    Ok(last) if last == fetched => {}
                    Ok(last) => {
                        let messages = consumers::assigned(
                            db,
                            (place.queue, &subscription.queue),
                            place.id,
                            fetched,
                        )?;
                        subscription.deliver(messages, last, env.now());
                        has_delivered = true;
                    }
                    Err(_) => subscription.set_deleted(),
                }
            }
            broker::next_due(db)
        })?;
        if has_delivered {
            self.sleep.active_at = env.now();
        }
        Ok(())
    }
}

/// Returns the new row of the subscription, if it has asked for one.
fn apply(
    tx: &mut Tx<'_>,
    subscription: &Subscription,
    request: &Request,
) -> Outcome<Option<Result<Place>>> {
    if let Some(Place { id, queue, .. }) = request.place {
        tx.update(queue, |queue| {
            request.surplus.iter().try_for_each(|tags| queue.put_back(id, *tags))?;
            if !request.is_revoked {
                queue.settle(id, &request.settled, request.unread_from)?;
                return request.grown.map_or(Ok(()), |messages| queue.top_up(id, messages));
            }
            queue.stop_assigning(id);
            queue.settle(id, &request.settled, None)?;
            queue.remove_consumer(id, false)
        })?;
    }
    if !request.joins {
        return Ok(None);
    }
    match join(tx, subscription) {
        Err(Failure::Refused(error)) => Ok(Some(Err(error))),
        joined => Ok(Some(Ok(joined?))),
    }
}

fn join(tx: &mut Tx<'_>, Subscription { queue, options, .. }: &Subscription) -> Outcome<Place> {
    let (queue, session) = (tx.existing("consume", queue)?, tx.session);
    let place = tx.update(queue, |open| {
        let timeout = options
            .timeout
            .filter(|_| open.spec.kind == QueueKind::Quorum && !open.spec.auto_delete);
        let may_grow = allows_growth(&open.spec) && open.spec.message_ttl.is_none();
        Ok(Place { id: open.add_consumer(session, options)?, queue, timeout, may_grow })
    })?;
    Ok(place
        .ok_or_else(|| Error::new(ErrorKind::NotFound, "consume", "the queue was just deleted"))?)
}
