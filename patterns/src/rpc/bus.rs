//! Commands and queries: requests with other bodies, which an exchange routes to the services by their types.

use std::borrow::Cow;

use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{HeaderValue, Message};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    RpcError,
    wire::{self, RequestHead},
};
pub(crate) use crate::consumer::{Bus, Format};
use crate::{
    codec::{Body, Codec, CodecError, Layout, Limits, Payload, keeping_plain},
    consumer::Context,
    message::{Naming, RouteKind, format_time, headers},
};

impl Bus {
    pub(super) const fn route_kind(self) -> RouteKind {
        match self {
            Self::Commands => RouteKind::Command,
            Self::Queries => RouteKind::Query,
        }
    }

    pub(crate) fn exchange(self, naming: &Naming) -> String {
        match self {
            Self::Commands => naming.command_exchange(),
            Self::Queries => naming.query_exchange(),
        }
    }

    pub(super) fn queue(self, naming: &Naming, service: &str, request_type: &str) -> String {
        match self {
            Self::Commands => naming.command_queue(service, request_type),
            Self::Queries => naming.query_queue(service),
        }
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Commands => "commands",
            Self::Queries => "queries",
        }
    }

    pub(crate) fn routing_key(self, request_type: &str) -> String {
        format!("{}.{request_type}", self.name())
    }
}

/// The routing key of the result of a command, on the exchange of the commands.
pub(super) const fn result_key(is_success: bool) -> &'static str {
    if is_success { "results.true" } else { "results.false" }
}

#[derive(Serialize)]
pub(crate) struct CommandBody<'a, P, M: ?Sized> {
    pub(crate) command_id: String,
    pub(crate) command_type: &'a str,
    pub(crate) aggregate_id: &'a str,
    pub(crate) data: &'a P,
    pub(crate) timestamp: String,
    pub(crate) metadata: &'a M,
}

#[derive(Serialize)]
pub(crate) struct QueryBody<'a, P> {
    pub(crate) query_id: String,
    pub(crate) query_type: &'a str,
    pub(crate) parameters: &'a P,
    pub(crate) timestamp: String,
}

#[derive(Deserialize)]
struct CommandHead<'a> {
    #[serde(borrow)]
    command_id: Cow<'a, str>,
    #[serde(borrow)]
    command_type: Cow<'a, str>,
}

#[derive(Deserialize)]
struct QueryHead<'a> {
    #[serde(borrow)]
    query_type: Cow<'a, str>,
}

const COMMAND: Layout = Layout {
    marker: "command_type",
    payload: "data",
    others: &["command_id", "aggregate_id", "timestamp", "metadata"],
    may_be_flat: false,
};

const QUERY: Layout = Layout {
    marker: "query_type",
    payload: "parameters",
    others: &["query_id", "timestamp"],
    may_be_flat: false,
};

const REPLY: Layout = Layout {
    marker: "success",
    payload: "data",
    others: &["error", "timestamp", "cached"],
    may_be_flat: false,
};

#[derive(Serialize)]
struct ReplyBody<'a, R> {
    success: bool,
    data: Option<&'a R>,
    error: Option<&'a str>,
    /// Only in replies to commands.
    #[serde(skip_serializing_if = "Option::is_none")]
    timestamp: Option<String>,
    /// Only in replies to queries.
    #[serde(skip_serializing_if = "Option::is_none")]
    cached: Option<bool>,
}

impl<R> ReplyBody<'_, R> {
    fn new(bus: Bus, time: DateTime<Utc>, is_cached: bool) -> Self {
        let (timestamp, cached) = match bus {
            Bus::Commands => (Some(format_time(time)), None),
            Bus::Queries => (None, Some(is_cached)),
        };
        Self { success: true, data: None, error: None, timestamp, cached }
    }
}

impl Format {
    fn layout(self) -> &'static Layout {
        match self.bus {
            None => &wire::REQUEST,
            Some(Bus::Commands) => &COMMAND,
            Some(Bus::Queries) => &QUERY,
        }
    }

    /// The method of a plain body is the type property. Commands need their envelope, which has their ID.
    pub(super) fn decode_head(self, request: &Message) -> Result<RequestHead<'_>, CodecError> {
        let body = self.codec.unpack(&request.body, self.limits)?;
        let head = match &body {
            Cow::Borrowed(body) => self.parse_head(body),
            Cow::Owned(body) => self.parse_head(body).map(RequestHead::into_owned),
        };
        if head.is_err()
            && self.bus != Some(Bus::Commands)
            && let Some(method) = request.message_type.as_deref()
            && self.layout().is_unmarked(self.codec, &body)
        {
            return Ok(RequestHead { method: method.into(), command_id: None });
        }
        head
    }

    fn parse_head(self, body: &[u8]) -> Result<RequestHead<'_>, CodecError> {
        // serde would take the items of a list for the fields.
        if !self.codec.is_map(body) {
            return Err(self.codec.decode_error("the request is not a map"));
        }
        match self.bus {
            None => self.codec.parse_own(body),
            Some(Bus::Commands) => {
                let head: CommandHead<'_> = self.codec.parse_own(body)?;
                Ok(RequestHead { method: head.command_type, command_id: Some(head.command_id) })
            }
            Some(Bus::Queries) => {
                let head: QueryHead<'_> = self.codec.parse_own(body)?;
                Ok(RequestHead { method: head.query_type, command_id: None })
            }
        }
    }

    pub(super) fn params(self, request: &Message) -> Payload<'_> {
        Payload::of(request, self.layout(), self.limits)
    }

    pub(super) fn encode_success<R: Serialize>(
        self,
        context: &Context,
        data: &R,
    ) -> Result<Body, CodecError> {
        let Some(bus) = self.bus else {
            return wire::encode_success(self.codec, self.limits, data);
        };
        let reply = ReplyBody::new(bus, context.env().timestamp(), context.is_cached());
        let reply = ReplyBody { data: Some(data), ..reply };
        let encode = || self.codec.encode_within(&reply, self.limits);
        // The answer to a query is not stored, and may be a row.
        let body = if bus == Bus::Queries { keeping_plain(encode) } else { encode() };
        Ok(Body::new(self.codec, body?))
    }

    pub(super) fn encode_error(
        self,
        code: &str,
        message: &str,
        time: DateTime<Utc>,
    ) -> Result<Bytes, CodecError> {
        let Some(bus) = self.bus else {
            return wire::encode_error(self.codec, self.limits, code, message);
        };
        let reply: ReplyBody<'_, ()> = ReplyBody::new(bus, time, false);
        let reply = ReplyBody { success: false, error: Some(message), ..reply };
        self.codec.encode_within(&reply, self.limits)
    }
}

#[derive(Deserialize)]
struct ReplyHead {
    success: bool,
    #[serde(default)]
    error: Option<String>,
}

pub(super) fn decode_reply<R: DeserializeOwned>(
    message: &Message,
    limits: Limits,
) -> Result<R, RpcError> {
    let codec = Codec::of(message.content_type.as_deref(), &message.body)?;
    let head: ReplyHead = codec.read_own(&message.body, limits)?;
    if head.success {
        return Ok(REPLY.read(codec, limits, &message.body)?);
    }
    let code = message.headers.get(headers::ERROR_CODE).and_then(HeaderValue::as_text);
    let code = code.map(str::to_owned);
    Err(wire::reply_error(message, codec, code, head.error.unwrap_or_default()))
}
