use bytes::Bytes;
use postrider_core::Message;
use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, IgnoredAny},
};

use super::{TaskProgress, TaskStatus};
use crate::{
    codec::{Codec, CodecError, Layout, Limits},
    error::{ErrorClass, HandlerError, shorten},
};

pub(super) const REPORT: &str = "postrider.task.report";

/// Why a task is acknowledged without its handler.
#[derive(Debug)]
pub(super) enum Skipped {
    Cancelled,
    Duplicate,
    /// It was completed before, with this final report.
    Done(Result<Bytes, CodecError>),
}

#[derive(Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
enum State {
    Running,
    Progress,
    Retrying,
    Done,
    Failed,
    Cancelled,
    Duplicate,
}

#[derive(Serialize)]
struct ReportBody<'a, R> {
    state: State,
    attempt: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    progress: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<ErrorBody<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<&'a R>,
    /// Qualifies `Running`, which is the state of a postponed task on the wire.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    postponed: bool,
}

#[derive(Serialize)]
struct ErrorBody<'a> {
    class: &'a str,
    code: &'a str,
    message: &'a str,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum TaskEvent<'a> {
    Running,
    Progress(f64, &'a str),
    Retrying,
    Postponed,
    Failed(&'a HandlerError),
    Cancelled,
    Duplicate,
}

pub(super) fn encode(
    codec: Codec,
    limits: Limits,
    attempt: u32,
    event: TaskEvent<'_>,
) -> Result<Bytes, CodecError> {
    let mut body = ReportBody::<()> {
        state: State::Running,
        attempt,
        progress: None,
        message: None,
        error: None,
        result: None,
        postponed: matches!(event, TaskEvent::Postponed),
    };
    body.state = match event {
        TaskEvent::Running | TaskEvent::Postponed => State::Running,
        TaskEvent::Progress(fraction, message) => {
            body.progress = Some(fraction);
            body.message = Some(shorten(message));
            State::Progress
        }
        TaskEvent::Retrying => State::Retrying,
        TaskEvent::Failed(error) => {
            body.error = Some(ErrorBody {
                class: error.class().as_str(),
                code: error.code(),
                message: shorten(error.message()),
            });
            State::Failed
        }
        TaskEvent::Cancelled => State::Cancelled,
        TaskEvent::Duplicate => State::Duplicate,
    };
    codec.encode_within(&body, limits)
}

pub(super) fn encode_done<R: Serialize>(
    codec: Codec,
    limits: Limits,
    attempt: u32,
    result: Option<&R>,
) -> Result<Bytes, CodecError> {
    let state = State::Done;
    let body = ReportBody {
        state,
        attempt,
        progress: None,
        message: None,
        error: None,
        result,
        postponed: false,
    };
    codec.encode_within(&body, limits)
}

/// What precedes the result, which is the last field of a report, and what follows it.
const fn around_result(codec: Codec) -> (&'static [u8], &'static [u8]) {
    match codec {
        Codec::Json => (b"\"result\":", b"}"),
        Codec::MessagePack => (b"\xa6result", b""),
    }
}

fn result_start(codec: Codec, report: &[u8]) -> Option<usize> {
    let (name, _) = around_result(codec);
    report.windows(name.len()).position(|bytes| bytes == name).map(|start| start + name.len())
}

/// Returns the result of a report of [`encode_done`], as it is encoded there.
pub(super) fn result_of(codec: Codec, report: &[u8]) -> Result<Option<Bytes>, CodecError> {
    let Some(start) = result_start(codec, report) else { return Ok(None) };
    let result = &report[start..];
    let result = result.strip_suffix(around_result(codec).1).unwrap_or(result);
    // A worker in another language may order the fields differently.
    codec.parse::<IgnoredAny>(result)?;
    Ok(Some(Bytes::copy_from_slice(result)))
}

/// As [`encode_done`], for a result that is encoded already.
pub(super) fn encode_with_result(
    codec: Codec,
    attempt: u32,
    result: &[u8],
) -> Result<Bytes, CodecError> {
    let empty = encode_done(codec, Limits::default(), attempt, Some(&()))?;
    let head = &empty[..result_start(codec, &empty).unwrap_or_default()];
    Ok([head, result, around_result(codec).1].concat().into())
}

#[derive(Deserialize)]
struct ReportHead {
    state: State,
    #[serde(default)]
    attempt: u32,
    #[serde(default)]
    progress: Option<f64>,
    #[serde(default)]
    message: Option<String>,
    #[serde(default)]
    error: Option<ErrorHead>,
    #[serde(default)]
    postponed: bool,
}

#[derive(Deserialize)]
struct ErrorHead {
    class: String,
    code: String,
    message: String,
}

#[derive(Debug, PartialEq)]
pub(super) enum ReceivedReport {
    Status(u32, TaskStatus),
    Progress(u32, TaskProgress),
}

pub(super) fn decode(message: &Message, limits: Limits) -> Result<ReceivedReport, CodecError> {
    let codec = Codec::of(message.content_type.as_deref(), &message.body)?;
    let head: ReportHead = codec.read_own(&message.body, limits)?;
    let attempt = head.attempt;
    let status = match head.state {
        State::Running if head.postponed => TaskStatus::Queued,
        State::Running => TaskStatus::Running { attempt },
        State::Retrying => TaskStatus::Retrying { attempt },
        State::Progress => {
            let fraction = within_bounds(head.progress.unwrap_or_default());
            let message = head.message.unwrap_or_default();
            return Ok(ReceivedReport::Progress(attempt, TaskProgress { fraction, message }));
        }
        State::Done => TaskStatus::Done,
        State::Failed => TaskStatus::Failed(failure(head.error)),
        State::Cancelled => TaskStatus::Cancelled,
        State::Duplicate => TaskStatus::Duplicate,
    };
    Ok(ReceivedReport::Status(attempt, status))
}

fn failure(error: Option<ErrorHead>) -> HandlerError {
    let Some(ErrorHead { class, code, message }) = error else {
        return HandlerError::internal("the worker reported no reason");
    };
    let class = class.parse().unwrap_or(ErrorClass::Internal);
    HandlerError::new(class, message).with_code(code)
}

pub(super) fn within_bounds(fraction: f64) -> f64 {
    if fraction.is_nan() { 0.0 } else { fraction.clamp(0.0, 1.0) }
}

const LAYOUT: Layout = Layout {
    marker: "state",
    payload: "result",
    others: &["attempt", "progress", "message", "error"],
    may_be_flat: false,
};

pub(super) fn decode_result<R: DeserializeOwned>(
    message: &Message,
    limits: Limits,
) -> Result<R, CodecError> {
    let codec = Codec::of(message.content_type.as_deref(), &message.body)?;
    LAYOUT.read(codec, limits, &message.body)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn received(codec: Codec, body: Bytes) -> (Message, ReceivedReport) {
        let report = Message::new(body).with_content_type(codec.content_type());
        let received = decode(&report, Limits::default()).unwrap();
        (report, received)
    }

    #[test]
    fn decodes_encoded_reports() {
        let limits = Limits::default();
        let error = HandlerError::invalid("no such file").with_code("NO_FILE");
        for codec in [Codec::Json, Codec::MessagePack] {
            for (event, expected) in [
                (TaskEvent::Running, TaskStatus::Running { attempt: 2 }),
                (TaskEvent::Retrying, TaskStatus::Retrying { attempt: 2 }),
                (TaskEvent::Failed(&error), TaskStatus::Failed(error.clone())),
                (TaskEvent::Cancelled, TaskStatus::Cancelled),
                (TaskEvent::Duplicate, TaskStatus::Duplicate),
            ] {
                let body = encode(codec, limits, 2, event).unwrap();
                assert_eq!(received(codec, body).1, ReceivedReport::Status(2, expected));
            }
            let body = encode(codec, limits, 1, TaskEvent::Progress(0.5, "half")).unwrap();
            let progress = TaskProgress { fraction: 0.5, message: "half".to_owned() };
            assert_eq!(received(codec, body).1, ReceivedReport::Progress(1, progress));
            let body = encode_done(codec, limits, 1, Some(&7_u32)).unwrap();
            let (report, done) = received(codec, body);
            assert_eq!(done, ReceivedReport::Status(1, TaskStatus::Done));
            assert_eq!(decode_result::<u32>(&report, limits).unwrap(), 7);
            let body = encode_done::<()>(codec, limits, 1, None).unwrap();
            let (report, _done) = received(codec, body);
            decode_result::<()>(&report, limits).unwrap();
            decode_result::<u32>(&report, limits).unwrap_err();
        }
    }

    #[test]
    fn moves_encoded_results_out_of_reports_and_back() {
        let (limits, result) = (Limits::default(), BTreeMap::from([("result", vec!["result"])]));
        for codec in [Codec::Json, Codec::MessagePack] {
            let report = encode_done(codec, limits, 3, Some(&result)).unwrap();
            let body = result_of(codec, &report).unwrap().unwrap();
            assert_eq!(body, codec.encode(&result).unwrap());
            assert_eq!(encode_with_result(codec, 3, &body).unwrap(), report);
            let without = encode_done::<()>(codec, limits, 3, None).unwrap();
            assert_eq!(result_of(codec, &without).unwrap(), None);
        }
        result_of(Codec::Json, br#"{"result":1,"state":"done"}"#).unwrap_err();
    }

    #[test]
    fn limits_progress_to_its_range() {
        for (fraction, expected) in [(-1.0, 0.0), (0.25, 0.25), (7.0, 1.0), (f64::NAN, 0.0)] {
            assert!((within_bounds(fraction) - expected).abs() < f64::EPSILON);
        }
    }
}
