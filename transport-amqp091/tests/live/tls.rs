//! Encrypted connections.

use postrider_testkit::rabbitmq::tls::TlsClient;
use postrider_transport_amqp091::Amqp091;

const CLIENT: TlsClient = TlsClient {
    scheme: "amqp",
    connect: |url, options| Box::pin(async move { Amqp091::connect_with(&url, options).await }),
};

postrider_testkit::tls_tests!(CLIENT);
