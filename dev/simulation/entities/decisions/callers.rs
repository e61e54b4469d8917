//! The senders of commands, the readers of rows, and the operator.

use std::collections::BTreeMap;

use futures_util::future::{join, join_all};
use postrider::{
    ErrorKind, Projection, PublishError, RpcError,
    dead_letters::{DeadLetterFilter, DeadLetters, RedriveOptions},
    prelude::*,
};
use tokio::time::{sleep, timeout};

use super::{
    bank::{Account, BROKEN, Deposit, Group, Refund, Reply, Statement, Withdraw, group_of},
    plan::{ACCOUNTS, Act, Command, Fate},
    promises::{self, OWN_PROCESS, REBUILT_LIST, TAKEOVER},
    world::{Sent, World},
};
use crate::{
    applied::{note, note_if},
    entities::account::{Booking, Kind},
    plan::SECOND,
    repairs::insist,
};

/// Longer than the time for which a client repeats a refused command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(8);

const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// They last longer than all faults.
const MAX_LOOKS: usize = 300;

/// The idempotency key of a command, or the ID of its task.
pub(super) fn id_of(booking: Booking) -> String {
    format!("booking-{}", booking.number)
}

/// Sends a command until it has an answer. Its number is also its metadata.
pub(super) async fn run(world: &World, post: &Postrider, number: usize, command: &Command) {
    world.wait_until(command.at).await;
    let post = post.with_metadata(&number).unwrap();
    let is_known = command.kind != Kind::Refund || world.ledger().has_refunds;
    let kind = if is_known { command.kind } else { Kind::Deposit };
    let booking = Booking::new(number, command.account, kind);
    let began = world.now();
    let answer = match command.kept {
        Some(_) => insist(async || send_kept(world, &post, booking).await.map(|()| None)).await,
        None => Some(match Box::pin(send_within(world, booking)).await {
            Some(answer) => answer,
            None => insist(async || send(world, &post, booking).await).await,
        }),
    };
    world.ledger().sent.push(Sent { booking, span: began..world.now(), answer });
    match command.kept {
        Some(Fate::IsCancelled(pause)) => {
            sleep(pause).await;
            insist(async || post.tasks().await?.cancel(&id_of(booking).into()).await).await;
        }
        Some(Fate::Breaks) => Box::pin(redrive(world, &post, booking)).await,
        Some(_) => {}
        None => read(world, &post, booking.account).await,
    }
}

/// Sends every other command from a bank instance, so that it bypasses the broker. That instance may be killed.
async fn send_within(world: &World, booking: Booking) -> Option<Result<Reply, String>> {
    let clients = world.ledger().clients.clone();
    let own = clients.values().nth(booking.number / 2 % clients.len().max(1));
    let own = own.filter(|_| booking.number % 2 == 1)?.with_metadata(&booking.number).unwrap();
    let answer = timeout(COMMAND_TIMEOUT + SECOND, send(world, &own, booking)).await.ok()?.ok()?;
    note(OWN_PROCESS);
    Some(answer)
}

/// Lets a command hold its line for a moment, and then corrects the cause and redrives it.
async fn redrive(world: &World, post: &Postrider, booking: Booking) {
    let id = id_of(booking);
    for _ in 0..MAX_LOOKS {
        sleep(2 * SECOND).await;
        let task = insist(async || post.tasks().await?.get(&id.clone().into()).await)
            .await
            .expect("an accepted command");
        if task.error.as_ref().is_some_and(|error| error.code() == BROKEN) {
            world.ledger().repaired.push(booking.number);
            let id = id.clone();
            let filter = DeadLetterFilter::all()
                .matching(move |dead| dead.message().message_id.as_deref() == Some(&id));
            let letters = DeadLetters::of(post.transport(), task.queue);
            let _repeated = letters.redrive(&filter, RedriveOptions::default()).await;
        } else if task.status.is_finished() {
            return;
        }
    }
}

/// Returns the reply, or the code of a rejection.
pub(super) async fn send(
    world: &World,
    post: &Postrider,
    booking: Booking,
) -> Result<Result<Reply, String>, RpcError> {
    let id = booking.account.to_string();
    let options =
        CallOptions::default().with_idempotency_key(id_of(booking)).with_timeout(COMMAND_TIMEOUT);
    let began = world.now();
    let sent = match booking.kind {
        Kind::Deposit => Box::pin(post.send_with(&id, &Deposit(booking), options)).await,
        Kind::Withdrawal => Box::pin(post.send_with(&id, &Withdraw(booking), options)).await,
        Kind::Refund => Box::pin(post.send_with(&id, &Refund(booking), options)).await,
    };
    match sent {
        Ok(reply) => Ok(Ok(reply)),
        Err(RpcError::Rejected { code, .. }) => Ok(Err(code)),
        Err(error) => {
            promises::judge_error(world, booking, &error, began);
            Err(error)
        }
    }
}

