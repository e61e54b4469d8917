//! Administration through the management of RabbitMQ.

use async_trait::async_trait;
use postrider_amqp::{
    Administration, Argument, Call, FoundQueue, QueueProperties, QueueRequest, Turn,
    exchange_arguments, is_about_limit, is_about_unavailable_queue, undeletable_queue,
};
use postrider_core::{
    Address, Binding, Error, ErrorKind, Exchange, HeaderValue, Headers, Queue, QueueInfo,
    QueueKind, Result, Target, amqp_rules,
};

use crate::{
    address::encoded,
    connection::Amqp10Connection,
    management::{Place, Request, Response},
    provisioned,
};

/// A queue that does not exist; see [`Administration::has_exchange`].
const MISSING_QUEUE: &str = "postrider.nowhere";

fn arguments(arguments: Vec<(&'static str, Argument)>) -> HeaderValue {
    let pairs = arguments.into_iter().map(|(name, value)| {
        let value = match value {
            Argument::Text(text) => HeaderValue::Text(text),
            Argument::Number(number) => HeaderValue::Int(number),
            Argument::Bool(value) => HeaderValue::Bool(value),
        };
        (name, value)
    });
    HeaderValue::Map(pairs.collect())
}

fn text(text: &str) -> HeaderValue {
    HeaderValue::Text(text.to_owned().into())
}

fn field<'a>(body: &'a Option<HeaderValue>, name: &str) -> Option<&'a HeaderValue> {
    body.as_ref()?.as_map()?.get(name)
}

fn number(body: &Option<HeaderValue>, name: &str) -> u64 {
    let number = field(body, name).and_then(HeaderValue::as_int);
    number.and_then(|number| u64::try_from(number).ok()).unwrap_or(0)
}

fn path(call: Call, kind: &'static str, name: &str) -> Result<String> {
    amqp_rules::check_amqp10_name(call.operation, name)?;
    Ok(format!("/{kind}/{}", encoded(name)))
}

fn binding_parts(binding: &Binding) -> [String; 3] {
    let target = match &binding.target {
        Target::Queue(name) => ("dstq", name),
        Target::Exchange(name) => ("dste", name),
    };
    [("src", &binding.exchange), target, ("key", &binding.key)]
        .map(|(name, value)| format!("{name}={}", encoded(value)))
}

/// Whether a node has failed to start or record a valid queue. RabbitMQ gives that the status of an invalid request, and
/// over AMQP 0.9.1 that of an internal error.
fn is_failure_of_node(why: &str) -> bool {
    const STARTS: [&str; 3] = ["Cannot declare ", "Could not declare ", "Cannot delete queue '"];
    STARTS.iter().any(|start| why.starts_with(start))
        && why.contains("' on node '")
        && !why.ends_with("feature flag is disabled")
}

fn kind_of(status: u16, why: &str) -> ErrorKind {
    match status {
        _ if is_about_unavailable_queue(why) || is_about_limit(why) => ErrorKind::Unavailable,
        400 if is_failure_of_node(why) => ErrorKind::Unavailable,
        404 => ErrorKind::NotFound,
        403 => ErrorKind::Unauthorized,
        _ if why.contains("locked queue") || why.contains("exclusive access") => ErrorKind::Locked,
        409 if why.contains("inequivalent arg") => ErrorKind::Mismatch,
        400 if why.contains("no queue ") || why.contains("no exchange ") => ErrorKind::NotFound,
        400 | 409 => ErrorKind::Invalid,
        _ => ErrorKind::Unavailable,
    }
}

impl Amqp10Connection {
    /// Sends a request that the broker answers even if the node of a queue is down.
    async fn request(
        &self,
        call: Call,
        method: &'static str,
        path: String,
        body: Option<Headers>,
    ) -> Result<Response> {
        self.send(Request { call, method, path, body: body.map(HeaderValue::Map) }, ()).await
    }

    pub(crate) async fn put_token(&self, call: Call, token: &str) -> Result<()> {
        let (path, body) =
            ("/auth/tokens".to_owned(), Some(HeaderValue::Bytes(token.to_owned().into())));
        self.send(Request { call, method: "PUT", path, body }, ()).await.map(drop)
    }

