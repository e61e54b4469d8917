use std::{borrow::Cow, time::Duration};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use postrider_core::{Escaped, HeaderValue, Message};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{RejectionDetail, RpcError};
use crate::{
    codec::{Body, Codec, CodecError, Enclosed, Layout, Limits, Payload},
    error::{ErrorClass, HandlerError},
    message::{format_time, headers},
};

pub(super) const REQUEST: Layout =
    Layout { marker: "method", payload: "params", others: &["timestamp"], may_be_flat: false };

const REPLY: Layout =
    Layout { marker: "status", payload: "data", others: &["message", "code"], may_be_flat: false };

#[derive(Serialize)]
struct RequestBody<'a, P: ?Sized> {
    method: &'a str,
    params: &'a P,
    timestamp: String,
}

pub(super) fn encode_request<P: Serialize + ?Sized>(
    codec: Codec,
    limits: Limits,
    method: &str,
    params: &P,
    timestamp: DateTime<Utc>,
) -> Result<Body, CodecError> {
    let timestamp = format_time(timestamp);
    let params = &Enclosed::new(params);
    params.encode(codec, limits, &RequestBody { method, params, timestamp })
}

/// The part of a request that is decoded before its parameters. The timestamp may have any type.
#[derive(Deserialize)]
pub(super) struct RequestHead<'a> {
    #[serde(borrow)]
    pub(super) method: Cow<'a, str>,
    /// Only commands have it.
    #[serde(skip)]
    pub(super) command_id: Option<Cow<'a, str>>,
}

impl RequestHead<'_> {
    pub(super) fn into_owned(self) -> RequestHead<'static> {
        let command_id = self.command_id.map(|id| id.into_owned().into());
        RequestHead { method: self.method.into_owned().into(), command_id }
    }
}

#[derive(Serialize)]
struct Success<'a, R> {
    status: &'a str,
    data: &'a R,
}

pub(super) fn encode_success<R: Serialize>(
    codec: Codec,
    limits: Limits,
    data: &R,
) -> Result<Body, CodecError> {
    let data = &Enclosed::new(data);
    data.encode(codec, limits, &Success { status: "success", data })
}

#[derive(Serialize)]
struct Failure<'a> {
    status: &'a str,
    message: &'a str,
    code: &'a str,
}

pub(super) fn encode_error(
    codec: Codec,
    limits: Limits,
    code: &str,
    message: &str,
) -> Result<Bytes, CodecError> {
    let status = "error";
    codec.encode_within(&Failure { status, message, code }, limits)
}

pub(super) fn with_error_headers(
    mut message: Message,
    codec: Codec,
    error: &HandlerError,
) -> Message {
    message.headers.set(headers::ERROR_CLASS, error.class().as_str());
    error.earlier_runs().add_to(&mut message.headers);
    match error.detail().map(|detail| detail.header(codec)) {
        Some(Ok(detail)) => message.headers.set(headers::ERROR_DETAIL, detail),
        Some(Err(failed)) => {
            tracing::error!(
                error = %Escaped(&error), failed = %Escaped(&failed),
                "domain error sent without its value"
            );
        }
        None => {}
    }
    match error.retry_after() {
        Some(time) => {
            let millis = i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
            message.with_header(headers::RETRY_AFTER_MS, millis)
        }
        None => message,
    }
}

#[derive(Deserialize)]
struct ReplyHead<'a> {
    #[serde(borrow)]
    status: Cow<'a, str>,
    #[serde(default)]
    message: Option<String>,
    #[serde(default)]
    code: Option<Code>,
}

/// Services in other languages may send numbers.
#[derive(Deserialize)]
#[serde(untagged)]
enum Code {
    Text(String),
    Number(i64),
}