async fn send_kept(world: &World, post: &Postrider, booking: Booking) -> Result<(), PublishError> {
    let id = booking.account.to_string();
    let mut options = SubmitOptions::default().with_id(id_of(booking));
    options.is_unordered = world.plan.is_unordered;
    let sent = match booking.kind {
        Kind::Deposit => post.send_kept_with(&id, &Deposit(booking), options).await.map(drop),
        Kind::Withdrawal => post.send_kept_with(&id, &Withdraw(booking), options).await.map(drop),
        Kind::Refund => post.send_kept_with(&id, &Refund(booking), options).await.map(drop),
    };
    match sent {
        // An earlier attempt has stored it.
        Err(PublishError::Transport(error)) if error.kind() == ErrorKind::Conflict => Ok(()),
        sent => sent,
    }
}

/// Reads the rows of a running release in each way.
async fn read(world: &World, post: &Postrider, account: usize) {
    if world.runs_release(true) {
        Box::pin(read_version::<true>(world, post, account)).await;
    } else {
        Box::pin(read_version::<false>(world, post, account)).await;
    }
}

async fn read_version<const IS_NEW: bool>(world: &World, post: &Postrider, account: usize) {
    let statements = post.rows::<Statement<IS_NEW>>().unwrap();
    let groups = post.rows::<Group<IS_NEW>>().unwrap();
    let id = account.to_string();
    let all: Vec<_> = (0..ACCOUNTS).collect();
    let own = judged(world, statements.name(), vec![account], async {
        Ok(statements.get(&id).await?.map(|row| (id.clone(), row.0)).into_iter().collect())
    });
    let shared = judged(world, groups.name(), vec![account], async {
        Ok(groups.get(&group_of(account)).await?.unwrap_or_default().0)
    });
    let list = judged(world, statements.name(), all.clone(), async {
        let rows = statements.list("", 100).await?;
        note_if(IS_NEW && world.runs_release(false), TAKEOVER);
        Ok(rows.into_iter().map(|(id, row)| (id, row.0)).collect())
    });
    let page = judged(world, groups.name(), all, async {
        Ok(groups.page(1, 100).await?.items.into_iter().flat_map(|(_, row)| row.0).collect())
    });
    tokio::join!(biased; own, shared, list, page);
}

/// `reading` returns the bookings of `accounts` by their IDs. It may fail, but its answer must be right.
async fn judged(
    world: &World,
    projection: &str,
    accounts: Vec<usize>,
    reading: impl Future<Output = postrider::Result<BTreeMap<String, Vec<usize>>>>,
) {
    let began = world.now();
    let before = world.log().await;
    if let Ok(Ok(answer)) = timeout(READ_TIMEOUT, reading).await {
        promises::judge_read(world, projection, &accounts, &answer, (began, &before)).await;
    }
}

pub(super) async fn act(world: &World, post: &Postrider, (time, act): &(Duration, Act)) {
    world.wait_until(*time).await;
    match *act {
        Act::Rebuild { is_shared } => {
            let family = if is_shared { "groups" } else { "statements" };
            let name = format!("{family}.v{}", 1 + u8::from(world.runs_release(true)));
            let rebuild = async {
                // A running projection finishes a rebuild that has failed.
                if Projection::rebuild(post.store().unwrap(), &name, &[]).await.is_ok() {
                    note(REBUILT_LIST);
                }
                if world.plan.has_tables {
                    let _may_fail = Projection::rebuild(post.store().unwrap(), "ledger", &[]).await;
                }
            };
            let reads = [0, 10, 30, 100].map(async |millis| {
                sleep(SECOND * millis / 1_000).await;
                read(world, post, 0).await;
            });
            join(rebuild, join_all(reads)).await;
        }
        Act::Erase { account } => {
            let index = world.ledger().erasures.len();
            world.ledger().erasures.push((account, world.now()..Duration::MAX));
            let accounts = post.entities::<Account<false>>().unwrap();
            insist(async || accounts.erase(&account.to_string(), Changes::new()).await).await;
            world.ledger().erasures[index].1.end = world.now();
            sleep(Duration::from_millis(1)).await;
            read(world, post, account).await;
        }
    }
}
