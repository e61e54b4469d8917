//! Counts the messages in queues, and decides when they are a backlog.

use std::{collections::VecDeque, pin::pin, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use postrider_core::{ErrorKind, QueueInfo, Transport};
use tokio::time::{Instant, sleep, timeout};

use super::{INTERVAL, Output, Reading, Sample, Sampler, TIMEOUT, prefetch::PrefetchWatch};
use crate::{
    consumer::Gauge,
    service::{
        problems::counted,
        snapshot::{Problem, ProblemKind, Severity},
    },
};

/// The number of readings in a row that must find messages, so that a burst is no problem.
const READINGS: usize = 3;

/// A queue whose messages are handled within this time has no backlog.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// The pauses after lookups that the broker logs as errors.
const PAUSE_IF_MISSING: Duration = Duration::from_secs(30);
const PAUSE_IF_REFUSED: Duration = Duration::from_secs(10 * 60);

/// A consumer of dead letters that stays for longer is no search.
const MAX_READING_TIME: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
pub(in crate::service) struct DeadLetterCount {
    pub(in crate::service) count: u64,
    /// When a reading last found fewer dead letters than expected.
    pub(in crate::service) removed_at: Option<DateTime<Utc>>,
    /// By the time of the count, if its loop has no other queue.
    written: Option<Written>,
}

impl DeadLetterCount {
    /// Returns how many dead letters the loop has written since the count.
    pub(in crate::service) fn added_by(self, gauge: &Gauge) -> u64 {
        self.written.map_or(0, |earlier| Written::by(gauge).since(earlier))
    }
}

/// The dead letters that a loop has written since its start.
#[derive(Debug, Clone, Copy, Default)]
struct Written {
    count: u64,
    last_began_at: Option<DateTime<Utc>>,
}

impl Written {
    fn by(Gauge { counters, .. }: &Gauge) -> Self {
        let last_began_at = counters.last_dead_letter.get().map(|(at, _)| at);
        Self { count: counters.stats().dead_lettered, last_began_at }
    }

    fn since(self, earlier: Self) -> u64 {
        // The broker counts a dead letter before the loop does, so the earlier reading may include one that had begun.
        let has_new = self.last_began_at != earlier.last_began_at;
        if has_new { self.count.saturating_sub(earlier.count) } else { 0 }
    }
}

impl Sampler {
    /// Counts the messages that wait in a queue of the loop `gauge`.
    pub(in crate::service) fn waiting(
        &mut self,
        part: &str,
        queue: &str,
        gauge: &Gauge,
    ) -> Sample<u64> {
        let transport = Arc::clone(&self.transport);
        let (part, queue, gauge) = (part.to_owned(), queue.to_owned(), gauge.clone());
        self.add(|output| async move {
            let (mut history, mut prefetch) = (History::default(), PrefetchWatch::default());
            loop {
                let info = look_up(&*transport, &queue, &output).await;
                let counters = &gauge.counters;
                let load = Load {
                    at: transport.env().now(),
                    waiting: info.ready,
                    received: counters.received(),
                    is_busy: counters.unsettled(&counters.stats()) > 0,
                    // Without a known capacity, only one of the consumers may be active.
                    consumers: gauge.capacity.map(|_| info.consumers),
                };
                let problem = history.add(load).map(|drain| {
                    let waiting = counted(info.ready, "message waits", "messages wait");
                    let message = format!("{waiting} in queue '{queue}'; {}", drain.describe());
                    Problem::new(Severity::Degraded, ProblemKind::Backlog, message)
                        .of_part(&part)
                        .about(&queue)
                });
                let held = prefetch.look(&*transport, &queue, &gauge).map(|it| it.of_part(&part));
                output.send_replace(Reading::new(info.ready, problem.into_iter().chain(held)));
                sleep(INTERVAL).await;
            }
        })
    }

    /// Counts the dead letters of `queue`.
    ///
    /// `writer` is its loop, if that has no other queue. It reveals a dead letter that came and went between two readings.
    pub(in crate::service) fn dead_letters(
        &mut self,
        part: &str,
        queue: &str,
        dead_letter_queue: &str,
        writer: Option<Gauge>,
    ) -> Sample<DeadLetterCount> {
        let transport = Arc::clone(&self.transport);
        let [part, queue, dead_letter_queue] = [part, queue, dead_letter_queue].map(str::to_owned);
        self.add(|output| async move {
            let (mut count, mut hidden_for) = (0, Duration::ZERO);
            let has_writer = writer.is_some();
            let written = move || writer.as_ref().map(Written::by).unwrap_or_default();
            let (mut last_count, mut last_written, mut removed_at) = (0_u64, written(), None);
            loop {
                let expected = last_count + written().since(last_written);
                let info = look_up(&*transport, &dead_letter_queue, &output).await;
                // A tool holds dead letters while it reads them, and RabbitMQ does not count those.
                let is_hidden = info.unsettled.is_none() && info.consumers > 0;
                hidden_for = if is_hidden { hidden_for + INTERVAL } else { Duration::ZERO };
                let at_least = if is_hidden && hidden_for < MAX_READING_TIME { count } else { 0 };
                count = at_least.max(info.ready + info.unsettled.unwrap_or(0));
                if !is_hidden {
                    if count < expected {
                        removed_at = Some(transport.env().timestamp());
                    }
                    (last_count, last_written) = (count, written());
                }
                let problem = (count > 0).then(|| {
                    let letters = counted(count, "dead letter", "dead letters");
                    let message = format!("queue '{queue}' has {letters}");
                    Problem::new(Severity::Notice, ProblemKind::DeadLetters, message)
                        .of_part(&part)
                        .about(&queue)
                });
                let letters = DeadLetterCount {
                    count,
                    removed_at,
                    written: has_writer.then_some(last_written),
                };
                output.send_replace(Reading::new(letters, problem));
                sleep(INTERVAL).await;
            }
        })
    }
}

/// Retries until the broker answers. Meanwhile, the count is unknown.
async fn look_up<T>(transport: &dyn Transport, queue: &str, output: &Output<T>) -> QueueInfo {
    loop {
        let mut lookup = pin!(transport.queue_info(queue));
        let found = if let Ok(found) = timeout(TIMEOUT, &mut lookup).await {
            found
        } else {
            output.send_replace(Reading::UNKNOWN);
            // A new lookup would only queue up behind this one, at a node that is down.
            lookup.await
        };
        let pause = match found.map_err(|error| error.kind()) {
            Ok(Some(info)) => return info,
            Ok(None) => PAUSE_IF_MISSING,
            Err(ErrorKind::Unauthorized | ErrorKind::Unsupported) => PAUSE_IF_REFUSED,
            Err(_) => INTERVAL,
        };
        output.send_replace(Reading::UNKNOWN);
        sleep(pause).await;
    }
}

#[derive(Debug, Clone, Copy)]
struct Load {
    at: Instant,
    waiting: u64,
    /// The deliveries to this instance since its start.
    received: u64,
    is_busy: bool,
    /// The number of consumers, if they share the work.
    consumers: Option<u32>,
}

/// When the messages that wait now will have been handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Drain {
    Within(Duration),
    Never,
}

