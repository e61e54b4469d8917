//! The callers: each sends a command until it has a reply, and then reads its account.

use futures_util::future::join_all;
use postrider::{RpcError, prelude::*};
use tokio::time::sleep;

use super::{
    account::{Booking, Kind, Row},
    plan::{Caller, Way},
    promises,
    service::{Book, Read, Refund},
    world::{Sent, World},
};
use crate::plan::SECOND;

const ATTEMPTS: usize = 4;

pub(super) async fn run(world: &World, post: &Postrider, number: usize, caller: &Caller) {
    world.wait_until(caller.at).await;
    let read = async || ask(world, post, caller.way, caller.account, caller.timeout).await;
    if caller.reads_before {
        let _may_fail = Box::pin(read()).await;
    }
    let has_refunds = world.plan.adds_refunds && world.server_releases().contains(&true);
    let kind =
        if caller.kind == Kind::Refund && !has_refunds { Kind::Deposit } else { caller.kind };
    let booking = Booking::new(number, caller.account, kind);
    let sent = Sent { booking, span: world.now()..Duration::MAX, replies: Vec::new() };
    world.ledger().commands.insert(number, sent);
    for pause in [Duration::ZERO].into_iter().chain(caller.returns_after) {
        sleep(pause).await;
        let copies = (0..caller.copies).map(|_| insist(world, post, booking, caller.timeout));
        if !join_all(copies).await.contains(&true) {
            continue;
        }
        let began = world.now();
        if let Ok(answer) = Box::pin(read()).await {
            promises::judge_own_command(world, number, caller.way, &answer, began);
        }
    }
}

/// Returns whether the command has got a reply.
async fn insist(world: &World, post: &Postrider, booking: Booking, timeout: Duration) -> bool {
    for _ in 0..ATTEMPTS {
        if Box::pin(send(world, post, booking, timeout)).await.is_ok() {
            return true;
        }
        sleep(SECOND).await;
    }
    false
}

/// Enters the reply in the ledger.
pub(super) async fn send(
    world: &World,
    post: &Postrider,
    booking: Booking,
    timeout: Duration,
) -> Result<(), RpcError> {
    let id = booking.account.to_string();
    let key = format!("booking-{}", booking.number);
    let options = CallOptions::default().with_idempotency_key(key).with_timeout(timeout);
    let reply = match booking.kind {
        Kind::Refund => post.send_with(&id, &Refund(booking), options).await?,
        _ => post.send_with(&id, &Book(booking), options).await?,
    };
    let mut ledger = world.ledger();
    let sent = ledger.commands.get_mut(&booking.number).expect("a command of a caller");
    sent.span.end = sent.span.end.min(world.now());
    sent.replies.push(reply);
    Ok(())
}

pub(super) async fn ask(
    world: &World,
    post: &Postrider,
    way: Way,
    account: usize,
    timeout: Duration,
) -> Result<Row, RpcError> {
    // The timeout begins once the bus is connected.
    let bus = postrider::cqrs::QueryBus::with_client(post.rpc_client().await?.clone()).await?;
    let read = Read { way, account, deadline: world.now() + timeout };
    bus.ask_with(&read, CallOptions::default().with_timeout(timeout)).await
}