    async fn binding_paths(&self, call: Call, binding: &Binding) -> Result<Vec<String>> {
        let path = format!("/bindings?{}", binding_parts(binding).join("&"));
        let listed = self.request(call, "GET", path, None).await?.body;
        let Some(HeaderValue::List(listed)) = listed else { return Ok(Vec::new()) };
        let path = |found: &Headers| {
            let is_equal = are_equal(found.get("arguments")?.as_map()?, &binding.arguments);
            found.get("location")?.as_text().filter(|_| is_equal).map(str::to_owned)
        };
        Ok(listed.iter().filter_map(HeaderValue::as_map).filter_map(path).collect())
    }

    async fn management_turn(&self, call: Call, kind: QueueRequest, queue: &str) -> Result<Turn> {
        self.management()?.unless_blocked(call, self.turn(call, kind, queue)).await
    }

    /// Returns an error if the status is not 2xx. Keeps `kept` until the broker answers.
    async fn send(&self, request: Request, kept: impl Send + 'static) -> Result<Response> {
        let call = request.call;
        let response = self.management()?.call(request, kept).await?;
        if (200..300).contains(&response.status) {
            return Ok(response);
        }
        let why = response.body.as_ref().and_then(HeaderValue::as_text);
        let why = why.unwrap_or("the broker refused the request without a reason").to_owned();
        Err(Error::new(kind_of(response.status, &why), call.operation, why))
    }
}

