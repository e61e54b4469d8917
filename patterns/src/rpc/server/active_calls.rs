use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use postrider_core::{Consumer, Envelope, Escaped};
use tokio::sync::watch;

use crate::{
    consumer::Context,
    io::RecentIds,
    message::well_formed,
    rpc::control::{CallKey, ControlMessage},
};

/// The maximum number of cancellations kept for requests that have not arrived. Each server
/// receives the cancellations of all calls to its service, and few of the requests.
const MAX_CANCELLED: usize = 4_096;

#[derive(Debug)]
pub(super) struct ActiveCalls(Mutex<State>);

#[derive(Debug)]
struct State {
    calls: HashMap<CallKey, ActiveCall>,
    cancelled: RecentIds,
}

#[derive(Debug)]
struct ActiveCall {
    context: Context,
    /// The number of frames that a streamed reply may have.
    credit: Option<watch::Sender<u64>>,
}

impl Default for ActiveCalls {
    fn default() -> Self {
        let state = State { calls: HashMap::new(), cancelled: RecentIds::new(MAX_CANCELLED) };
        Self(Mutex::new(state))
    }
}

impl ActiveCalls {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `None` if the call is cancelled.
    pub(super) fn start<'a>(&'a self, context: &'a Context) -> Option<CallGuard<'a>> {
        let key = CallKey::of(context.envelope());
        if let Some(key) = &key {
            let mut state = self.state();
            if state.cancelled.contains(|| key.id()) {
                return None;
            }
            // Replaces an earlier delivery of the same request.
            state.calls.insert(key.clone(), ActiveCall { context: context.clone(), credit: None });
        }
        Some(CallGuard { calls: self, key, context })
    }

    /// Starts a call that cannot be cancelled.
    pub(super) const fn untracked<'a>(&'a self, context: &'a Context) -> CallGuard<'a> {
        CallGuard { calls: self, key: None, context }
    }

    fn handle_control(&self, envelope: &Arc<Envelope>) {
        let message = ControlMessage::decode(&envelope.message);
        let (Some(message), Some(key)) = (message, CallKey::of(envelope)) else { return };
        let mut state = self.state();
        match message {
            ControlMessage::Cancel => match state.calls.remove(&key) {
                Some(call) => {
                    drop(state);
                    call.context.cancel();
                }
                None => state.cancelled.insert(key.id()),
            },
            ControlMessage::Credit(frames) => {
                if let Some(ActiveCall { credit: Some(credit), .. }) = state.calls.get(&key) {
                    // Messages may be repeated or arrive in another order.
                    credit.send_if_modified(|granted| {
                        let is_more = frames > *granted;
                        *granted = frames.max(*granted);
                        is_more
                    });
                }
            }
        }
    }
}

pub(super) async fn receive_control(mut consumer: Consumer, calls: Arc<ActiveCalls>) {
    while let Some(delivery) = consumer.recv().await {
        match delivery {
            Ok(delivery) => {
                let Some(delivery) = well_formed(delivery) else { continue };
                calls.handle_control(delivery.envelope());
                delivery.ack();
            }
            Err(error) => tracing::error!(
                error = %Escaped(&error),
                "server no longer receives cancellations"
            ),
        }
    }
}

#[derive(Debug)]
pub(super) struct CallGuard<'a> {
    calls: &'a ActiveCalls,
    key: Option<CallKey>,
    context: &'a Context,
}

impl CallGuard<'_> {
    pub(super) fn is_cancelled(&self) -> bool {
        self.key.as_ref().is_some_and(|key| !self.calls.state().calls.contains_key(key))
    }

    /// Returns the credit of a streamed reply, which control messages increase.
    pub(super) fn credit(&self, initial: u64) -> watch::Receiver<u64> {
        let (sender, credit) = watch::channel(initial);
        if let Some(key) = &self.key
            && let Some(call) = self.calls.state().calls.get_mut(key)
        {
            call.credit = Some(sender);
        }
        credit
    }
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        if let Some(key) = &self.key {
            let mut state = self.calls.state();
            if state.calls.get(key).is_some_and(|call| call.context.ptr_eq(self.context)) {
                state.calls.remove(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use postrider_core::{Address, DeliveryInfo, Env, Message};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::rpc::control;

    fn request(id: &str) -> Context {
        let message = Message::new("").with_correlation_id(id.to_owned()).with_reply_to("ours");
        let envelope = Arc::new(Envelope::new(Address::queue("rpc_math"), message));
        let info = DeliveryInfo::first("rpc_math".into());
        Context::new(envelope, info, Env::simulated(1), &CancellationToken::new())
    }

    fn cancellation(id: &str) -> Arc<Envelope> {
        let to = control::all_servers("rpc_math".into());
        Arc::new(control::cancel(to, id.to_owned(), "ours"))
    }

    #[test]
    fn cancels_running_handlers_and_requests_that_arrive_later() {
        let calls = ActiveCalls::default();
        let context = request("1");
        let call = calls.start(&context).unwrap();
        assert!(!call.is_cancelled());
        calls.handle_control(&cancellation("1"));
        assert!(call.is_cancelled() && context.cancellation().is_cancelled());
        calls.handle_control(&cancellation("2"));
        assert!(calls.start(&request("2")).is_none());
    }

    #[test]
    fn a_redelivered_request_is_removed_when_its_own_handler_ends() {
        let calls = ActiveCalls::default();
        let (first, second) = (request("1"), request("1"));
        let first_call = calls.start(&first).unwrap();
        let second_call = calls.start(&second).unwrap();
        drop(first_call);
        calls.handle_control(&cancellation("1"));
        assert!(second_call.is_cancelled() && second.cancellation().is_cancelled());
        drop(second_call);
        assert!(calls.state().calls.is_empty());
    }

    #[test]
    fn credit_never_decreases() {
        let calls = ActiveCalls::default();
        let context = request("1");
        let call = calls.start(&context).unwrap();
        let granted = call.credit(32);
        for frames in [48, 40] {
            let credit = control::credit("control".to_owned(), "1".to_owned(), "ours", frames);
            calls.handle_control(&Arc::new(credit));
            assert_eq!(*granted.borrow(), 48);
        }
    }

    #[test]
    fn stores_only_hashes_of_cancelled_calls_up_to_a_maximum() {
        let calls = ActiveCalls::default();
        for id in 0..=MAX_CANCELLED {
            let cancellation = cancellation(&id.to_string());
            calls.handle_control(&cancellation);
            assert_eq!(Arc::strong_count(&cancellation), 1);
        }
        assert!(calls.start(&request("0")).is_some());
        assert!(calls.start(&request("1")).is_none());
    }
}
