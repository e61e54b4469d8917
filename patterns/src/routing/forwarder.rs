use std::{collections::VecDeque, sync::Arc};

use postrider_core::{Address, Capabilities, Confirm, Envelope, Error, Headers, Publisher, Result};

use super::{flow::FlowCounters, inbound::Inbound};
use crate::{
    error::{HandlerError, codes},
    io::SentRoutes,
    message::{RouteKind, headers},
    telemetry,
};

const WINDOW: usize = 256;

#[derive(Debug)]
pub(super) struct Forwarder {
    pub(super) publisher: Arc<dyn Publisher>,
    pub(super) capabilities: Capabilities,
    pub(super) max_hops: u32,
    pub(super) counters: Arc<FlowCounters>,
    pub(super) sent: Arc<SentRoutes>,
}

impl Forwarder {
    /// Fails at the maximum, which ends routing loops.
    pub(super) fn next_hop(&self, inbound: &Inbound) -> std::result::Result<i64, HandlerError> {
        let hops = inbound.hops();
        if hops < i64::from(self.max_hops) {
            return Ok(hops + 1);
        }
        let why = format!("the message has passed {hops} routers; there may be a routing loop");
        Err(HandlerError::unsupported(why).with_code(codes::TOO_MANY_HOPS))
    }

    /// After a failure, some addresses may have received the message.
    pub(super) async fn forward(
        &self,
        inbound: &Inbound,
        addresses: Vec<Address>,
    ) -> std::result::Result<(), HandlerError> {
        let hops = Headers::from_iter([(headers::HOPS, self.next_hop(inbound)?)]);
        let message = inbound.message().republished(&hops, &self.capabilities);
        let copy = |address| Envelope::new(address, message.clone());
        Ok(self.send(addresses.into_iter().map(copy)).await?)
    }

    /// After a failure, sends no more, but still waits for the confirms of the sent messages.
    pub(super) async fn send(
        &self,
        envelopes: impl Iterator<Item = Envelope> + Send,
    ) -> Result<()> {
        let mut outstanding = VecDeque::new();
        let mut failed = None;
        for mut envelope in envelopes {
            telemetry::write_current(&mut envelope.message);
            if outstanding.len() >= WINDOW
                && let Some(oldest) = outstanding.pop_front()
                && let Err(error) = self.verdict(oldest).await
            {
                failed = Some(error);
                break;
            }
            self.sent.add_envelope(RouteKind::Message, &envelope);
            let address = envelope.address.clone();
            match self.publisher.send(envelope).await {
                Ok(confirm) => outstanding.push_back((address, confirm)),
                Err(error) => {
                    failed = Some(error.with_context("address", address.to_string()));
                    break;
                }
            }
        }
        for sent in outstanding {
            if let Err(error) = self.verdict(sent).await {
                failed.get_or_insert(error);
            }
        }
        failed.map_or(Ok(()), Err)
    }

    async fn verdict(&self, (address, confirm): (Address, Confirm)) -> Result<()> {
        let verdict = confirm.await.into_result();
        verdict
            .map_err(|error| blame_address(error).with_context("address", address.to_string()))?;
        self.counters.sent.add(1);
        Ok(())
    }
}

/// A message may have chosen an exchange that will never accept it. That counts as a failure, as a missing queue does.
fn blame_address(error: Error) -> Error {
    let causes = [
        "no exchange",
        "' does not exist",
        "internal exchange",
        "' is internal",
        "cannot publish to",
    ];
    if causes.iter().any(|cause| error.message().contains(cause)) {
        return error.with_outage_mark(false);
    }
    error
}