#[async_trait]
impl Administration for Amqp10Connection {
    async fn find_queue(&self, call: Call, name: &str) -> Result<Option<FoundQueue>> {
        let exclusive = self.exclusive_queues();
        let request =
            Request { call, method: "GET", path: path(call, "queues", name)?, body: None };
        let turn = self.management_turn(call, QueueRequest::Find, name).await?;
        // An own exclusive queue is on this node, and locked for other connections.
        let mut permit = None;
        if !exclusive.contains(name) {
            let management = self.management()?;
            match management.unless_blocked(call, management.place_for_lookup(call)).await? {
                Place::Here(here) => permit = Some(here),
                Place::Elsewhere(other) => return other.find_queue(call, name).await,
            }
        }
        let before = exclusive.count();
        let body = match self.send(request, (turn, permit)).await {
            Ok(response) => response.body,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                exclusive.remove(name, before);
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        // The management reports exclusive queues to all connections.
        let is_exclusive = field(&body, "exclusive") == Some(&HeaderValue::Bool(true));
        if is_exclusive && !exclusive.contains(name) {
            let why = "the queue is exclusive to another connection";
            return Err(Error::new(ErrorKind::Locked, call.operation, why));
        }
        let consumers = u32::try_from(number(&body, "consumer_count")).unwrap_or(u32::MAX);
        let kind = match field(&body, "type").and_then(HeaderValue::as_text) {
            Some("quorum") => Some(QueueKind::Quorum),
            Some("classic") => Some(QueueKind::Classic),
            Some("stream") => Some(QueueKind::Stream),
            _ => None,
        };
        let info = QueueInfo::new(number(&body, "message_count"), consumers);
        Ok(Some(FoundQueue { info, kind }))
    }

    async fn queue_properties(&self, call: Call, name: &str) -> Result<Option<QueueProperties>> {
        let request =
            Request { call, method: "GET", path: path(call, "queues", name)?, body: None };
        let turn = self.management_turn(call, QueueRequest::Find, name).await?;
        let body = self.send(request, turn).await?.body;
        let is_set = |name| field(&body, name) == Some(&HeaderValue::Bool(true));
        let listed = field(&body, "arguments").and_then(HeaderValue::as_map);
        let kind = field(&body, "type").map(|kind| ("x-queue-type", kind));
        let listed = listed.into_iter().flat_map(Headers::iter).chain(kind);
        let arguments = listed.filter_map(|(name, value)| {
            let value = match value {
                HeaderValue::Text(text) => Argument::Text(text.clone()),
                HeaderValue::Int(number) => Argument::Number(*number),
                HeaderValue::Bool(value) => Argument::Bool(*value),
                _ => return None,
            };
            Some((name.to_owned(), value))
        });
        Ok(Some(QueueProperties::new(is_set("durable"), is_set("auto_delete"), arguments)))
    }

    /// Binds the exchange to a missing queue, because the management cannot look up exchanges. It reports a missing
    /// exchange first.
    async fn has_exchange(&self, call: Call, name: &str) -> Result<bool> {
        let body = Headers::from_iter([
            ("source", text(name)),
            ("destination_queue", text(MISSING_QUEUE)),
            ("binding_key", text("")),
            ("arguments", Headers::new().into()),
        ]);
        match self.request(call, "POST", "/bindings".to_owned(), Some(body)).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Ok(!error.message().contains("no exchange"))
            }
            Err(error) if error.kind() == ErrorKind::Unauthorized => {
                self.poll_exchange(call, name).await
            }
            other => other.map(|_| true),
        }
    }

    /// Attaches a link to the exchange, which needs only the permission to publish.
    async fn poll_exchange(&self, call: Call, name: &str) -> Result<bool> {
        let target = self.dialect().target(&Address::exchange(name.to_owned(), ""));
        match provisioned::probe(self, call, &target).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            probed => probed.map(|()| true),
        }
    }

    async fn declare_queue(
        &self,
        call: Call,
        queue: &Queue,
        more: Vec<(&'static str, Argument)>,
    ) -> Result<()> {
        let body = Headers::from_iter([
            ("durable", HeaderValue::Bool(queue.durable)),
            ("exclusive", HeaderValue::Bool(queue.exclusive)),
            ("auto_delete", HeaderValue::Bool(queue.auto_delete)),
            ("arguments", arguments(more)),
        ]);
        let path = path(call, "queues", &queue.name)?;
        let turn = self.management_turn(call, QueueRequest::Declare, &queue.name).await?;
        let before = self.exclusive_queues().count();
        let sent =
            self.send(Request { call, method: "PUT", path, body: Some(body.into()) }, turn).await;
        // After an unknown outcome, a lookup must not report this connection's own queue as locked.
        let may_exist = sent.as_ref().err().is_none_or(|it| it.kind() == ErrorKind::Unavailable);
        if queue.exclusive && may_exist {
            self.exclusive_queues().insert(&queue.name);
        } else if queue.exclusive && sent.as_ref().is_err_and(|it| it.kind() == ErrorKind::Locked) {
            self.exclusive_queues().remove(&queue.name, before);
        }
        sent.map(drop)
    }

    async fn declare_exchange(&self, call: Call, exchange: &Exchange) -> Result<()> {
        let body = Headers::from_iter([
            ("type", text(&exchange.kind.to_string())),
            ("durable", HeaderValue::Bool(exchange.durable)),
            ("auto_delete", HeaderValue::Bool(exchange.auto_delete)),
            ("internal", HeaderValue::Bool(exchange.internal)),
            ("arguments", arguments(exchange_arguments(exchange))),
        ]);
        let path = path(call, "exchanges", &exchange.name)?;
        self.request(call, "PUT", path, Some(body)).await.map(drop)
    }

    async fn bind(&self, call: Call, binding: &Binding) -> Result<()> {
        let (destination, name) = match &binding.target {
            Target::Queue(name) => ("destination_queue", name),
            Target::Exchange(name) => ("destination_exchange", name),
        };
        let body = Headers::from_iter([
            ("source", text(&binding.exchange)),
            (destination, text(name)),
            ("binding_key", text(&binding.key)),
            ("arguments", binding.arguments.clone().into()),
        ]);
        self.request(call, "POST", "/bindings".to_owned(), Some(body)).await.map(drop)
    }

    async fn unbind(&self, call: Call, binding: &Binding) -> Result<()> {
        let [source, target, key] = binding_parts(binding);
        if binding.arguments.is_empty() {
            let path = format!("/bindings/{source};{target};{key};args=");
            return self.request(call, "DELETE", path, None).await.map(drop);
        }
        // The path of a binding with arguments contains a hash of the broker.
        for path in self.binding_paths(call, binding).await? {
            self.request(call, "DELETE", path, None).await?;
        }
        Ok(())
    }

    async fn shows_binding(&self, call: Call, binding: &Binding) -> bool {
        self.binding_paths(call, binding).await.is_ok_and(|paths| !paths.is_empty())
    }

    async fn delete_queue(&self, call: Call, name: &str) -> Result<()> {
        let path = path(call, "queues", name)?;
        let turn = self.management_turn(call, QueueRequest::Delete, name).await?;
        let exclusive = self.exclusive_queues();
        let before = exclusive.count();
        match self.send(Request { call, method: "DELETE", path, body: None }, turn).await {
            // The reason is a stack trace.
            Err(error) if error.message().contains("{badrpc,nodedown}") => {
                return Err(undeletable_queue(call.operation));
            }
            deleted => deleted?,
        };
        self.turns().forget(name);
        exclusive.remove(name, before);
        Ok(())
    }

    async fn delete_exchange(&self, call: Call, name: &str) -> Result<()> {
        self.request(call, "DELETE", path(call, "exchanges", name)?, None).await.map(drop)
    }

    async fn purge(&self, call: Call, name: &str) -> Result<u64> {
        let path = format!("{}/messages", path(call, "queues", name)?);
        let turn = self.management_turn(call, QueueRequest::Purge, name).await?;
        let purged = self.send(Request { call, method: "DELETE", path, body: None }, turn).await?;
        Ok(number(&purged.body, "message_count"))
    }
}