pub(super) fn decode_reply<R: DeserializeOwned>(
    message: &Message,
    limits: Limits,
) -> Result<R, RpcError> {
    let codec = match Codec::of(message.content_type.as_deref(), &message.body) {
        Err(_) if message.headers.get(headers::ERROR_CLASS).is_none() => {
            return Ok(Payload::of(message, &REPLY, limits).read()?);
        }
        codec => codec?,
    };
    let body = codec.unpack(&message.body, limits)?;
    let head: ReplyHead<'_> = codec.parse_own(&body)?;
    match &*head.status {
        "success" => Ok(REPLY.read(codec, limits, &body)?),
        "error" => {
            let code = head.code.map(|code| match code {
                Code::Text(code) => code,
                Code::Number(number) => number.to_string(),
            });
            Err(reply_error(message, codec, code, head.message.unwrap_or_default()))
        }
        other => Err(RpcError::Failed {
            class: ErrorClass::Unknown,
            code: ErrorClass::Unknown.as_str().to_owned(),
            message: format!("the reply has the unknown status '{other}'"),
            retry_after: None,
        }),
    }
}

/// Returns the error in a reply. Without a class header, the class follows from the code: either
/// the code is the name of a class, or the error is a rejection.
pub(super) fn reply_error(
    reply: &Message,
    codec: Codec,
    code: Option<String>,
    message: String,
) -> RpcError {
    let class = reply
        .headers
        .get(headers::ERROR_CLASS)
        .and_then(HeaderValue::as_text)
        .or(code.as_deref())
        .map_or(Ok(ErrorClass::Unknown), str::parse)
        .unwrap_or(ErrorClass::Rejected);
    let code = code.unwrap_or_else(|| class.as_str().to_owned());
    if class == ErrorClass::Rejected {
        let detail = reply.headers.get(headers::ERROR_DETAIL);
        let detail = detail.and_then(|detail| RejectionDetail::of(codec, detail));
        return RpcError::Rejected { code, message, detail };
    }
    let retry_after = reply
        .headers
        .get(headers::RETRY_AFTER_MS)
        .and_then(HeaderValue::as_int)
        .and_then(|millis| u64::try_from(millis).ok())
        .map(Duration::from_millis);
    RpcError::Failed { class, code, message, retry_after }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_replies_without_headers() {
        let decode = |body| decode_reply::<u32>(&Message::new(body), Limits::default());
        assert_eq!(decode(r#"{"status":"success","data":7}"#).unwrap(), 7);
        let unit = Message::new(r#"{"status":"success"}"#);
        decode_reply::<()>(&unit, Limits::default()).unwrap();
        assert!(matches!(
            decode(r#"{"status":"error","message":"no","code":404}"#),
            Err(RpcError::Rejected { code, .. }) if code == "404"
        ));
        assert!(matches!(
            decode(r#"{"status":"error","message":"later","code":"TRANSIENT"}"#),
            Err(RpcError::Failed { class: ErrorClass::Transient, .. })
        ));
        assert!(matches!(
            decode(r#"{"status":"error","message":"no"}"#),
            Err(RpcError::Failed { class: ErrorClass::Unknown, .. })
        ));
        assert!(matches!(
            decode(r#"{"status":"success","data":"seven"}"#),
            Err(RpcError::Codec(_))
        ));
        assert!(matches!(decode(r#"{"status":"odd"}"#), Err(RpcError::Failed { .. })));
    }

    #[test]
    fn headers_contain_class_and_retry_time() {
        let error = HandlerError::throttled("full", Duration::from_millis(1_500));
        let body = encode_error(Codec::Json, Limits::default(), "QUOTA", "full").unwrap();
        let message = with_error_headers(Message::new(body), Codec::Json, &error);
        let decoded = decode_reply::<u32>(&message, Limits::default()).unwrap_err();
        assert_eq!(decoded.class(), ErrorClass::Throttled);
        assert_eq!(decoded.code(), "QUOTA");
        assert_eq!(decoded.retry_after(), Some(Duration::from_millis(1_500)));
    }

    #[test]
    fn parameters_may_be_missing_for_a_method_without_any() {
        #[derive(Deserialize)]
        struct None {}
        let limits = Limits::default();
        for body in [r#"{"method":"m"}"#, r#"{"method":"m","params":null}"#] {
            let body = body.as_bytes();
            REQUEST.read::<()>(Codec::Json, limits, body).unwrap();
            REQUEST.read::<None>(Codec::Json, limits, body).unwrap();
            assert!(REQUEST.read::<u32>(Codec::Json, limits, body).is_err());
        }
    }
}
