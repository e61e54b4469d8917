//! The connection of the commands that exchange messages with services.

use std::{sync::Arc, time::Duration};

use clap::Args;
use postrider::{Codec, Defaults, Naming, Transport};

use super::connection::{BrokerOption, prefix_of_environment};
use crate::Result;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args, Clone)]
pub(crate) struct Services {
    #[command(flatten)]
    pub(crate) broker: BrokerOption,
    /// Prefix of the services' queues and exchanges, such as staging.
    #[arg(long, env = "POSTRIDER_PREFIX", default_value = "", hide_default_value = true)]
    pub(crate) prefix: String,
}

impl Services {
    /// For a command without these options.
    pub(crate) fn of_environment() -> Self {
        Self { broker: BrokerOption::of_environment(), prefix: prefix_of_environment() }
    }
    /// Connects, runs `command`, and closes the connection.
    pub(crate) async fn with<T>(
        self,
        command: impl AsyncFnOnce(&Arc<dyn Transport>, &Naming) -> Result<T>,
    ) -> Result<T> {
        let naming = Naming::default().prefixed(&self.prefix);
        // Handlers accept both codecs, and only JSON passes the input on unchanged.
        let defaults = Defaults::new().naming(naming.clone()).codec(Codec::Json);
        let transport = defaults.on(&self.broker.connect().await?);
        let output = command(&transport, &naming).await;
        // The result is known, and an error would invite a repetition.
        let _closed = transport.close(CLOSE_TIMEOUT).await;
        output
    }
}

/// Fails if the exchange of the events is known to be missing. Declaring it would hide a wrong prefix.
pub(crate) async fn check_event_exchange(transport: &dyn Transport, naming: &Naming) -> Result<()> {
    let exchange = naming.event_exchange();
    if let Ok(false) = transport.has_exchange(&exchange).await {
        let advice = "Check --broker and --prefix, and start a service that uses events";
        return Err(format!("there is no exchange '{exchange}'. {advice}").into());
    }
    Ok(())
}
