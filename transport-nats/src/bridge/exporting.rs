use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use async_nats::header::NATS_MESSAGE_ID;
use futures_util::StreamExt;
use postrider_core::{Binding, Exchange, Result, Settlement, SettlementSink, Topology};
use serde_json::Value;
use tokio::{
    sync::broadcast::error::TryRecvError,
    time::{sleep, timeout},
};

use super::{check_subjects, invalid, streams_of};
use crate::{
    buffer::{Buffer, Item},
    export::{EXPORTER, Export},
    import::SUBJECT,
    link::{Answer, Link, denied, unavailable},
    names::{is_plain_subject, last_numbers},
    relay,
    session::{Session, no_queue},
    streams::Outlet,
    subscription::{self, Source},
    topology,
    wire::{History, Parcel},
};

/// For how long it is known whether a stream stores a subject.
const LOOKUP_TIME: Duration = Duration::from_secs(10);

const CONFIRM_TIMEOUT: Duration = Duration::from_secs(4);

const PAUSE: Duration = Duration::from_secs(1);

/// Declares the queue of an export.
pub(super) async fn prepare(session: &Arc<Session>, export: &Export) -> Result<()> {
    check_subjects(&export.types)?;
    if !export.prefix.is_empty()
        && (!is_plain_subject(&export.prefix) || is_reserved(&session.link, &export.prefix))
    {
        return Err(invalid(format!(
            "the prefix {:?} must be words with dots between them, outside the subjects of Postrider",
            export.prefix
        )));
    }
    let queue = export.queue();
    let mut needed = Topology::new()
        .bind(Binding::queue(export.exchange.clone(), queue.name.clone(), export.binding_key()))
        .queue(queue);
    if !session.catalog.view().exchanges.contains_key(&export.exchange) {
        needed = needed.exchange(Exchange::topic(export.exchange.clone()));
    }
    topology::declare(session, &needed).await
}

fn is_reserved(link: &Link, subject: &str) -> bool {
    subject.split('.').next() == Some(&link.names.root)
}

/// Publishes events until the buffer is stopped.
pub(super) async fn run(
    session: &Arc<Session>,
    export: &Export,
    buffer: &Arc<Buffer>,
) -> Result<()> {
    let (link, name) = (&*session.link, export.queue().name);
    let known =
        session.look_up("consume", &name).await?.ok_or_else(|| no_queue("consume", &name))?;
    let source = Source::relay(Outlet::of_queue(link, &known.stream, &known.record.id), true);
    let feed = subscription::open(session, source, buffer).await?;
    let (mut batches, mut are_stored, mut since) =
        (relay::batches(buffer), HashMap::new(), link.env.now());
    while let Some(batch) = batches.next().await {
        let mut open = Vec::new();
        for item in batch?.0 {
            let subject = export.subject(item.parcel.envelope.address.routing_key());
            if item.parcel.envelope.message.headers.get(SUBJECT).is_some()
                || is_reserved(link, &subject)
            {
                feed.settle(item.tag, Settlement::Ack);
            } else {
                open.push((subject, item));
            }
        }
        while !open.is_empty() && !buffer.is_stopped() {
            if link.env.now() > since + LOOKUP_TIME {
                (are_stored, since) = (HashMap::new(), link.env.now());
            }
            let results = publish_all(link, &open, &mut are_stored)
                .await
                .unwrap_or_else(|error| vec![Err(error); open.len()]);
            let mut failure = None;
            for (event, result) in std::mem::take(&mut open).into_iter().zip(results) {
                match result {
                    Ok(()) => feed.settle(event.1.tag, Settlement::Ack),
                    Err(error) => {
                        failure.get_or_insert(error);
                        open.push(event);
                    }
                }
            }
            if let Some(error) = failure {
                session.reports.add_obstacle(format!(
                    "{} is not exported: {}",
                    export.types,
                    error.message()
                ));
                sleep(PAUSE).await;
            }
        }
        open.iter().for_each(|it| feed.settle(it.1.tag, Settlement::Release));
    }
    Ok(())
}

/// Whether a stream confirms the messages of a subject.
async fn is_stored(link: &Link, subject: &str) -> Result<bool> {
    let Some(stream) = streams_of(link, subject).await?.pop() else { return Ok(false) };
    Ok(link.api(format!("STREAM.INFO.{stream}"), Value::Null).await?.value()?["config"]["no_ack"]
        != true)
}

/// Returns the result of each event.
async fn publish_all(
    link: &Link,
    events: &[(String, Item)],
    are_stored: &mut HashMap<String, bool>,
) -> Result<Vec<Result<()>>> {
    for (subject, _) in events {
        if !are_stored.contains_key(subject) {
            are_stored.insert(subject.clone(), is_stored(link, subject).await?);
        }
    }
    let (mut denials, mut refused) = (link.denials.subscribe(), HashSet::new());
    let inbox = link.new_inbox();
    let (mut answers, mut results) = (link.subscribe(format!("{inbox}.*")).await?, Vec::new());
    for (index, (subject, item)) in events.iter().enumerate() {
        publish(link, subject, item, are_stored[subject].then(|| format!("{inbox}.{index}")));
        results.push((!are_stored[subject]).then_some(Ok(())));
    }
    // A denial is the only answer to a plain message. It precedes the echo.
    link.main().echo().await?;
    tokio::task::yield_now().await;
    loop {
        match denials.try_recv() {
            Ok(subject) => drop(refused.insert(subject)),
            Err(TryRecvError::Lagged(_)) => return Err(denied("the subjects of the events")),
            Err(_) => break,
        }
    }
    for ((subject, _), result) in events.iter().zip(&mut results) {
        if refused.contains(&subject.to_lowercase()) {
            *result = Some(Err(denied(subject)));
        }
    }
    while results.iter().any(Option::is_none)
        && let Ok(Some(answer)) = timeout(CONFIRM_TIMEOUT, answers.next()).await
    {
        // Plain subscribers can answer too.
        let confirm = Answer::parse(&answer.payload).filter(Answer::is_of_stream);
        let result =
            last_numbers(&answer.subject).and_then(|[index]| results.get_mut(index as usize));
        if let Some((confirm, result)) = confirm.zip(result) {
            *result = Some(confirm.value().map(drop));
        }
    }
    Ok(results
        .into_iter()
        .map(|it| {
            it.unwrap_or_else(|| Err(unavailable("the stream of its subject does not answer")))
        })
        .collect())
}

fn publish(link: &Link, subject: &str, item: &Item, reply: Option<String>) {
    let (mut headers, body, _) =
        Parcel { history: History::default(), ..item.parcel.clone() }.encode();
    headers.insert(EXPORTER, &*link.names.root);
    item.origin.iter().for_each(|(_, id)| headers.insert(NATS_MESSAGE_ID, &**id));
    match reply {
        Some(reply) => link.send_request(subject.into(), reply.into(), headers, body),
        None => link.main().send_with_headers(subject.into(), headers, body),
    }
}
