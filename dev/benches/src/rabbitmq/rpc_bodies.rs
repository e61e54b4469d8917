//! The bodies of calls without Postrider: the bare payload, or with `is_encoded` its wire format.

use bytes::Bytes;
use chrono::SecondsFormat;
use postrider_core::Env;
use postrider_patterns::Request;
use serde::{Deserialize, Serialize};

use crate::{BODY, echo::Echo};

#[derive(Serialize, Deserialize)]
struct EchoBody {
    method: String,
    params: Echo,
    timestamp: String,
}

#[derive(Serialize, Deserialize)]
struct EchoReply {
    status: String,
    data: Bytes,
}

pub(super) fn request(is_encoded: bool) -> Vec<u8> {
    if !is_encoded {
        return BODY.to_vec();
    }
    let request = EchoBody {
        method: Echo::METHOD.into(),
        params: Echo { body: Bytes::copy_from_slice(&BODY) },
        timestamp: Env::system().timestamp().to_rfc3339_opts(SecondsFormat::Millis, true),
    };
    rmp_serde::to_vec_named(&request).expect("encoded")
}

pub(super) fn reply(is_encoded: bool, request: Vec<u8>) -> Vec<u8> {
    if !is_encoded {
        return request;
    }
    let request: EchoBody = rmp_serde::from_slice(&request).expect("decoded");
    let reply = EchoReply { status: "success".into(), data: request.params.body };
    rmp_serde::to_vec_named(&reply).expect("encoded")
}

pub(super) fn check(is_encoded: bool, reply: &[u8]) {
    let decoded = is_encoded.then(|| rmp_serde::from_slice::<EchoReply>(reply).expect("decoded"));
    assert_eq!(decoded.map_or(reply.len(), |it| it.data.len()), BODY.len());
}
