//! Checks for requests that are sent later, or again.

use postrider_core::{Address, Error, ErrorKind, MAX_NAME_BYTES};
use serde::Serialize;

use super::RpcClient;
use crate::rpc::{RpcError, bus::Bus, wire};

impl RpcClient {
    /// Returns whether the last call has found the queue of `service` without consumers, on a broker whose nodes are restarted
    /// in turn. Its servers may then be waiting for their node.
    pub(crate) fn awaits_servers(&self, service: &str) -> bool {
        let inner = &*self.inner;
        inner.transport.capabilities().cluster
            && inner.availability.lacks_consumers(&inner.naming.rpc_queue(service))
    }

    /// Returns the error of a call that could never be sent.
    pub(crate) fn check_call(
        &self,
        service: &str,
        method: &str,
        params: &impl Serialize,
    ) -> Result<(), RpcError> {
        let inner = &*self.inner;
        Address::queue(inner.naming.rpc_queue(service)).check("call")?;
        if method.len() > MAX_NAME_BYTES {
            let reason =
                format!("the method has {} bytes; the maximum is {MAX_NAME_BYTES}", method.len());
            return Err(Error::new(ErrorKind::Invalid, "call", reason).into());
        }
        let now = inner.env().timestamp();
        inner.check_size(
            &wire::encode_request(inner.codec, inner.limits, method, params, now)?.bytes,
        )
    }

    /// As [`check_call`](Self::check_call), for a request to a bus.
    pub(crate) fn check_bus_call(
        &self,
        bus: Bus,
        request_type: &str,
        body: &impl Serialize,
    ) -> Result<(), RpcError> {
        let inner = &*self.inner;
        Address::exchange(bus.exchange(&inner.naming), bus.routing_key(request_type))
            .check("call")?;
        inner.check_size(&inner.codec.encode_within(body, inner.limits)?)
    }
}
