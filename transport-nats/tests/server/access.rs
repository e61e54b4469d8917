use std::{fs, process::Command};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use nkeys::KeyPair;
use postrider_core::{ErrorKind, Queue, Transport, Verdict};
use postrider_testkit::nats::Server;
use postrider_transport_nats::Nats;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncWriteExt, copy, sink},
    net::TcpListener,
};

use crate::support::{consume, event, publish, start, take, to, topology, verdict};

async fn works(url: &str) -> Nats {
    let transport = Nats::connect(url).await.unwrap();
    transport.declare(&topology(&[Queue::durable("q")])).await.unwrap();
    publish(&transport, event("q", "hello")).await;
    assert_eq!(take(&mut consume(&transport, "q").await).await, "hello");
    transport
}

async fn is_refused(url: &str, kind: ErrorKind, cause: &str) {
    let error = Nats::connect(url).await.unwrap_err();
    let text = format!("{error} {error:?}");
    assert!(error.kind() == kind && text.contains(cause) && !text.contains("s3cret"), "{text}");
}

#[tokio::test]
async fn logs_in_with_a_password_or_a_token() {
    for (config, user) in [("user: ann, password", "ann:"), ("token", "")] {
        let server = Server::start(&format!("authorization {{ {config}: 's3cret/@' }}")).await;
        works(&format!("nats://{user}s3cret%2F%40@{}", server.address())).await;
        is_refused(
            &format!("nats://{user}s3cret@{}", server.address()),
            ErrorKind::Unauthorized,
            "credentials",
        )
        .await;
    }
}

fn jwt(issuer: &KeyPair, subject: &KeyPair, kind: &str, mut claims: Value) -> String {
    (claims["type"], claims["version"]) = (json!(kind), json!(2));
    let claims = json!({ "iss": issuer.public_key(), "sub": subject.public_key(), "nats": claims });
    let parts = [json!({ "typ": "JWT", "alg": "ed25519-nkey" }), claims];
    let signed = parts.map(|it| BASE64_URL_SAFE_NO_PAD.encode(it.to_string())).join(".");
    format!("{signed}.{}", BASE64_URL_SAFE_NO_PAD.encode(issuer.sign(signed.as_bytes()).unwrap()))
}

#[tokio::test]
async fn logs_in_with_a_creds_file_to_an_account_without_memory() {
    let (operator, user) = (KeyPair::new_operator(), KeyPair::new_user());
    let [system, account] = [(); 2].map(|()| KeyPair::new_account());
    let limits = json!({ "subs": -1, "data": -1, "payload": -1, "conn": -1, "disk_storage": -1, "streams": -1, "consumer": -1 });
    let config = format!(
        "operator: {}\nsystem_account: {1}\nresolver: MEMORY\nresolver_preload {{ {1}: {2}, {3}: {4} }}",
        jwt(&operator, &operator, "operator", json!({})),
        system.public_key(),
        jwt(&operator, &system, "account", json!({})),
        account.public_key(),
        jwt(&operator, &account, "account", json!({ "limits": limits })),
    );
    let (server, folder) = (Server::start(&config).await, tempfile::tempdir().unwrap());
    let path = folder.path().join("ann.creds");
    let url = format!("{}?creds={}", server.url(), path.display());
    is_refused(&url, ErrorKind::Invalid, "ann.creds").await;
    let blocks = [
        ("NATS USER JWT", jwt(&account, &user, "user", limits)),
        ("USER NKEY SEED", user.seed().unwrap()),
    ];
    let text = blocks
        .map(|(name, text)| format!("-----BEGIN {name}-----\n{text}\n------END {name}------\n"))
        .join("\n");
    for saved in [
        text.clone(),
        format!("\u{feff}{}", text.replace('\n', "\r\n")),
        text.trim_end().to_owned(),
    ] {
        fs::write(&path, saved).unwrap();
        works(&url).await;
    }
}