/// Whether two tables have the same entries, in any order.
fn are_equal(found: &Headers, wanted: &Headers) -> bool {
    found.len() == wanted.len() && wanted.iter().all(|(name, value)| found.get(name) == Some(value))
}

#[cfg(test)]
mod tests {
    use std::{env, time::Duration};

    use postrider_core::{ConsumerOptions, Topology, Transport};

    use super::*;
    use crate::Amqp10;

    #[test]
    fn a_valid_request_that_the_node_fails_can_be_retried() {
        let (queue, node) = ("queue 'q' in vhost '/'", "on node 'a@b'");
        for why in [
            format!("Cannot declare quorum {queue} {node} with leader {node}: cluster_not_formed"),
            format!("Cannot declare a queue '{queue}' {node}: not_found"),
            format!(
                "Could not declare {queue} {node} because the metadata store operation timed out"
            ),
            format!("Cannot delete {queue} {node}: coordinator_unavailable"),
        ] {
            assert_eq!(kind_of(400, &why), ErrorKind::Unavailable, "{why}");
        }
        for why in [
            format!(
                "Cannot declare a queue '{queue}' of type 't' {node}: the corresponding feature flag is disabled"
            ),
            format!("Cannot delete protected {queue}."),
            format!("invalid property 'auto-delete' for {queue}"),
        ] {
            assert_eq!(kind_of(400, &why), ErrorKind::Invalid, "{why}");
        }
    }

    #[tokio::test]
    #[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
    async fn refuses_names_that_are_path_segments() {
        let url = env::var("POSTRIDER_AMQP10_URL");
        let url = url.expect("run eval \"$(scripts/brokers up --all)\" first");
        let transport = Amqp10::connect(&url).await.unwrap();
        let refused = |outcome: Result<()>| {
            assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Unsupported);
        };
        for name in [".", ".."] {
            let queue = Topology::new().queue(Queue::classic(name));
            let exchange = Topology::new().exchange(Exchange::topic(name));
            refused(transport.declare(&queue).await);
            refused(transport.remove(&queue).await);
            refused(transport.declare(&exchange).await);
            refused(transport.remove(&exchange).await);
            refused(transport.queue_info(name).await.map(drop));
            refused(transport.purge(name).await.map(drop));
            refused(transport.consumer(name, ConsumerOptions::default()).await.map(drop));
        }
        transport.close(Duration::from_secs(30)).await.unwrap();
    }
}
