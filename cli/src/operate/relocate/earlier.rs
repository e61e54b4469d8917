//! Compares the messages that earlier attempts have copied with the file and with the broker.

use std::collections::{BTreeMap, HashSet};

use postrider::{Store, Transport, core::QueueInfo};

use super::{
    OnDifference, count_of_messages,
    inspection::{MAX_INSPECTED, fingerprint, inspect},
    ledger::{Ledger, Ledgers, now},
    reader::{Found, Source},
};
use crate::Result;

const MAX_NAMED: usize = 5;

/// What an attempt will do about the earlier ones. Nothing is written until [`apply`](Self::apply).
pub(super) struct Review(BTreeMap<String, Copies>);

/// The earlier copies in one queue.
#[derive(Default)]
struct Copies {
    ledger: Ledger,
    /// `None` if the broker lacks the queue.
    info: Option<QueueInfo>,
    /// The copies of messages that have left the file.
    stale: HashSet<u128>,
    /// The fingerprints of all messages that an attempt may have copied.
    known: HashSet<u64>,
    /// Whether an inspection has met another message.
    has_others: bool,
    /// Whether it has seen all ready messages.
    is_inspected: bool,
    /// Whether the stored ledger must be replaced.
    is_changed: bool,
    is_purged: bool,
    note: Option<String>,
}

impl Review {
    pub(super) async fn of(
        source: &Source,
        store: &dyn Store,
        transport: &dyn Transport,
        on_difference: OnDifference,
    ) -> Result<Self> {
        let ledgers = Ledger::read_all(store).await?.into_iter();
        let mut review = Self(
            ledgers.map(|(name, ledger)| (name, Copies { ledger, ..Copies::default() })).collect(),
        );
        review.find_stale(source)?;
        for (name, copies) in &mut review.0 {
            copies.info = transport.queue_info(name).await?;
        }
        for (name, copies) in &mut review.0 {
            copies.inspect(name, transport, on_difference).await?;
        }
        review.resolve(transport.url(), on_difference)?;
        Ok(review)
    }

    fn find_stale(&mut self, source: &Source) -> Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        let now = now();
        for Copies { ledger, stale, known, .. } in self.0.values_mut() {
            known.extend(ledger.entries.values().map(|it| it.fingerprint));
            // A message that has expired in the file does so on the broker too.
            stale
                .extend(ledger.entries.iter().filter(|(_, it)| it.expires > now).map(|(id, _)| id));
        }
        let mut messages = source.messages();
        while let Some(found) = messages.read()? {
            if let Some(copies) = self.0.get_mut(&*found.queue.name) {
                copies.stale.remove(&found.id);
                copies.known.insert(fingerprint(&found.envelope.message));
            }
        }
        Ok(())
    }

    /// Whether the delayed messages that a broker does not count are still there. The other messages are the only evidence.
    fn trusts_delays(&self, broker: &str) -> bool {
        // Each start of a service fills its auxiliary queues again.
        let is_evidence = |it: &&Copies| !it.ledger.record.queue.starts_with("postrider.");
        let all = || self.0.values().filter(|it| !it.ledger.entries.is_empty()).filter(is_evidence);
        let is_witness =
            |it: &Copies| it.info.as_ref().is_some_and(|info| it.ledger.countable(info) > 0);
        all().all(|it| it.is_complete(broker)) && all().any(is_witness)
    }

    fn resolve(&mut self, broker: &str, on_difference: OnDifference) -> Result<()> {
        let trusts_delays = self.trusts_delays(broker);
        let mut differences = Vec::new();
        for (name, copies) in &mut self.0 {
            let Some(info) = copies.info.clone() else {
                if on_difference == OnDifference::Skip {
                    copies.skip();
                } else {
                    copies.forget(false);
                }
                continue;
            };
            let Some(difference) = copies.difference(&info, broker, trusts_delays) else {
                copies.note_uncounted(&info);
                continue;
            };
            match on_difference {
                OnDifference::Refuse => differences.push(format!("queue '{name}' {difference}")),
                OnDifference::Restart => {
                    let has_delays =
                        info.delayed.map_or(trusts_delays, |_| copies.is_complete(broker));
                    copies.restart(&info, has_delays)?;
                }
                OnDifference::Skip => copies.skip(),
            }
        }
        if differences.is_empty() {
            return Ok(());
        }
        let more = match differences.len().saturating_sub(MAX_NAMED) {
            0 => String::new(),
            more => format!("; and {more} more queues differ"),
        };
        differences.truncate(MAX_NAMED);
        Err(format!(
            "an earlier attempt has copied messages, but {}{more}. If your program has run on the servers, add \
             --skip-copied. Otherwise add --restart, to empty these queues on the broker and copy them again",
            differences.join("; ")
        )
        .into())
    }

    pub(super) fn is_copied(&self, found: &Found<'_>) -> bool {
        self.0.get(&*found.queue.name).is_some_and(|it| it.ledger.entries.contains_key(&found.id))
    }

    pub(super) fn purges(&self, queue: &str) -> bool {
        self.0.get(queue).is_some_and(|it| it.is_purged)
    }

    /// Returns the queues that will be purged, each with the number of its messages.
    pub(super) fn purged(&self) -> impl Iterator<Item = (&str, u64)> {
        let purged = self.0.iter().filter(|(_, it)| it.is_purged);
        purged.filter_map(|(name, it)| Some((name.as_str(), it.info.as_ref()?.ready)))
    }

    /// Purges queues, and stores the ledgers. Adds what the user must know to `output`.
    pub(super) async fn apply(
        self,
        store: &dyn Store,
        transport: &dyn Transport,
        output: &mut String,
    ) -> Result<Ledgers> {
        let mut ledgers = Ledgers::new();
        for (name, Copies { mut ledger, is_changed, is_purged, note, .. }) in self.0 {
            if is_purged {
                let purged = transport.purge(&name).await?;
                if purged > 0 {
                    *output +=
                        &format!("deleted {} from queue '{name}'\n", count_of_messages(purged));
                }
                // The purge has also taken those that have become due since the review.
                let now = now();
                ledger.entries.retain(|_, it| it.due > now);
            }
            transport.url().clone_into(&mut ledger.record.broker);
            if is_changed {
                ledger.rewrite(store).await?;
            }
            output.extend(note.map(|it| format!("queue '{name}' {it}\n")));
            ledgers.insert(name, ledger);
        }
        Ok(ledgers)
    }
}

