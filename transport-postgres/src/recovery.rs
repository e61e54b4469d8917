//! Restores temporary queues and consumers in a new session.

use std::{collections::HashSet, sync::Arc, time::Duration};

use postrider_core::{Binding, Entity, ErrorKind, MissingResource, Topology, sync::lock};
use tokio::time::sleep;

use crate::{
    client::Client,
    session::{Lane, Session},
    subscription::Subscription,
    topology,
};

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Declares the recorded entities that `is_wanted` selects by their description, and subscribes interrupted consumers.
/// What fails does not delay the rest.
pub(crate) async fn restore(
    client: &Arc<Client>,
    session: &Arc<Session>,
    is_wanted: impl Fn(&str) -> bool,
) {
    let entities = lock(&client.record).entities();
    let parts: Vec<_> =
        entities.into_iter().map(named).filter(|(name, _)| is_wanted(name)).collect();
    // On a busy server, a queue could expire before its bindings and its consumer follow, and seem deleted on purpose.
    let can_expire = parts.iter().flat_map(|(_, part)| &part.queues).any(|it| it.expires.is_some());
    let is_suspended = can_expire && suspend_expiry(session, true).await;
    let mut missing = declare_again(client, session, parts).await;
    subscribe_again(client, session, &mut missing).await;
    if is_suspended && !suspend_expiry(session, false).await {
        // The suspension ends with the session.
        session.lose("cannot resume the expiry of queues");
    }
    if !session.is_lost() {
        lock(&client.missing).replace(missing);
    }
}

fn named(entity: Entity) -> (String, Topology) {
    match entity {
        Entity::Exchange(it) => (format!("exchange '{}'", it.name), Topology::new().exchange(it)),
        Entity::Queue(it) => (queue_name(&it.name), Topology::new().queue(*it)),
        Entity::Binding(it) => (binding_name(&it), Topology::new().bind(it)),
    }
}

fn queue_name(queue: &str) -> String {
    format!("queue '{queue}'")
}

fn binding_name(binding: &Binding) -> String {
    format!("binding {binding}")
}

fn consumer_name(queue: &str) -> String {
    format!("consumer of queue '{queue}'")
}

/// Returns whether it has succeeded.
async fn suspend_expiry(session: &Session, is_suspended: bool) -> bool {
    let sql = "select postrider_broker.suspend_expiry($1, $2)";
    session.query(Lane::Control, sql, &[&session.id, &is_suspended]).await.is_ok()
}

async fn declare_again(
    client: &Client,
    session: &Session,
    parts: Vec<(String, Topology)>,
) -> Vec<MissingResource> {
    let mut missing = Vec::new();
    for (name, part) in parts {
        // An auto-delete exchange may have gone again with its other bindings, such as those of an expired queue.
        let mut whole = part.clone();
        for binding in &part.bindings {
            whole.exchanges.extend(lock(&client.record).exchanges_of(binding));
        }
        match topology::declare(session, &whole).await {
            Ok(queue_ids) => lock(&client.record).add(&part, &queue_ids),
            // Its durable end was deleted on purpose, and the binding with it.
            Err(error) if error.kind() == ErrorKind::NotFound && missing.is_empty() => {
                lock(&client.record).remove(&part);
            }
            Err(error) => missing.push(MissingResource::new(name, error.to_string())),
        }
    }
    missing
}

async fn subscribe_again(
    client: &Arc<Client>,
    session: &Arc<Session>,
    missing: &mut Vec<MissingResource>,
) {
    for consumer in client.consumers() {
        if !consumer.subscription().is_some_and(|subscription| subscription.is_interrupted()) {
            continue;
        }
        let queue = queue_name(&consumer.queue);
        if missing.iter().any(|missing| missing.entity == queue) {
            continue;
        }
        match Subscription::open(session, &client.events, &consumer.queue, &consumer.options).await
        {
            Ok(subscription) => {
                consumer.continue_with(subscription.clone());
                client.start(consumer, subscription);
            }
            Err(error) if error.kind() == ErrorKind::NotFound => client.cancel(&consumer, error),
            Err(error) => {
                missing
                    .push(MissingResource::new(consumer_name(&consumer.queue), error.to_string()));
            }
        }
    }
}

/// Retries what is missing, and subscribes consumers again after their timeout. Never returns.
pub(crate) async fn keep_restoring(client: &Arc<Client>, session: &Arc<Session>) {
    loop {
        let missing = lock(&client.missing).list();
        tokio::select! {
            () = client.interrupted.notified() => {}
            () = sleep(RETRY_PAUSE), if !missing.is_empty() => {}
        }
        let wanted = to_retry(client, missing);
        restore(client, session, |name| wanted.contains(name)).await;
    }
}

/// A queue that lacks a binding or its consumer may have expired since the last attempt, with its other bindings.
fn to_retry(client: &Client, missing: Vec<MissingResource>) -> HashSet<String> {
    let mut wanted: HashSet<_> = missing.into_iter().map(|it| it.entity).collect();
    for (queue, bindings) in lock(&client.record).expiring() {
        let mut names: Vec<_> = bindings.iter().map(binding_name).collect();
        names.extend([queue_name(&queue), consumer_name(&queue)]);
        if names.iter().any(|name| wanted.contains(name)) {
            wanted.extend(names);
        }
    }
    wanted
}
