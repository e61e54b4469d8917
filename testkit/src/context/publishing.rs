use std::sync::Arc;

use bytes::Bytes;
use postrider_core::{Address, Confirm, Envelope, Message, Publisher, PublisherOptions, Verdict};

use super::TestContext;

impl TestContext {
    pub(crate) async fn publisher(&self) -> Arc<dyn Publisher> {
        self.0
            .publisher
            .get_or_init(|| self.publisher_with(PublisherOptions::default()))
            .await
            .clone()
    }

    pub(crate) async fn publisher_with(&self, options: PublisherOptions) -> Arc<dyn Publisher> {
        let publisher = self.transport().publisher(options).await;
        publisher.expect("a publisher")
    }

    /// Publishes messages with these bodies and waits until all are accepted.
    pub(crate) async fn publish<B: Into<Bytes>>(
        &self,
        queue: &str,
        bodies: impl IntoIterator<Item = B>,
    ) {
        let address = Address::queue(queue.to_owned());
        let envelopes =
            bodies.into_iter().map(|body| Envelope::new(address.clone(), Message::new(body)));
        self.publish_envelopes(envelopes).await;
    }

    pub(crate) async fn publish_message(&self, queue: &str, message: Message) {
        self.publish_envelopes([Envelope::new(Address::queue(queue.to_owned()), message)]).await;
    }

    /// Publishes envelopes without waiting in between, then waits until all are accepted.
    pub(crate) async fn publish_envelopes(&self, envelopes: impl IntoIterator<Item = Envelope>) {
        let publisher = self.publisher().await;
        let mut confirms = Vec::new();
        for envelope in envelopes {
            let address = envelope.address.clone();
            confirms.push((address, self.send(&*publisher, envelope).await));
        }
        for (address, confirm) in confirms {
            let verdict = self.verdict(confirm).await;
            assert_eq!(verdict, Verdict::Accepted, "publish to {address}");
        }
    }

    pub(crate) async fn send(&self, publisher: &dyn Publisher, envelope: Envelope) -> Confirm {
        let address = envelope.address.clone();
        let sent = self.wait_for("a send", publisher.send(envelope)).await;
        sent.unwrap_or_else(|error| panic!("cannot send to {address}: {error}"))
    }

    pub(crate) async fn verdict(&self, confirm: Confirm) -> Verdict {
        self.wait_for("a verdict", confirm).await
    }
}
