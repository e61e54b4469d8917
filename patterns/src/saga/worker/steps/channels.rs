//! The parts of the broker that only some steps need. Sagas start without them, so that they run on a plain broker.

use std::sync::Arc;

use postrider_core::{Result, Transport};

use crate::{
    codec::Codec,
    io::Need,
    middleware::Defaults,
    pubsub::EventBus,
    rpc::RpcClient,
    saga::{
        client::CLIENT_NAME,
        format::{Action, Call},
        function::StuckReason,
    },
};

/// Each error names the missing capability.
#[derive(Debug)]
pub(in crate::saga::worker) struct Channels {
    client: Result<RpcClient>,
    bus: Result<EventBus>,
    tasks: Result<()>,
}

impl Channels {
    pub(in crate::saga::worker) async fn open(transport: &Arc<dyn Transport>) -> Result<Self> {
        let client = match Need::SAGA_CALLS.check(&**transport) {
            Ok(()) => {
                let builder = RpcClient::builder(&Self::in_json(transport)).name(CLIENT_NAME);
                Ok(builder.connect().await?)
            }
            Err(missing) => Err(missing),
        };
        let bus = match Self::check_events(&**transport) {
            Ok(()) => Ok(EventBus::new(transport).await?),
            Err(missing) => Err(missing),
        };
        Ok(Self { client, bus, tasks: Need::WORK_QUEUE.check(&**transport) })
    }

    /// Steps are stored as JSON. MessagePack would change some of their values.
    pub(in crate::saga::worker) fn in_json(transport: &Arc<dyn Transport>) -> Arc<dyn Transport> {
        Defaults::of(transport).codec(Codec::Json).on(transport)
    }

    pub(in crate::saga::worker) fn check_events(transport: &dyn Transport) -> Result<()> {
        Need::SAGA_EVENTS.check(transport)
    }

    pub(super) fn client(&self) -> Result<&RpcClient> {
        self.client.as_ref().map_err(Clone::clone)
    }

    pub(in crate::saga::worker) fn bus(&self) -> Result<&EventBus> {
        self.bus.as_ref().map_err(Clone::clone)
    }

    /// Refuses a task or an event that the transport cannot carry.
    pub(super) fn check_message(&self, action: &Action) -> Result<(), StuckReason> {
        let missing = match action {
            Action::Task(_) => self.tasks.as_ref().err(),
            Action::Publish(_) => self.bus.as_ref().err(),
            _ => None,
        };
        missing.map_or(Ok(()), |error| Err(missing_capability(&action.name(), error)))
    }

    /// Returns the client that sends a call. `None` for a signal, which goes through the store.
    pub(super) fn client_for(&self, call: &Call) -> Result<Option<&RpcClient>, StuckReason> {
        if call.addressee.is_some() {
            return Ok(None);
        }
        self.client.as_ref().map(Some).map_err(|error| missing_capability(&call.name(), error))
    }
}

fn missing_capability(step: &str, error: &postrider_core::Error) -> StuckReason {
    StuckReason::MissingCapability { step: step.to_owned(), reason: error.message().to_owned() }
}
