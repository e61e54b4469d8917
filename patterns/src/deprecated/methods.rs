//! Renamed methods and variants.

use std::{borrow::Cow, time::Duration};

use postrider_core::Result;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    BatchOptions, ConfigPublisher, Context, ErrorClass, HandlerError, Naming, Next, RedriveOptions,
    Retries, RetryPolicy, StreamOptions, Subscription, TaskStatus, UnknownEvents, WorkQueueBuilder,
    config::ConfigReport,
    discovery::RegistryState,
    message::NameTemplate,
    routing::{Route, Router},
};

macro_rules! template_setters {
    ($($method:ident => $name:ident,)*) => {
        impl Naming {$(
            #[doc(hidden)]
            #[deprecated(note = "use `with_template`")]
            #[must_use]
            pub fn $method(self, template: impl Into<Cow<'static, str>>) -> Self {
                self.with_template(NameTemplate::$name, template)
            }
        )*}
    };
}

template_setters! {
    with_rpc_queue => RpcQueue,
    with_rpc_exchange => RpcExchange,
    with_rpc_instance_queue => RpcInstanceQueue,
    with_reply_queue => ReplyQueue,
    with_event_exchange => EventExchange,
    with_durable_subscription_queue => DurableSubscriptionQueue,
    with_ephemeral_subscription_queue => EphemeralSubscriptionQueue,
    with_task_queue => TaskQueue,
    with_task_exchange => TaskExchange,
    with_task_instance_queue => TaskInstanceQueue,
    with_stream_queue => StreamQueue,
    with_transfer_queue => TransferQueue,
    with_partition_queue => PartitionQueue,
    with_discovery_exchange => DiscoveryExchange,
    with_discovery_queue => DiscoveryQueue,
    with_config_exchange => ConfigExchange,
    with_config_queue => ConfigQueue,
    with_config_instance_queue => ConfigInstanceQueue,
    with_dead_letter_exchange => DeadLetterExchange,
    with_dead_letter_queue => DeadLetterQueue,
}

impl BatchOptions {
    #[doc(hidden)]
    #[deprecated(note = "use `with_max_in_flight`")]
    pub const fn with_in_flight(self, calls: usize) -> Self {
        self.with_max_in_flight(calls)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `with_call`")]
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.call.timeout = Some(timeout);
        self
    }

    #[doc(hidden)]
    #[deprecated(note = "use `with_call`")]
    pub fn within(mut self, context: &Context) -> Self {
        self.call = self.call.within(context);
        self
    }
}

impl<T: Serialize + DeserializeOwned> ConfigPublisher<T> {
    #[doc(hidden)]
    #[deprecated(note = "use `request_reports`")]
    pub async fn ask(&self) -> Result<Vec<ConfigReport>> {
        self.request_reports().await
    }

    #[doc(hidden)]
    #[deprecated(note = "use `ignored_reports`")]
    pub fn refused_reports(&self) -> u64 {
        self.ignored_reports()
    }
}

impl HandlerError {
    #[doc(hidden)]
    #[deprecated(note = "use `is_released`")]
    pub const fn is_given_back(&self) -> bool {
        self.is_released()
    }
}

impl Next<'_> {
    #[doc(hidden)]
    #[deprecated(note = "use `release`")]
    pub fn give_back(self) -> HandlerError {
        self.release()
    }
}

impl RedriveOptions {
    #[doc(hidden)]
    #[deprecated(note = "use `with_max_messages`")]
    pub const fn with_most(self, messages: u64) -> Self {
        self.with_max_messages(messages)
    }
}

impl RegistryState {
    #[doc(hidden)]
    #[deprecated(note = "use `Syncing`")]
    #[allow(non_upper_case_globals, reason = "replaces a variant")]
    pub const Asking: Self = Self::Syncing;

    #[doc(hidden)]
    #[deprecated(note = "use `Stale`")]
    #[allow(non_upper_case_globals, reason = "replaces a variant")]
    pub const OutOfTouch: Self = Self::Stale;
}

impl RetryPolicy {
    #[doc(hidden)]
    #[deprecated(note = "use `retries`")]
    pub fn tries(&self, class: ErrorClass) -> Retries {
        self.retries(class)
    }
}

impl Route {
    #[doc(hidden)]
    #[deprecated(note = "use `exchange_with_original_key`")]
    pub fn exchange_as_it_came(exchange: impl Into<String>) -> Self {
        Self::exchange_with_original_key(exchange)
    }
}

impl Router {
    #[doc(hidden)]
    #[deprecated(note = "use `start_without_rules`")]
    pub fn begin_blank(self) -> Self {
        self.start_without_rules()
    }
}

impl StreamOptions {
    #[doc(hidden)]
    #[deprecated(note = "use `with_idle_timeout`")]
    pub const fn with_idle(self, timeout: Duration) -> Self {
        self.with_idle_timeout(timeout)
    }
}

impl Subscription {
    #[doc(hidden)]
    #[deprecated(note = "use `ignore_unknown_events`")]
    pub fn unknown_events(mut self, policy: UnknownEvents) -> Self {
        self.ignores_unknown = policy == UnknownEvents::Ignore;
        self
    }
}

impl TaskStatus {
    #[doc(hidden)]
    #[deprecated(note = "use `is_final`")]
    pub const fn is_end(&self) -> bool {
        self.is_final()
    }
}

impl WorkQueueBuilder {
    #[doc(hidden)]
    #[deprecated(note = "use `max_handles`")]
    pub fn most_handles(self, handles: usize) -> Self {
        self.max_handles(handles)
    }
}
