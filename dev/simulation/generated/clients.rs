//! Starts a saga, sends its inputs, and cancels it.

use futures_util::future::join_all;
use postrider::{
    ErrorKind, Event,
    error::SagaError,
    prelude::*,
    saga::{self, SagaRef},
};
use tokio::time::{sleep, timeout};

use super::{
    function::restart_of,
    ledger::World,
    messages::{Begin, Brief, Garbled, Lasting, Ping, Root, Run},
    plan::{Case, DURATION, Inputs, Moment},
    program::Channel,
    promises::TRUE_ANSWERS,
};

/// A question would otherwise poll the store during a downtime of days.
const PATIENCE: Duration = Duration::from_secs(45);

/// Only an outage of the broker affects `post`. `remote` meets all faults.
pub(super) async fn drive(world: &World, case: &Case, post: &Postrider, remote: &Postrider) {
    start(world, case, post).await;
    let sender = Sender { id: &case.id, root: &case.id, delay: Duration::ZERO };
    let sending = case.inputs.iter().map(|inputs| send_all(world, sender, inputs, post));
    tokio::join!(join_all(sending), cancel(world, case, remote));
}

/// Sends the inputs of a case again. The application does not know the ID of the restart.
pub(super) async fn drive_restart(world: &World, case: &Case, post: &Postrider) {
    let sender = Sender { id: &case.id, root: &restart_of(&case.id), delay: world.elapsed() };
    join_all(case.inputs.iter().map(|inputs| send_all(world, sender, inputs, post))).await;
}

#[derive(Clone, Copy)]
struct Sender<'a> {
    /// Where its signals go.
    id: &'a str,
    /// The name of the saga in the ledger.
    root: &'a str,
    delay: Duration,
}

async fn start(world: &World, case: &Case, post: &Postrider) {
    let input = Root(Run::first(&case.id, &case.id, &case.program));
    let saga = post.saga(&case.id).or_start(&input);
    if case.starts_by_signal {
        let changes = saga.signal_on_commit(&Begin).await.expect("a signal");
        post.commit(changes).await.expect("a store");
    } else {
        saga.start(&input).await.expect("a start");
    }
    if let Err(SagaError::Other(error)) = saga.try_result().await {
        world.report(TRUE_ANSWERS, format!("{} has started, but: {error}", case.id));
    }
}

async fn cancel(world: &World, case: &Case, remote: &Postrider) {
    match case.cancellation {
        None => return,
        Some(Moment::At(time)) => world.wait_until(time).await,
        Some(Moment::Attempt(count)) => {
            while world.elapsed() < DURATION
                && world.ledger().effects_below(&case.id).count() < count
            {
                sleep(Duration::from_millis(50)).await;
            }
        }
    }
    if remote.saga::<Root>(&case.id).cancel("planned").await.is_ok() {
        world.ledger().cancelled.insert(case.id.clone());
    }
}

async fn send_all(world: &World, sender: Sender<'_>, inputs: &Inputs, post: &Postrider) {
    let Sender { id, root, delay } = sender;
    let Inputs { channel, joins_commit, .. } = *inputs;
    let send = async |time: &Duration| {
        world.wait_until(delay + *time).await;
        let saga = post.saga::<Root>(id);
        loop {
            let number = world.new_input(root, channel);
            let key = |key| format!("{root}/{key}");
            let is_sent = match channel {
                Channel::Event(it) => {
                    publish(post, &Lasting { key: key(it), number }, joins_commit).await
                }
                Channel::BriefEvent(it) => {
                    publish(post, &Brief { key: key(it), number }, joins_commit).await
                }
                Channel::SHARED_SIGNAL => return ask(world, &saga, number).await,
                Channel::Signal(1) => signal(post, &saga, &Ping::<1>(number), joins_commit).await,
                Channel::Signal(2) => signal(post, &saga, &Ping::<2>(number), joins_commit).await,
                Channel::Signal(_) => {
                    signal(post, &saga, &Garbled("text".to_owned()), joins_commit).await;
                    return;
                }
            };
            if is_sent {
                return world.ledger().inputs[number].sent.latest = Some(world.now());
            }
            sleep(Duration::from_secs(1)).await;
        }
    };
    if channel == Channel::SHARED_SIGNAL {
        join_all(inputs.times.iter().map(send)).await;
    } else {
        for time in &inputs.times {
            send(time).await;
        }
    }
}

async fn publish(post: &Postrider, event: &impl Event, joins_commit: bool) -> bool {
    let Ok(bus) = post.event_bus().await else { return false };
    match joins_commit {
        true => post.commit(bus.outbox(event).expect("an event")).await.is_ok(),
        false => bus.publish(event).await.is_ok(),
    }
}

async fn signal(
    post: &Postrider,
    saga: &SagaRef<Root>,
    signal: &impl saga::Signal,
    joins_commit: bool,
) -> bool {
    let sent = match joins_commit {
        true => async { post.commit(saga.signal_on_commit(signal).await?).await }.await,
        false => saga.signal(signal).await,
    };
    // The saga may have ended.
    sent.err().is_none_or(|error| error.kind() == ErrorKind::NotFound)
}

async fn ask(world: &World, saga: &SagaRef<Root>, number: usize) {
    let reply = timeout(PATIENCE, saga.ask(&Ping::<0>(number))).await;
    if matches!(reply, Ok(Ok(_))) && !world.ledger().replied.contains(&number) {
        world.report(TRUE_ANSWERS, format!("`ask` has a reply that {} has not sent", saga.id()));
    }
}
