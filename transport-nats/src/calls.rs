//! Lets plain clients call a method with a request of NATS.
//!
//! A stream would answer such a request with its confirm. So the servers of a service take it from a subject of its own, and
//! put it into their queue with the caller's inbox as its reply address.

use std::sync::Arc;

use async_nats::{Message, Subject};
use futures_util::{StreamExt, stream::FuturesUnordered};
use postrider_core::{Address, Confirm, Result};
use serde_json::json;

use crate::{
    buffer::Feed,
    letter::Letter,
    link::REQUEST_TIMEOUT,
    names::{is_inbox, name_of, token},
    session::Session,
    wire::{History, Parcel},
};

const MAX_UNCONFIRMED: usize = 1_000;

/// Returns the service of a request queue, with any prefix of the program's names.
fn service_of(queue: &str) -> Option<String> {
    let (prefix, service) = queue.split_once("rpc_")?;
    let is_prefix = !prefix.ends_with(char::is_alphanumeric) && !prefix.contains("dead_letter_");
    is_prefix.then(|| format!("{prefix}{service}"))
}

/// Accepts the calls for the queue of `feed` while that lasts, if it is the queue of a service.
pub(crate) async fn accept(session: &Arc<Session>, feed: Arc<Feed>) -> Result<()> {
    let Some(service) = service_of(&feed.queue) else { return Ok(()) };
    let start = session.link.names.subject(format!("call.{}.", token(&service)));
    let mut requests = session.link.subscribe_in(format!("{start}>"), Some("postrider")).await?;
    // A caller may send its request as soon as the service has started.
    session.link.main().echo().await?;
    session.spawn(|session| async move {
        let mut storing = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = storing.next() => {}
                Some(mut request) = requests.next() => {
                    let (session, reply) = (&*session, request.reply.take());
                    if reply.as_ref().is_some_and(|it| !is_inbox(it, &session.link.url.inbox_prefix)) {
                        tracing::warn!(service, "call ignored, because its inbox does not begin with _INBOX");
                    } else if storing.len() >= MAX_UNCONFIRMED {
                        refuse(session, reply, "too many calls are waiting");
                    } else {
                        let method = name_of(request.subject.strip_prefix(&start).unwrap_or_default());
                        let confirm = store(session, &feed.queue, method, reply.as_deref(), request);
                        storing.push(async move {
                            if let Err(error) = confirm.await.into_result() {
                                refuse(session, reply, error.message());
                            }
                        });
                    }
                }
                () = feed.commands.closed() => return Ok(()),
            }
        }
    });
    Ok(())
}

fn store(
    session: &Session,
    queue: &str,
    method: String,
    reply: Option<&str>,
    request: Message,
) -> Confirm {
    let (env, address) = (&session.link.env, Address::queue(queue.to_owned()));
    let body = if request.payload.is_empty() { "{}".into() } else { request.payload };
    let mut parcel = Parcel::decode(address.clone(), request.headers.as_ref(), body);
    let envelope = Arc::make_mut(&mut parcel.envelope);
    (envelope.address, parcel.history) = (address, History::default());
    let message = &mut envelope.message;
    (message.message_type, message.reply_to) =
        (Some(method.into()), reply.map(|it| it.to_owned().into()));
    message.correlation_id.get_or_insert_with(|| env.new_id().to_string().into());
    let (letter, confirm) = Letter::new(parcel, env.deadline(REQUEST_TIMEOUT));
    session.router.post(letter, None);
    confirm
}

fn refuse(session: &Session, reply: Option<Subject>, why: &str) {
    let body = json!({ "status": "error", "code": "UNAVAILABLE", "message": why }).to_string();
    reply.into_iter().for_each(|it| session.link.send(it, body.clone().into()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_queue_of_a_service_accepts_calls() {
        let services =
            ["rpc_greeter", "shop.rpc_greeter", "dead_letter_rpc_greeter", "grpc_jobs", "jobs"]
                .map(service_of);
        assert_eq!(
            services.each_ref().map(Option::as_deref),
            [Some("greeter"), Some("shop.greeter"), None, None, None]
        );
    }
}
