//! Encrypted connections.

use postrider_core::ErrorKind;
use postrider_testkit::rabbitmq::tls::TlsClient;
use postrider_transport_amqp10::Amqp10;

const CLIENT: TlsClient = TlsClient {
    scheme: "amqp10",
    connect: |url, options| Box::pin(async move { Amqp10::connect_with(&url, options).await }),
};

postrider_testkit::tls_tests!(CLIENT);

#[tokio::test]
async fn accepts_anonymous_users_and_rejects_wrong_passwords() {
    for broker in CLIENT.brokers() {
        broker.assert_accepted("anonymous", broker.tls()).await;
        let (url, kind) = (broker.url("guest:wrong"), ErrorKind::Unauthorized);
        let reason = "the broker refuses the credentials";
        broker.assert_refused(url, broker.tls(), kind, reason).await;
    }
}