impl Copies {
    /// Before a purge, it looks at all messages. Otherwise at the first, which is a copy unless all copies are gone.
    async fn inspect(
        &mut self,
        queue: &str,
        transport: &dyn Transport,
        on_difference: OnDifference,
    ) -> Result<()> {
        let record = &self.ledger.record;
        let is_own = record.broker == transport.url() && !record.was_used;
        let Some(info) = self.info.as_ref().filter(|it| is_own && it.consumers == 0) else {
            return Ok(());
        };
        let max = match on_difference {
            OnDifference::Restart => MAX_INSPECTED,
            OnDifference::Refuse if self.ledger.countable(info) > 0 => 1,
            _ => 0,
        };
        let count = u16::try_from(info.ready).map_or(max, |ready| ready.min(max));
        let found = inspect(transport, queue, count).await?;
        self.has_others = found.iter().any(|it| !self.known.contains(it));
        self.is_inspected = found.len() as u64 == info.ready;
        Ok(())
    }

    fn is_complete(&self, broker: &str) -> bool {
        self.ledger.record.broker == broker
            && !self.has_others
            && self.info.as_ref().is_some_and(|it| self.ledger.shortage(it) == 0)
    }

    fn difference(&self, info: &QueueInfo, broker: &str, trusts_delays: bool) -> Option<String> {
        let Self { ledger, stale, .. } = self;
        let shortage = ledger.shortage(info);
        let uncountable = ledger.uncountable(info);
        Some(if ledger.record.broker != broker && !ledger.entries.is_empty() {
            format!("was filled at {}", ledger.record.broker)
        } else if !stale.is_empty() {
            format!(
                "has received {} that the file no longer has",
                count_of_messages(stale.len() as u64)
            )
        } else if self.has_others {
            "has other messages than these".to_owned()
        } else if shortage > 0 {
            format!("lacks {shortage} of them")
        } else if uncountable > 0 && !trusts_delays {
            format!("may lack {uncountable} delayed ones, which this broker does not count")
        } else {
            return None;
        })
    }

    fn note_uncounted(&mut self, info: &QueueInfo) {
        let count = self.ledger.uncountable(info);
        self.note = (count > 0).then(|| {
            format!(
                "has confirmed {count} delayed copies before, which this broker cannot count again"
            )
        });
    }

    /// With `keeps_delayed`, the delayed copies stay in the ledger, because a purge leaves them in the broker.
    fn forget(&mut self, keeps_delayed: bool) {
        let now = now();
        let Self { ledger, stale, .. } = self;
        ledger.entries.retain(|id, it| keeps_delayed && it.due > now && !stale.contains(id));
        ledger.record.surplus = 0;
        ledger.record.was_used = false;
        ledger.record.sent = ledger.entries.len() as u64;
        self.is_changed = true;
    }

    fn restart(&mut self, info: &QueueInfo, has_delays: bool) -> Result<()> {
        let record = &self.ledger.record;
        let is_own = self.is_inspected && !self.has_others;
        if info.consumers > 0 || (info.ready > 0 && !is_own) {
            return Err(format!(
                "queue '{}' has consumers, messages that this move has not copied, or more than {MAX_INSPECTED}, so --restart \
                 does not empty it. If your program has run on the servers, add --skip-copied instead. Otherwise remove \
                 the queue, or use an empty broker",
                record.queue
            )
            .into());
        }
        let now = now();
        let delayed = |ledger: &Ledger| ledger.entries.values().filter(|it| it.due > now).count();
        let before = delayed(&self.ledger);
        self.forget(has_delays);
        let left = before.saturating_sub(delayed(&self.ledger));
        if left > 0 && info.delayed != Some(0) {
            self.note = Some(format!(
                "may also receive {left} delayed copies of the earlier attempt, which cannot be deleted"
            ));
        }
        self.is_purged = true;
        Ok(())
    }

    fn skip(&mut self) {
        self.ledger.entries.values_mut().for_each(|it| it.is_skipped = true);
    }
}