#[tokio::test]
async fn verifies_certificates_and_never_falls_back_to_plain_text() {
    let folder = tempfile::tempdir().unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/lib/certificates");
    assert!(Command::new(script).arg(folder.path()).status().unwrap().success());
    let at = folder.path().display();
    for (is_first, mode) in [(false, "required"), (true, "first")] {
        let files = format!(
            "cert_file: '{at}/server.pem', key_file: '{at}/server.key', ca_file: '{at}/ca.pem'"
        );
        let server = Server::start(&format!(
            "tls {{ {files}, verify: true, timeout: 20, handshake_first: {is_first} }}"
        ))
        .await;
        let port = server.address().port();
        let url = format!(
            "nats://localhost:{port}?tls={mode}&client_certificate={at}/client.pem&client_key={at}/client.key"
        );
        works(&format!("{url}&ca_certificate={at}/ca.pem")).await;
        is_refused(&url, ErrorKind::Unauthorized, "certificate").await;
    }
    let plain = Server::start("").await;
    let error =
        Nats::connect(&format!("{}?ca_certificate={at}/ca.pem", plain.url())).await.unwrap_err();
    assert!(error.to_string().contains("TLS"), "{error}");
}

#[tokio::test]
async fn the_permissions_of_the_guide_suffice_and_a_missing_one_is_named() {
    let server = Server::start(
        "authorization { users: [
            { user: ann, password: a, permissions: {
                publish: { allow: ['postrider.>', '$JS.>', '_INBOX.>'], deny: 'postrider.queue.secret' }
                subscribe: ['postrider.>', '_INBOX.>'] } }
            { user: bob, password: b, permissions: { publish: 'postrider.>' } }
            { user: cy, password: c, permissions: { publish: ['postrider.>', '$JS.>'] } }
        ] }",
    )
    .await;
    let ann = works(&format!("nats://ann:a@{}", server.address())).await;
    ann.declare(&topology(&[Queue::durable("secret")])).await.unwrap();
    let refusal = Verdict::Rejected("the user may not publish to postrider.queue.secret".into());
    assert_eq!(verdict(&ann, to("secret", "")).await, refusal);
    for (user, subject) in [("bob:b", "$JS.API"), ("cy:c", "_INBOX.>")] {
        let url = format!("nats://{user}@{}", server.address());
        is_refused(&url, ErrorKind::Unauthorized, subject).await;
    }
}

#[tokio::test]
async fn refuses_a_server_or_an_account_without_jetstream() {
    let server = Server::start("jetstream: false").await;
    is_refused(&server.url(), ErrorKind::Unsupported, "no JetStream").await;
    let server = Server::start("accounts { plain { users: [{ user: ann, password: a }] } }").await;
    is_refused(
        &format!("nats://ann:a@{}", server.address()),
        ErrorKind::Unsupported,
        "not enabled for account",
    )
    .await;
}

#[tokio::test]
async fn refuses_an_old_server() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("nats://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        let mut client = listener.accept().await?.0;
        client.write_all(b"INFO {\"version\":\"2.9.10\",\"jetstream\":true}\r\nPONG\r\n").await?;
        copy(&mut client, &mut sink()).await
    });
    is_refused(&url, ErrorKind::Unsupported, "is NATS 2.9.10; Postrider needs 2.15").await;
}

#[tokio::test]
async fn skips_a_server_that_is_down_and_keeps_namespaces_apart() {
    let ((server, first), down) =
        (start("", &[Queue::durable("q")]).await, Server::start("").await);
    down.kill().await;
    is_refused(&down.url(), ErrorKind::Unavailable, "Is NATS running?").await;
    publish(&first, event("q", "mine")).await;
    let second = works(&format!("{0},{1},{0}/second", down.url(), server.url())).await;
    assert_eq!((&*first.virtual_host(), &*second.virtual_host()), ("/", "second"));
    assert_eq!(first.queue_info("q").await.unwrap().unwrap().ready, 1);
}
