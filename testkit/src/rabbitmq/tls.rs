//! Tests of encrypted connections to RabbitMQ, for the transports of both protocols.
//!
//! `scripts/brokers up` creates the certificates.

use std::{env, fs, io::Read, net::TcpListener, path::PathBuf, sync::Arc, thread, time::Duration};

use futures_util::{StreamExt, future::BoxFuture};
use postrider_amqp::{AmqpTransport, Options, Tls};
use postrider_core::{
    Address, ConsumerOptions, Env, Envelope, ErrorKind, Message, PublisherExt, PublisherOptions,
    Queue, Result, Topology, Transport, TransportEvent,
};
use rustls::{
    ServerConfig, ServerConnection,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use tokio::time::timeout;

use super::Management;
use crate::wait::eventually_async;

/// Errors other than timeouts must occur sooner.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

const TIMEOUT: Duration = Duration::from_secs(60);

/// Defines a test for each method of [`TlsClient`].
#[macro_export]
macro_rules! tls_tests {
    ($client:expr) => {
        $crate::tls_tests! {
            $client;
            publishes_and_consumes_over_tls
            trusts_the_certificate_that_the_url_names
            rejects_untrusted_certificates
            rejects_expired_certificates
            reports_the_wrong_port
            times_out_if_the_server_is_silent
            logs_in_with_a_client_certificate
            rejects_invalid_client_certificates
            reconnects_over_tls
        }
    };
    ($client:expr; $($test:ident)*) => {
        $(#[tokio::test]
        async fn $test() {
            $client.$test().await;
        })*
    };
}

/// A transport under test.
#[derive(Debug, Clone, Copy)]
pub struct TlsClient {
    /// URL scheme without encryption, such as `amqp`. The encrypted scheme ends with an `s`.
    pub scheme: &'static str,
    /// Connects to a URL.
    pub connect: fn(String, Options) -> BoxFuture<'static, Result<AmqpTransport>>,
}

/// A broker with its certificates.
#[derive(Debug)]
pub struct TlsBroker {
    client: TlsClient,
    /// Suffix of its environment variables.
    suffix: &'static str,
    /// Host and port.
    host: String,
    certificates: PathBuf,
}

fn variable(name: &str, suffix: &str) -> String {
    let release = if suffix.is_empty() { super::Release::NEWEST } else { super::Release::OLDEST };
    release.variable(&format!("{name}{suffix}")).unwrap()
}

fn options(tls: Tls) -> Options {
    Options::default()
        .with_tls(tls)
        .with_connect_timeout(CONNECT_TIMEOUT)
        .with_max_reconnect_pause(Duration::from_secs(1))
}

/// Accepts one connection on a local port and returns the port. The listener stays open until the thread is joined,
/// because a client may open two connections.
fn serve(
    serve: impl FnOnce(std::net::TcpStream) + Send + 'static,
) -> (u16, thread::JoinHandle<TcpListener>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let server = thread::spawn(move || {
        serve(listener.accept().unwrap().0);
        listener
    });
    (port, server)
}

impl TlsBroker {
    /// A URL with credentials such as `guest:guest`.
    #[must_use]
    pub fn url(&self, credentials: &str) -> String {
        format!("{}s://{credentials}@{}", self.client.scheme, self.host)
    }

    fn url_with_mechanism(&self, mechanism: &str) -> String {
        format!("{}s://{}?auth_mechanism={mechanism}", self.client.scheme, self.host)
    }

    fn file(&self, name: &str) -> String {
        let path = self.certificates.join(name);
        fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    }

    /// Trusts the certificate of the broker.
    #[must_use]
    pub fn tls(&self) -> Tls {
        Tls::default().with_authorities(self.file("ca.pem"))
    }

    fn tls_with_identity(&self, name: &str) -> Tls {
        self.tls()
            .with_identity(self.file(&format!("{name}.pem")), self.file(&format!("{name}.key")))
    }

    async fn connect(&self, url: String, tls: Tls) -> AmqpTransport {
        (self.client.connect)(url, options(tls)).await.unwrap()
    }

    /// Checks that a connection fails with this error before the timeout, and that the error contains no secrets.
    ///
    /// # Panics
    ///
    /// If it does not.
    pub async fn assert_refused(&self, url: String, tls: Tls, kind: ErrorKind, reason: &str) {
        let start = Env::system().now();
        let error = (self.client.connect)(url, options(tls)).await.expect_err(reason);
        assert!(start.elapsed() < CONNECT_TIMEOUT, "{error}");
        assert_eq!(error.kind(), kind, "{error:?}");
        assert!(error.message().contains(reason), "{error:?}");
        let output = format!("{error} {error:?}");
        assert!(!output.contains("PRIVATE") && !output.contains("guest:guest"), "{output}");
    }

    /// Connects with a SASL mechanism, and publishes and consumes a message.
    ///
    /// # Panics
    ///
    /// If one of these fails.
    pub async fn assert_accepted(&self, mechanism: &str, tls: Tls) {
        let transport = self.connect(self.url_with_mechanism(mechanism), tls).await;
        publish_and_consume(&transport).await;
        transport.close(TIMEOUT).await.unwrap();
    }
}

async fn publish_and_consume(transport: &AmqpTransport) {
    let queue = format!("test-tls-{}", transport.env().new_id());
    let topology = Topology::new().queue(Queue::classic(queue.clone()));
    transport.declare(&topology).await.unwrap();
    let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
    let mut consumer = transport.consumer(&queue, ConsumerOptions::default()).await.unwrap();
    // More than one TLS record of 16 KiB.
    let body = vec![7; 100_000];
    let envelope = Envelope::new(Address::queue(queue), Message::new(body.clone()));
    publisher.publish(envelope).await.unwrap();
    let delivery = timeout(TIMEOUT, consumer.recv()).await.unwrap().unwrap().unwrap();
    assert_eq!(delivery.message().body, body);
    delivery.ack();
    drop(consumer);
    transport.remove(&topology).await.unwrap();
}

#[allow(missing_docs, clippy::missing_panics_doc)] // Tests, see `tls_tests`.
impl TlsClient {
    /// Returns all RabbitMQ versions in the environment.
    #[must_use]
    pub fn brokers(self) -> Vec<TlsBroker> {
        let mut suffixes = vec![""];
        if env::var_os("POSTRIDER_AMQPS_URL_40").is_some() {
            suffixes.push("_40");
        }
        let broker = |suffix| {
            let url = variable("POSTRIDER_AMQPS_URL", suffix);
            let (_, host) = url.rsplit_once('@').expect("a URL with credentials");
            TlsBroker {
                client: self,
                suffix,
                host: host.to_owned(),
                certificates: variable("POSTRIDER_AMQPS_CERTIFICATES", suffix).into(),
            }
        };
        suffixes.into_iter().map(broker).collect()
    }

    pub async fn publishes_and_consumes_over_tls(self) {
        for broker in self.brokers() {
            let transport = broker.connect(broker.url("guest:guest"), broker.tls()).await;
            let url = format!("{}s://guest@localhost:", self.scheme);
            assert!(transport.url().starts_with(&url), "{}", transport.url());
            // Depends on the version, which is part of the encrypted handshake.
            assert_eq!(transport.capabilities().uncounted_release, broker.suffix.is_empty());
            publish_and_consume(&transport).await;
            transport.close(TIMEOUT).await.unwrap();
        }
    }

    pub async fn trusts_the_certificate_that_the_url_names(self) {
        for broker in self.brokers() {
            let path = broker.certificates.join("ca.pem");
            let url = format!("{}?ca_certificate={}", broker.url("guest:guest"), path.display());
            let transport = broker.connect(url, Tls::default()).await;
            transport.close(TIMEOUT).await.unwrap();
        }
    }

    pub async fn rejects_untrusted_certificates(self) {
        for broker in self.brokers() {
            let kind = ErrorKind::Unauthorized;
            let url = broker.url("guest:guest");
            let reason = "the certificate authority of the broker is not trusted";
            broker.assert_refused(url.clone(), Tls::default(), kind, reason).await;
            let stranger = Tls::default().with_authorities(broker.file("stranger.pem"));
            broker.assert_refused(url.clone(), stranger, kind, reason).await;
            let url = url.replace("@localhost", "@127.0.0.1");
            let reason = "certificate not valid for name \"127.0.0.1\"";
            broker.assert_refused(url, broker.tls(), kind, reason).await;
        }
    }

    pub async fn rejects_expired_certificates(self) {
        for broker in self.brokers() {
            let certificate = CertificateDer::from_pem_slice(broker.file("expired.pem").as_bytes());
            let key = PrivateKeyDer::from_pem_slice(broker.file("expired.key").as_bytes());
            #[allow(deprecated, reason = "the other provider needs a large build of C code")]
            let provider = Arc::new(rustls::crypto::ring::default_provider());
            let config = ServerConfig::builder_with_provider(provider)
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_single_cert(vec![certificate.unwrap()], key.unwrap())
                .unwrap();
            let (port, server) = serve(move |mut stream| {
                let mut connection = ServerConnection::new(Arc::new(config)).unwrap();
                connection.complete_io(&mut stream).unwrap_err();
            });
            let url = format!("{}s://localhost:{port}", self.scheme);
            let kind = ErrorKind::Unauthorized;
            broker.assert_refused(url, broker.tls(), kind, "certificate expired").await;
            server.join().unwrap();
        }
    }

    pub async fn reports_the_wrong_port(self) {
        for broker in self.brokers() {
            let kind = ErrorKind::Unsupported;
            let plain = variable("POSTRIDER_AMQP_URL", broker.suffix);
            let plain_port = plain.rsplit_once(':').unwrap().1;
            let url = format!("{}s://guest:guest@localhost:{plain_port}", self.scheme);
            let reason = "the server does not use TLS on this port";
            broker.assert_refused(url, broker.tls(), kind, reason).await;
            let url = format!("{}://guest:guest@{}", self.scheme, broker.host);
            let reason = format!("this port expects TLS; use {}s://", self.scheme);
            broker.assert_refused(url, broker.tls(), kind, &reason).await;
        }
    }

    pub async fn times_out_if_the_server_is_silent(self) {
        let limit = Duration::from_millis(500);
        for (query, options) in [
            ("", Options::default().with_connect_timeout(limit)),
            ("?connection_timeout=500", Options::default().with_connect_timeout(CONNECT_TIMEOUT)),
        ] {
            let (port, server) = serve(|mut stream| {
                let received = stream.read_to_end(&mut Vec::new()).unwrap();
                assert!(received > 0, "the client sends first");
            });
            let url = format!("{}s://localhost:{port}{query}", self.scheme);
            let start = Env::system().now();
            let error = (self.connect)(url, options).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
            assert!(start.elapsed() >= limit && start.elapsed() < CONNECT_TIMEOUT);
            server.join().unwrap();
        }
    }

    pub async fn logs_in_with_a_client_certificate(self) {
        for broker in self.brokers() {
            broker.assert_accepted("external", broker.tls_with_identity("client")).await;
            let (url, kind) = (broker.url_with_mechanism("external"), ErrorKind::Unauthorized);
            broker.assert_refused(url.clone(), broker.tls(), kind, "EXTERNAL").await;
            let reason = "the broker rejected the client certificate";
            broker.assert_refused(url, broker.tls_with_identity("stranger"), kind, reason).await;
        }
    }

    pub async fn rejects_invalid_client_certificates(self) {
        for broker in self.brokers() {
            let (url, kind) = (broker.url("guest:guest"), ErrorKind::Invalid);
            let [certificate, key, other_key] =
                ["client.pem", "client.key", "ca.key"].map(|name| broker.file(name));
            let mismatched = broker.tls().with_identity(certificate.clone(), other_key);
            let reason = "the client certificate or its key is invalid";
            broker.assert_refused(url.clone(), mismatched, kind, reason).await;
            let swapped = broker.tls().with_identity(key, certificate);
            let reason = "the PEM of the client certificate contains no certificate";
            broker.assert_refused(url, swapped, kind, reason).await;
        }
    }

    pub async fn reconnects_over_tls(self) {
        for broker in self.brokers() {
            let management =
                Management::new(&variable("POSTRIDER_AMQP_MANAGEMENT_URL", broker.suffix));
            let user = format!("test-tls-{}", Env::system().new_id());
            management.make_user(&user).await.unwrap();
            let url = broker.url(&format!("{user}:{user}"));
            let transport = broker.connect(url, broker.tls()).await;
            let mut events = transport.events();
            // RabbitMQ closes only the connections that it has registered, which happens after their handshake.
            let listed = async || management.connections(&user).await.unwrap();
            eventually_async(listed, |connections| !connections.is_empty()).await;
            management.close_all(&user).await.unwrap();
            let restored = async {
                while !matches!(events.next().await.unwrap(), TransportEvent::Restored { .. }) {}
            };
            timeout(TIMEOUT, restored).await.unwrap();
            publish_and_consume(&transport).await;
            transport.close(TIMEOUT).await.unwrap();
            management.remove_user(&user).await.unwrap();
        }
    }
}
