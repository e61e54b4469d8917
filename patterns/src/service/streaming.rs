//! A stream receiver as a part of a service.

use std::sync::Arc;

use postrider_core::{Result, Transport};

use super::{
    host::Service,
    part::{Part, Starting, starting},
    patterns::{CALLERS_WAIT, consumers},
};
use crate::{consumer::ConsumerPlan, streaming::StreamReceiver};

impl Service {
    /// Adds a stream receiver, named `streams {queue}`. Requires the feature `streaming`.
    pub fn receiver(self, receiver: StreamReceiver) -> Self {
        self.add(receiver)
    }
}

consumers! {
    StreamReceiver: |it: &StreamReceiver| format!("streams {}", it.service()), Some(CALLERS_WAIT);
}
