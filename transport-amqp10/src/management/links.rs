//! A pair of management links.
//!
//! They have their own session, because the broker ends it after an invalid or forbidden request.

use fe2o3_amqp::{Receiver, Sender, link::CreditMode, session::SessionHandle};
use fe2o3_amqp_types::{
    definitions::{Fields, ReceiverSettleMode, SenderSettleMode},
    messaging::{Source, Target},
    primitives::{Symbol, Value},
};
use postrider_amqp::Call;
use postrider_core::{Error, ErrorKind, Result};
use tokio::sync::mpsc;

use super::{Request, Response};
use crate::{
    connection::Amqp10Connection,
    error::{detach_error, receiver_ended, receiver_error, sender_error},
    wire::{Arrived, Inbox, MANAGEMENT_LINK, Outbox, RECEIVER_SUFFIX},
};

const ADDRESS: &str = "/management";

/// Link credit for responses.
const CREDIT: u64 = 100;

pub(super) struct Links {
    sender: Sender,
    receiver: Receiver,
    inbox: Inbox,
    outbox: Outbox,
    responses: mpsc::UnboundedReceiver<Arrived>,
    /// Dropping it ends the session.
    session: SessionHandle<()>,
    last_id: u64,
}

impl Links {
    /// `number` must be unique in the connection.
    pub(super) async fn attach(
        connection: &Amqp10Connection,
        call: Call,
        number: u64,
    ) -> Result<Self> {
        let operation = call.operation;
        let mut session = connection.begin(call).await?;
        let name = format!("{MANAGEMENT_LINK}{number}");
        let receiver_name = format!("{name}{RECEIVER_SUFFIX}");
        let (inbox, outbox) =
            (Inbox::new(connection.wire(), &receiver_name), Outbox::new(connection.wire(), None));
        let (sink, responses) = mpsc::unbounded_channel();
        inbox.open(std::sync::Arc::new(sink));
        outbox.expect(&name);
        let properties: Fields =
            [(Symbol::from("paired"), Value::Bool(true))].into_iter().collect();
        let source = || Source::builder().address(ADDRESS).build();
        let target = || Target::builder().address(ADDRESS).build();
        let attached = async {
            let sender = Sender::builder()
                .name(name)
                .source(source())
                .target(target())
                .sender_settle_mode(SenderSettleMode::Settled)
                .receiver_settle_mode(ReceiverSettleMode::First)
                .properties(properties.clone())
                .attach(&mut session)
                .await
                .map_err(|error| sender_error(operation, &error))?;
            let receiver = Receiver::builder()
                .name(receiver_name)
                .source(source())
                .target(target())
                .sender_settle_mode(SenderSettleMode::Settled)
                .receiver_settle_mode(ReceiverSettleMode::First)
                .credit_mode(CreditMode::Manual)
                .properties(properties.clone())
                .attach(&mut session)
                .await
                .map_err(|error| receiver_error(operation, &error))?;
            // Without credit, the broker ends the session at the first request.
            inbox.allow(CREDIT, None);
            Result::Ok((sender, receiver))
        };
        let (sender, receiver) = connection.wait_for(call, attached).await??;
        Ok(Self { sender, receiver, inbox, outbox, responses, session, last_id: 0 })
    }

    pub(super) fn has_ended(&self) -> bool {
        self.session.is_ended()
    }

    /// Sends a request and waits for its response, without a deadline. After an error, the links are unusable.
    pub(super) async fn exchange(&mut self, request: &Request) -> Result<Response> {
        let operation = request.call.operation;
        self.last_id += 1;
        if self.last_id.is_multiple_of(CREDIT / 2) {
            self.inbox.allow(self.last_id + CREDIT, None);
        }
        self.outbox.push(request.encode(self.last_id), None);
        let payload = tokio::select! {
            biased;
            Some((_, payload)) = self.responses.recv() => payload,
            error = receiver_ended(operation, &mut self.receiver) => return Err(error),
            error = self.sender.on_detach() => return Err(detach_error(operation, &error)),
        };
        let why = match Response::decode(&payload) {
            Ok((id, response)) if id == self.last_id => return Ok(response),
            Ok(_) => "the broker answered another request".to_owned(),
            Err(problem) => format!("cannot decode the response of the broker: {problem}"),
        };
        Err(Error::new(ErrorKind::Unavailable, operation, why))
    }
}
