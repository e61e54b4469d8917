//! Shared by the examples: the option `--broker`, the sample data, and a printer of traces.

pub mod input;
mod traces;
pub mod units;

use std::sync::Arc;

use postrider::{Defaults, Transport, app::Postrider, inmemory::InMemory};

pub use self::traces::Traces;

/// The option `--broker`.
#[derive(Debug, Clone, clap::Args)]
#[command(about = None, long_about = None)]
pub struct BrokerArgs {
    /// URL of the broker: amqp://…, nats://…, postgres://… or sqlite:FILE; memory:// runs one inside this process
    #[arg(long = "broker", value_name = "URL", default_value = "memory://", global = true)]
    url: String,
}

impl BrokerArgs {
    /// The URL of the broker.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Creates a client with a new connection.
    ///
    /// # Errors
    ///
    /// See [`Postrider::connect`].
    pub async fn connect(&self) -> postrider::Result<Postrider> {
        Ok(Postrider::new(&self.transport().await?))
    }

    /// Also opens a store.
    ///
    /// # Errors
    ///
    /// See [`Postrider::connect_with_store`].
    pub async fn connect_with_store(&self, store: &str) -> postrider::Result<Postrider> {
        // A durable store needs a durable broker, and can be that itself.
        if self.url == "memory://" && !store.starts_with("memory:") {
            return Postrider::open(store).await;
        }
        Ok(self.connect().await?.with_store(&postrider::store(store).await?))
    }

    /// Opens a new connection to the broker.
    ///
    /// # Errors
    ///
    /// See [`postrider::connect`].
    pub async fn transport(&self) -> postrider::Result<Arc<dyn Transport>> {
        // Each connection to `memory://` would get its own broker. A name makes them share one.
        match self.url.as_str() {
            "memory://" => {
                // The name must not become a tenant, so that a store can continue on RabbitMQ.
                let broker: Arc<dyn Transport> = Arc::new(InMemory::connect("memory://local")?);
                Ok(Defaults::new().tenant("/").on(&broker))
            }
            url => postrider::connect(url).await,
        }
    }
}
