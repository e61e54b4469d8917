//! Publishes the messages of the file in order, and checks that the broker has kept them.

use std::{collections::HashMap, time::Duration};

use indicatif::ProgressBar;
use postrider::{
    Store, Transport,
    core::{Envelope, Publisher, PublisherOptions},
    operations::explain,
};
use tokio::time::sleep;

use super::{
    count_of_messages, fitting,
    ledger::{BATCH, Entry, Ledger, Ledgers, held},
    reader::Source,
};
use crate::Result;

const BATCH_BYTES: usize = 8 << 20;

/// The count of a broker can lag behind its confirms.
const COUNTS: u32 = 10;
const COUNT_PAUSE: Duration = Duration::from_millis(200);

/// Messages for one queue.
#[derive(Default)]
struct Batch<'a> {
    queue: &'a str,
    entries: Vec<(u128, Entry)>,
    envelopes: Vec<Envelope>,
    bytes: usize,
}

/// Copies the messages that the ledgers lack. Returns the lines to print.
pub(super) async fn copy(
    source: &Source,
    ledgers: &mut Ledgers,
    store: &dyn Store,
    transport: &dyn Transport,
    bar: &ProgressBar,
) -> Result<String> {
    let mut notes = String::new();
    let mut total = 0;
    for queue in &source.topology.queues {
        total += source.file.count(&queue.name)?;
        let ledger = ledgers.entry(queue.name.to_string());
        let ledger = ledger.or_insert_with(|| Ledger::new(&queue.name, transport.url()));
        let Some(info) = transport.queue_info(&queue.name).await? else { continue };
        ledger.is_consumed = info.consumers > 0;
        ledger.record.surplus = held(&info).saturating_sub(ledger.entries.len() as u64);
        if ledger.record.sent == 0 && held(&info) > 0 {
            ledger.record.was_used = true;
            notes +=
                &format!("queue '{}' had {} before\n", queue.name, count_of_messages(held(&info)));
        }
    }
    bar.set_length(total);
    let publisher = transport.publisher(PublisherOptions::default()).await?;
    let mut counts = HashMap::<_, (u64, u64)>::new();
    let mut batch = Batch::default();
    let mut messages = source.messages();
    while let Some(found) = messages.read()? {
        let queue = &*found.queue.name;
        let (count, skipped) = counts.entry(queue).or_default();
        *count += 1;
        bar.inc(1);
        if let Some(copy) = ledgers.get(queue).and_then(|it| it.entries.get(&found.id)) {
            *skipped += u64::from(copy.is_skipped);
            continue;
        }
        if batch.queue != queue || batch.entries.len() == BATCH || batch.bytes >= BATCH_BYTES {
            batch.publish(&*publisher, ledgers, store).await?;
            batch = Batch { queue, ..Batch::default() };
        }
        batch.bytes += found.envelope.message.body.len();
        batch.entries.push((found.id, Entry::of(&found)));
        batch.envelopes.push(fitting::copy_of(&found, transport.capabilities()));
    }
    batch.publish(&*publisher, ledgers, store).await?;
    bar.finish_and_clear();
    let lines = source.topology.queues.iter().filter_map(|queue| {
        let (count, skipped) = *counts.get(&*queue.name)?;
        let (name, all) = (&queue.name, count_of_messages(count));
        Some(match skipped {
            0 => format!("queue '{name}' has its {all}\n"),
            _ => format!("queue '{name}': skipped {skipped} of its {all}, and has the rest\n"),
        })
    });
    Ok(lines.chain([notes]).collect())
}

impl Batch<'_> {
    async fn publish(
        self,
        publisher: &dyn Publisher,
        ledgers: &mut Ledgers,
        store: &dyn Store,
    ) -> Result<()> {
        let Some(ledger) = ledgers.get_mut(self.queue) else { return Ok(()) };
        let in_queue = |error| format!("queue '{}': {}", self.queue, explain(&error));
        ledger.announce(store, self.entries.len()).await?;
        let confirms = publisher.send_batch(self.envelopes).await.map_err(in_queue)?;
        let mut confirmed = Vec::new();
        let mut result = Ok(());
        for (entry, confirm) in self.entries.into_iter().zip(confirms) {
            // Those behind a refused message are published again, so that their order is restored.
            result = result.and(confirm.await.into_result());
            confirmed.extend(result.is_ok().then_some(entry));
        }
        ledger.add(store, &confirmed).await?;
        Ok(result.map_err(in_queue)?)
    }
}

/// A policy or a limit that no client can read may have dropped messages after their confirms.
pub(super) async fn verify(ledgers: &Ledgers, transport: &dyn Transport) -> Result<()> {
    for (queue, ledger) in ledgers.iter().filter(|(_, it)| !it.entries.is_empty()) {
        for attempt in 1.. {
            let missing = match transport.queue_info(queue).await? {
                Some(info) if ledger.is_consumed || info.consumers > 0 => 0,
                Some(info) => ledger.shortage(&info),
                None => ledger.entries.len() as u64,
            };
            if missing == 0 {
                break;
            } else if attempt == COUNTS {
                return Err(format!(
                    "queue '{queue}' lacks {} that the broker has confirmed. Look for a length limit, a time to live or a \
                     purge there. Correct the cause, and repeat this command with --restart",
                    count_of_messages(missing)
                )
                .into());
            }
            sleep(COUNT_PAUSE).await;
        }
    }
    Ok(())
}
