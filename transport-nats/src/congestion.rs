//! Keeps the signs of life from waiting behind data on a slow link.
//!
//! An echo measures how long data waits in the main connection. While that is long, leases, settlements and lookups take a
//! second connection, and publishers and consumers keep less on its way.

use std::{sync::Arc, time::Duration};

use postrider_core::{Escaped, Result, sync::lock};
use tokio::time::{Instant, sleep};

use crate::link::{Link, Socket, Speed, unavailable};

const TICK: Duration = Duration::from_millis(200);

const MAX_LAG: Duration = Duration::from_millis(600);

/// Less traffic than this needs no echo.
const MIN_BYTES: u64 = 32 << 10;

/// In bytes a second.
const FAST: f64 = 4e6;
const SLOWEST: u64 = 16 << 10;

/// How long the second connection outlasts a congestion.
const CALM: Duration = Duration::from_secs(30);

pub(crate) async fn watch(link: Arc<Link>) -> Result<()> {
    let (mut earlier, mut caught_up) = ([0; 2], link.env.now());
    let mut congested_at = caught_up;
    loop {
        sleep(TICK).await;
        let (main, began) = (link.main(), link.env.now());
        if began > congested_at + CALM && link.side().is_some() {
            link.set_side(None);
        }
        let traffic = main.traffic();
        // A new connection counts from zero.
        let [received, sent] =
            [0, 1].map(|it| traffic[it].checked_sub(earlier[it]).unwrap_or(traffic[it]));
        if received + sent < MIN_BYTES && !link.is_congested() && link.side().is_none() {
            caught_up = began;
            continue;
        }
        let limit = MAX_LAG + link.round_trip;
        let relieving = async {
            sleep(limit).await;
            *lock(&link.speed) = Speed::Congested { caught_up };
            tokio::select! {
                () = keep_side_open(&link) => {}
                () = silence(&link, &main, began, sent) => {}
            }
        };
        tokio::select! {
            biased;
            _ = main.echo() => {}
            () = relieving => return Err(unavailable("the connection carries no data")),
        }
        let (now, mut speed) = (link.env.now(), lock(&link.speed));
        if now >= began + limit {
            (*speed, congested_at) = (Speed::Congested { caught_up: began }, now);
        } else if (received + sent) as f64 / (now - caught_up).as_secs_f64() >= FAST {
            *speed = Speed::Fast;
        } else if *speed != Speed::Fast {
            *speed = Speed::Unknown;
        }
        (earlier, caught_up) = (traffic, began);
    }
}

/// Never returns.
async fn keep_side_open(link: &Link) {
    loop {
        if link.side().is_none() {
            match Socket::connect(&link.url, &link.main().server, &link.denials).await {
                Ok(side) => link.set_side(Some(side)),
                Err(error) => {
                    tracing::debug!(error = %Escaped(&error), "no second connection for a slow link");
                }
            }
        }
        sleep(MAX_LAG).await;
    }
}

/// Returns if the main connection is dead, which the lease no longer shows. It may be silent while it sends `sent` bytes.
async fn silence(link: &Link, main: &Socket, mut since: Instant, sent: u64) {
    let limit = 2 * link.url.heartbeat + Duration::from_secs((sent / SLOWEST).min(60));
    while link.env.now() < since + limit {
        let [received, _] = main.traffic();
        sleep(TICK).await;
        if main.traffic()[0] > received {
            since = link.env.now();
        }
    }
}
