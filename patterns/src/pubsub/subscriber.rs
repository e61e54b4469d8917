//! The message processor of a subscription.

use std::sync::Arc;

use async_trait::async_trait;
use postrider_core::{DeliveryInfo, Env, Message};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{RawEvent, handler::RegisteredHandler};
use crate::{
    codec::{CodecError, Limits, decoder_advice},
    consumer::{
        Context, Count, Counters, Disposition, HandlerRunner, KeySource, MiddlewareStack, Process,
        Received, catch_panic,
    },
    decoder::{Decoding, Foreign},
    error::{HandlerError, codes},
    message::derived_id,
    version::Choice,
};

pub(super) struct Subscriber {
    pub(super) handlers: Vec<RegisteredHandler>,
    pub(super) ignores_unknown: bool,
    /// Whether it must refuse events with a key.
    pub(super) lacks_order: bool,
    pub(super) decoding: Decoding,
    /// Whether events without a handler are left to other consumers.
    pub(super) shares_queue: bool,
    pub(super) limits: Limits,
    pub(super) middleware: MiddlewareStack,
    pub(super) handler_runner: HandlerRunner,
    pub(super) env: Env,
    pub(super) counters: Arc<Counters>,
    /// Ends the tasks that report gaps and restore bindings.
    pub(super) _background: DropGuard,
}

#[async_trait]
impl Process for Subscriber {
    async fn process(&self, received: &Received<'_>) -> Disposition {
        let Received { envelope: delivered, info, .. } = *received;
        let foreign = match self.decoding.read(delivered, self.limits) {
            Ok(foreign) => foreign,
            Err(error) => return Disposition::DeadLetter(error),
        };
        let (envelope, event) = match &foreign {
            Some(foreign) if !self.handlers.iter().any(|it| it.matches(&foreign.message_type)) => {
                return self.handle_unknown(&foreign.message_type, &foreign.envelope.message, info);
            }
            Some(foreign) => (&foreign.envelope, self.decoded_event(foreign)),
            None => {
                let event = RawEvent::read(delivered, self.limits);
                (delivered, event.map_err(|error| HandlerError::undecodable(&error)))
            }
        };
        let mut event = match event {
            Ok(event) => event,
            Err(error) => return Disposition::DeadLetter(error),
        };
        let choice = match self.choose(&mut event) {
            Ok(choice) => choice,
            Err(error) => return Disposition::NoHandler(HandlerError::undecodable(&error)),
        };
        let handlers = self.handlers.iter().filter(|it| runs(it, &event, choice)).count();
        if handlers == 0 {
            return self.handle_unknown(event.event_type(), &envelope.message, info);
        }
        if self.lacks_order && (envelope.message.key.is_some() || event.aggregate_id().is_some()) {
            let why = format!(
                "no order for the events '{}', which have a key (add `ordered_by_key` or `unordered` to the subscription)",
                event.event_type()
            );
            let error = HandlerError::unsupported(why).with_code(codes::ORDER_NOT_CHOSEN);
            return Disposition::NoHandler(error);
        }
        let context = |cancelled: &CancellationToken| {
            Context::new(Arc::clone(envelope), info.clone(), self.env.clone(), cancelled)
                .with_key_source((handlers > 1).then_some(KeySource::Shared))
        };
        let attempt = |context| catch_panic(self.handle(event, choice, handlers > 1, context));
        self.handler_runner.run(received, &self.middleware, context, attempt).await
    }

    fn middleware(&self) -> Option<&MiddlewareStack> {
        Some(&self.middleware)
    }

    fn handler_runner(&self) -> Option<&HandlerRunner> {
        Some(&self.handler_runner)
    }
}

impl Subscriber {
    /// Fails for an unknown version.
    fn choose(&self, event: &mut RawEvent) -> Result<Choice, CodecError> {
        let tolerance = &self.counters.tolerance;
        self.handlers.iter().try_for_each(|it| it.check_set(event, tolerance))?;
        let named = self.handlers.iter().filter(|it| it.key == event.event_type());
        Choice::among(named.filter_map(RegisteredHandler::accepts), event.labelled(), tolerance)
    }

    fn decoded_event(&self, foreign: &Foreign) -> Result<RawEvent, HandlerError> {
        let now = self.env.timestamp();
        if foreign.not_before.is_some_and(|time| time > now) {
            let why = "the event is not due yet, and only workers can delay messages";
            return Err(HandlerError::unsupported(why));
        }
        Ok(RawEvent::decoded(foreign, foreign.data_at(now)?, self.limits))
    }

    async fn handle(
        &self,
        event: RawEvent,
        choice: Choice,
        has_several: bool,
        context: Context,
    ) -> Result<(), HandlerError> {
        for (index, registered) in self.handlers.iter().enumerate() {
            if !runs(registered, &event, choice) {
                continue;
            }
            let run = || (registered.handler)(event.clone(), context.clone());
            match has_several {
                true => context.unless_handled(self.mark_of(index), run).await?,
                false => run().await?,
            }
        }
        Ok(())
    }

    /// Identifies a handler, also in a release that has added or moved others. Closures of one function have the same name, so
    /// they all get new marks if their number changes.
    fn mark_of(&self, index: usize) -> u64 {
        let RegisteredHandler { key, function, .. } = &self.handlers[index];
        let count = |all: &[RegisteredHandler]| {
            let alike = all.iter().filter(|it| it.key == *key && it.function == *function);
            (alike.count() as u64).to_be_bytes()
        };
        let (before, all) = (count(&self.handlers[..index]), count(&self.handlers));
        derived_id([key.as_bytes(), function.as_bytes(), &before, &all]).as_u64_pair().0
    }

    fn handle_unknown(
        &self,
        event_type: &str,
        message: &Message,
        info: &DeliveryInfo,
    ) -> Disposition {
        if self.shares_queue {
            return Disposition::Pass;
        }
        if self.ignores_unknown {
            tracing::debug!(queue = %info.queue, event_type, "event without a handler ignored");
            self.counters.add(Count::Ignored);
            return Disposition::Ack;
        }
        let advice = decoder_advice(message, self.limits);
        let why = format!("no handler for events of type '{event_type}'{advice}");
        let error = HandlerError::unsupported(why).with_code(codes::UNKNOWN_EVENT);
        // No release has a handler for an event without a type.
        if event_type.is_empty() {
            Disposition::DeadLetter(error)
        } else {
            Disposition::NoHandler(error)
        }
    }
}

fn runs(handler: &RegisteredHandler, event: &RawEvent, choice: Choice) -> bool {
    let name = event.event_type();
    handler.matches(name) && handler.accepts().is_none_or(|it| choice.includes(it, name))
}
