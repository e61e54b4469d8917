//! Setters of single patterns for the options that are now in [`Defaults`].

use std::sync::Arc;

use postrider_core::{Result, Transport};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    Announcement, Codec, ConfigPublisher, DeadLetters, Defaults, EventBusBuilder, Limits, Naming,
    RpcClientBuilder, RpcServer, StreamReceiver, StreamSenderBuilder, Subscription,
    WorkQueueBuilder, Worker, config::ConfigBuilder, discovery::RegistryBuilder,
    routing::InputQueues,
};

/// The options of a pattern that receives its transport only at its start.
#[derive(Debug, Clone, Default)]
pub(crate) struct Overrides {
    naming: Option<Naming>,
    codec: Option<Codec>,
    pub(crate) limits: Option<Limits>,
}

impl Overrides {
    /// Returns the same connection, with these options in place of its defaults.
    pub(crate) fn on(&self, transport: &Arc<dyn Transport>) -> Arc<dyn Transport> {
        if matches!(self, Self { naming: None, codec: None, limits: None }) {
            return Arc::clone(transport);
        }
        let mut defaults = Defaults::of(transport);
        defaults.naming = self.naming.clone().unwrap_or(defaults.naming);
        defaults.codec = self.codec.unwrap_or(defaults.codec);
        defaults.limits = self.limits.unwrap_or(defaults.limits);
        defaults.on(transport)
    }
}

macro_rules! override_setters {
    ($($option:ident: $type:ty),*) => {$(
        #[doc(hidden)]
        #[deprecated(note = "use `Defaults`")]
        pub fn $option(mut self, $option: $type) -> Self {
            self.overrides.$option = Some($option);
            self
        }
    )*};
}

macro_rules! transport_setters {
    ($($option:ident: $type:ty),*) => {$(
        #[doc(hidden)]
        #[deprecated(note = "use `Defaults`")]
        pub fn $option(mut self, $option: $type) -> Self {
            self.transport = Defaults::of(&self.transport).$option($option).on(&self.transport);
            self
        }
    )*};
}

impl Announcement {
    override_setters!(naming: Naming, codec: Codec);
}

impl<T> ConfigBuilder<T> {
    override_setters!(naming: Naming, codec: Codec);
}

impl InputQueues {
    override_setters!(naming: Naming, limits: Limits);
}

impl RpcServer {
    override_setters!(naming: Naming, limits: Limits);
}

impl StreamReceiver {
    override_setters!(naming: Naming);
}

impl Subscription {
    override_setters!(limits: Limits);
}

impl Worker {
    override_setters!(naming: Naming, limits: Limits);
}

impl EventBusBuilder {
    transport_setters!(naming: Naming, codec: Codec, limits: Limits);
}

impl RegistryBuilder {
    transport_setters!(naming: Naming);
}

impl RpcClientBuilder {
    transport_setters!(naming: Naming, codec: Codec, limits: Limits);
}

impl WorkQueueBuilder {
    transport_setters!(naming: Naming, codec: Codec, limits: Limits);
}

impl StreamSenderBuilder {
    #[doc(hidden)]
    #[deprecated(note = "use `Defaults`")]
    pub fn naming(mut self, naming: Naming) -> Self {
        self.settings.naming = naming;
        self
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Defaults`")]
    pub const fn codec(mut self, codec: Codec) -> Self {
        self.settings.codec = codec;
        self
    }
}

impl DeadLetters {
    #[doc(hidden)]
    #[deprecated(note = "use `Defaults`")]
    #[must_use]
    pub fn with_naming(self, naming: Naming) -> Self {
        let transport = Defaults::of(&self.transport).naming(naming).on(&self.transport);
        Self::of(&transport, self.source_queue).with_window(self.window)
    }
}

impl<T: Serialize + DeserializeOwned> ConfigPublisher<T> {
    #[doc(hidden)]
    #[deprecated(note = "use `new` and `Defaults`")]
    pub async fn with(
        transport: &Arc<dyn Transport>,
        service: impl Into<String>,
        name: impl Into<String>,
        naming: Naming,
        codec: Codec,
    ) -> Result<Self> {
        let transport = Defaults::of(transport).naming(naming).codec(codec).on(transport);
        Self::new(&transport, service, name).await
    }
}