impl Drain {
    fn describe(self) -> String {
        let Self::Within(time) = self else { return "none was taken lately".to_owned() };
        let time = match time.as_secs() {
            seconds @ ..120 => format!("{seconds} seconds"),
            seconds @ ..7_200 => format!("{} minutes", seconds / 60),
            seconds => format!("{} hours", seconds / 3_600),
        };
        format!("handling them takes about {time}")
    }
}

/// The latest readings that have all found messages.
#[derive(Debug, Default)]
struct History(VecDeque<Load>);

impl History {
    /// Returns `None` unless the queue has a backlog.
    fn add(&mut self, now: Load) -> Option<Drain> {
        if now.waiting == 0 {
            self.0.clear();
            return None;
        }
        self.0.push_back(now);
        if self.0.len() < READINGS {
            return None;
        }
        let first = self.0.pop_front()?;
        let own = now.received.saturating_sub(first.received);
        if now.consumers.is_none() && own == 0 && !now.is_busy {
            // The active instance knows the rate, and reports the backlog.
            return None;
        }
        // The length alone says little: a busy queue is never empty, but its messages wait for milliseconds.
        let by_all = own.saturating_mul(now.consumers.unwrap_or(1).max(1).into());
        let taken = by_all.max(first.waiting.saturating_sub(now.waiting));
        let millis = (now.at - first.at).as_millis() * u128::from(now.waiting);
        let Some(millis) = millis.checked_div(taken.into()) else { return Some(Drain::Never) };
        let time = Duration::from_millis(millis.try_into().unwrap_or(u64::MAX));
        (time > MAX_WAIT).then_some(Drain::Within(time))
    }
}

#[cfg(test)]
mod tests {
    use postrider_core::Env;

    use super::*;

    /// Returns the verdict after readings of waiting and received messages.
    fn verdict(consumers: Option<u32>, readings: &[(u64, u64)]) -> Option<Drain> {
        let (mut history, mut at, mut verdict) = (History::default(), Env::system().now(), None);
        for &(waiting, received) in readings {
            at += INTERVAL;
            verdict = history.add(Load { at, waiting, received, is_busy: false, consumers });
        }
        verdict
    }

    #[test]
    fn a_backlog_lasts_and_drains_slowly() {
        let within = |seconds| Some(Drain::Within(Duration::from_secs(seconds)));
        assert_eq!(verdict(Some(1), &[(200, 0), (200, 0), (200, 0)]), Some(Drain::Never));
        assert_eq!(verdict(Some(1), &[(208, 0), (204, 4), (200, 8)]), within(200));
        assert_eq!(verdict(Some(4), &[(200, 0), (200, 4), (200, 8)]), within(50));
        assert_eq!(verdict(Some(1), &[(200, 0), (200, 0)]), None, "a burst");
        assert_eq!(verdict(Some(1), &[(200, 0), (0, 0), (200, 0), (200, 0)]), None, "two bursts");
        assert_eq!(verdict(Some(1), &[(50, 0), (90, 4_000), (99, 8_000)]), None, "a busy queue");
        assert_eq!(verdict(Some(2), &[(900, 0), (500, 0), (100, 0)]), None, "others are fast");
        assert_eq!(verdict(None, &[(50, 0), (50, 0), (50, 0)]), None, "an instance on standby");
    }
}
