//! The messages of a receiving link, and its credit: AMQP 1.0 part 2, section 2.6.7.

use std::{fmt, sync::Arc};

use bytes::{Bytes, BytesMut};
use fe2o3_amqp_types::performatives::Flow;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::{
    disposition::DeliveryRange,
    session::{Output, Place, Session},
    transfer::Transfer,
};

/// A delivery ID, and the encoded message.
pub(crate) type Arrived = (u32, Bytes);

/// Takes the messages of a link. It runs in the task that reads the socket, so it must not block.
pub(crate) trait Sink: fmt::Debug + Send + Sync {
    /// Leaves `messages` empty.
    fn receive(&self, messages: &mut Vec<Arrived>);

    /// The broker has taken deliveries back, possibly those of another link of the session.
    fn released(&self, _range: DeliveryRange) {}
}

impl Sink for mpsc::UnboundedSender<Arrived> {
    fn receive(&self, messages: &mut Vec<Arrived>) {
        messages.drain(..).for_each(|message| self.send(message).unwrap_or_default());
    }
}

#[derive(Debug, Default)]
pub(super) struct Receiving {
    pub(super) place: Option<Place>,
    pub(super) sink: Option<Arc<dyn Sink>>,
    pub(super) delivery_count: u32,
    /// The number of messages that the link may have received in all.
    pub(super) limit: u64,
    received: u64,
    /// A credit that the broker has yet to confirm.
    echo: Option<(u32, CancellationToken)>,
    incomplete: Option<(u32, BytesMut)>,
}

impl Receiving {
    /// Sends the credit. The token is cancelled when the broker has confirmed it.
    pub(super) fn grant(
        &mut self,
        echo: Option<CancellationToken>,
        session: &mut Session,
        output: &mut Output,
    ) {
        let Some(Place { channel, handle }) = self.place else { return };
        let credit = u32::try_from(self.limit.saturating_sub(self.received)).unwrap_or(u32::MAX);
        let flow = session.flow(Some((handle, self.delivery_count, credit)));
        output.frame(channel, &Flow { echo: echo.is_some(), ..flow });
        if let Some(echo) = echo {
            self.echo = Some((credit, echo));
        }
    }

    pub(super) fn apply(&mut self, flow: &Flow, session: &mut Session, output: &mut Output) {
        if let Some((_, echo)) = self.echo.take_if(|(credit, _)| flow.link_credit == Some(*credit))
        {
            echo.cancel();
        }
        if flow.echo {
            self.grant(None, session, output);
        }
    }

    /// Returns a message after its last transfer.
    pub(super) fn receive(
        &mut self,
        transfer: &Transfer<'_>,
        session: &mut Session,
        output: &mut Output,
    ) -> Option<Arrived> {
        let (incomplete, delivery) =
            (self.incomplete.take(), transfer.delivery.unwrap_or_default());
        if transfer.aborted {
            self.delivery_count = self.delivery_count.wrapping_add(1);
            // It has used a credit, which no settlement would return.
            self.grant(None, session, output);
            return None;
        }
        let arrived = if incomplete.is_none() && !transfer.more {
            (delivery, Bytes::copy_from_slice(transfer.payload))
        } else {
            let (delivery, mut message) = incomplete.unwrap_or_else(|| (delivery, BytesMut::new()));
            message.extend_from_slice(transfer.payload);
            if transfer.more {
                self.incomplete = Some((delivery, message));
                return None;
            }
            (delivery, message.freeze())
        };
        self.delivery_count = self.delivery_count.wrapping_add(1);
        self.received += 1;
        Some(arrived)
    }
}
