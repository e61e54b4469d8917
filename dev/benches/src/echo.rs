//! The measured RPC call, and its messages for clients without Postrider.

use bytes::Bytes;
use postrider_patterns::Request;
use serde::{Deserialize, Serialize};

/// Returns its body.
#[derive(Debug, Serialize, Deserialize)]
pub struct Echo {
    /// 256 bytes.
    pub body: Bytes,
}

impl Request for Echo {
    const METHOD: &'static str = "echo";
    type Reply = Bytes;
}

#[derive(Serialize, Deserialize)]
pub(crate) struct EchoBody {
    pub(crate) method: String,
    pub(crate) params: Echo,
    pub(crate) timestamp: String,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct EchoReply {
    pub(crate) status: String,
    pub(crate) data: Bytes,
}
