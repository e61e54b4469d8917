use std::sync::Arc;

use postrider_core::{Env, Publisher};

/// Wraps the [`Publisher`] of an event bus, a work queue or an RPC client.
///
/// Dead letters and replies are published without middleware.
///
/// # Example: add a header to all messages
///
/// ```
/// use std::sync::Arc;
/// use async_trait::async_trait;
/// use postrider::{
///     Result,
///     core::{Address, Confirm, Env, Envelope, Publisher},
///     middleware::PublisherMiddleware,
/// };
///
/// #[derive(Debug)]
/// struct Tenant(&'static str);
///
/// #[derive(Debug)]
/// struct TenantPublisher(&'static str, Arc<dyn Publisher>);
///
/// impl PublisherMiddleware for Tenant {
///     fn around(&self, publisher: Arc<dyn Publisher>, _env: &Env) -> Arc<dyn Publisher> {
///         Arc::new(TenantPublisher(self.0, publisher))
///     }
/// }
///
/// impl TenantPublisher {
///     fn with_tenant(&self, mut envelope: Envelope) -> Envelope {
///         envelope.message.headers.set("tenant", self.0);
///         envelope
///     }
/// }
///
/// #[async_trait]
/// impl Publisher for TenantPublisher {
///     async fn send(&self, envelope: Envelope) -> Result<Confirm> {
///         self.1.send(self.with_tenant(envelope)).await
///     }
///     async fn send_batch(&self, envelopes: Vec<Envelope>) -> Result<Vec<Confirm>> {
///         self.1.send_batch(envelopes.into_iter().map(|envelope| self.with_tenant(envelope)).collect()).await
///     }
///     async fn flush(&self) -> Result<()> {
///         self.1.flush().await
///     }
/// }
/// ```
pub trait PublisherMiddleware: std::fmt::Debug + Send + Sync + 'static {
    /// Wraps a publisher. `env` supplies time and randomness.
    fn around(&self, publisher: Arc<dyn Publisher>, env: &Env) -> Arc<dyn Publisher>;
}
