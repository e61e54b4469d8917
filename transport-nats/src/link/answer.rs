//! The answers of JetStream, and their errors.

use postrider_core::{Error, ErrorKind, Result};
use serde_json::Value;

/// The values of `err_code`.
pub(crate) mod code {
    pub(crate) const NO_PEERS: u64 = 10_005;
    pub(crate) const NO_CONSUMER: u64 = 10_014;
    pub(crate) const NO_MESSAGE: u64 = 10_037;
    pub(crate) const NO_STREAM: u64 = 10_059;
    pub(crate) const STREAM_EXISTS: u64 = 10_058;
    pub(crate) const NOT_CLUSTERED: u64 = 10_074;
    pub(crate) const NEEDS_MAX_BYTES: u64 = 10_113;
    pub(crate) const NO_JETSTREAM: [u64; 2] = [10_039, 10_076];
    pub(crate) const TOO_LARGE: [u64; 2] = [10_054, 10_097];
    pub(crate) const WRONG_SEQUENCE: [u64; 2] = [10_071, 10_164];
    /// No leader, no replica, too many requests, or an equal message in progress.
    pub(super) const PASSING: [u64; 5] = [10_008, 10_118, 10_119, 10_167, 10_158];
}

/// Returns the setting that helps against an error.
const fn advice(code: u64) -> Option<&'static str> {
    Some(match code {
        10_002 => "raise `max_file` of the account",
        10_023 => "raise `max_file_store` of the server",
        10_026 => "raise `max_consumers` of the account or the stream",
        10_027 => "raise `max_streams` of the account",
        code::NO_PEERS | 10_047 => {
            "set a lower `max_bytes` in the URL, or raise `max_file_store` of the server or `max_file` of the account"
        }
        code::NOT_CLUSTERED => "set `replicas=1` in the URL",
        10_120 => "set `replicas` in the URL to a number for which the account has storage",
        10_122 => "set a lower `max_bytes` in the URL",
        _ => return None,
    })
}

pub(crate) fn with_advice(why: &str, code: u64) -> String {
    advice(code).map_or_else(|| why.to_owned(), |advice| format!("{why}; {advice}"))
}

/// The JSON that answers a request.
#[derive(Debug)]
pub(crate) struct Answer(Value);

impl Answer {
    pub(crate) fn parse(body: &[u8]) -> Option<Self> {
        serde_json::from_slice(body).ok().map(Self)
    }

    /// Zero without an error.
    pub(crate) fn code(&self) -> u64 {
        self.0["error"]["err_code"].as_u64().unwrap_or(0)
    }

    /// Whether it is a stream's confirm or refusal of a message.
    pub(crate) fn is_of_stream(&self) -> bool {
        self.0["stream"].is_string() && self.0["seq"].is_u64()
    }

    pub(crate) fn refusal(&self) -> Option<&str> {
        self.0["error"]["description"].as_str()
    }

    /// Whether the server reports a temporary error, so that the request should be repeated.
    pub(crate) fn is_passing(&self) -> bool {
        // In NATS 2.12, a leader that has just stepped down refuses a message without a code.
        code::PASSING.contains(&self.code()) || self.refusal() == Some("raft: not leader")
    }

    pub(crate) fn value(self) -> Result<Value> {
        let Some(why) = self.refusal() else { return Ok(self.0) };
        let kind = match self.code() {
            code::NO_STREAM | code::NO_CONSUMER => ErrorKind::NotFound,
            code if code::NO_JETSTREAM.contains(&code) => ErrorKind::Unsupported,
            _ => ErrorKind::Rejected,
        };
        Err(Error::new(kind, "JetStream", with_advice(why, self.code())))
    }

    /// Returns `None` for the error `missing`.
    pub(crate) fn unless(self, missing: u64) -> Result<Option<Value>> {
        if self.code() == missing { Ok(None) } else { self.value().map(Some) }
    }
}

/// The servers of a cluster replicate nothing once their storage is full, not even acknowledgements.
pub(crate) const NO_QUORUM: &str =
    "Does a majority of the servers run, with room below `max_file_store`?";

pub(crate) fn unavailable(why: impl Into<String>) -> Error {
    Error::new(ErrorKind::Unavailable, "JetStream", why.into())
}

pub(crate) fn denied(subject: &str) -> Error {
    Error::new(
        ErrorKind::Unauthorized,
        "JetStream",
        format!("the user may not publish to {subject}"),
    )
}

pub(crate) fn count(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_change_of_the_leader_passes_but_a_full_disk_does_not() {
        let passes = |error: Value| Answer(json!({ "error": error })).is_passing();
        assert!(passes(json!({ "code": 503, "description": "raft: not leader" })));
        assert!(passes(json!({ "code": 503, "err_code": 10_008, "description": "unavailable" })));
        assert!(!passes(json!({ "code": 503, "description": "no space left on device" })));
    }
}
