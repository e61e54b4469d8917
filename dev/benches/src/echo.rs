//! The measured RPC call.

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
