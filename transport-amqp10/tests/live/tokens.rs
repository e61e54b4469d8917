//! OAuth 2 tokens that expire while a transport runs, over both protocols.

use std::{
    env, fs,
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use futures_util::{FutureExt, StreamExt};
use postrider_core::{
    Address, Env, Envelope, Message, PublisherExt, PublisherOptions, Queue, Topology, Transport,
};
use postrider_transport_amqp10::{Credentials, Options};
use ring::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair},
};
use serde_json::json;
use tokio::time::sleep;

use crate::hosts::{connect, node, on_both_protocols};

/// In seconds. It leaves a slow broker time for the login and the renewal.
const LIFETIME: i64 = 30;

fn token(seconds: i64) -> String {
    let folder = env::var("POSTRIDER_AMQPS_CERTIFICATES").unwrap();
    let pem = fs::read_to_string(format!("{folder}/server.key")).unwrap();
    let key: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
    let (key, random) = (STANDARD.decode(key).unwrap(), SystemRandom::new());
    let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &key, &random).unwrap();
    let now = Env::system().timestamp().timestamp();
    let scope = ["configure", "read", "write"].map(|right| format!("rabbitmq.{right}:*/*"));
    // The time of issue is ahead, so that the transport reads the token each second.
    let claims = json!({"sub": "shop", "aud": "rabbitmq", "scope": scope, "iat": now + LIFETIME - 3, "exp": now + seconds});
    let parts = [json!({"alg": "ES256", "kid": "tests"}), claims];
    let signed = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(key.sign(&random, signed.as_bytes()).unwrap()))
}

#[tokio::test]
async fn a_connection_outlasts_its_first_token() {
    on_both_protocols(async |scheme| {
        let (node, calls) = (node().await, AtomicU32::new(0));
        let options = Options::default().with_credentials(move || {
            let call = calls.fetch_add(1, Ordering::Relaxed);
            async move {
                match call {
                    0 => Ok(Credentials::password(token(LIFETIME))),
                    1 => Err("the vault is sealed".into()),
                    2 => Ok(Credentials::password(token(-60))),
                    _ => Ok(Credentials::password(token(3_600))),
                }
            }
        });
        let transport = connect(&format!("{scheme}://{}", node.address()), options).await.unwrap();
        let mut events = transport.events();
        sleep(Duration::from_secs(LIFETIME.unsigned_abs() + 2)).await;
        let queue = format!("test-tokens-{}", Env::system().new_id());
        transport.declare(&Topology::new().queue(Queue::exclusive(queue.clone()))).await.unwrap();
        let publisher = transport.publisher(PublisherOptions::default()).await.unwrap();
        publisher.publish(Envelope::new(Address::queue(queue), Message::new(""))).await.unwrap();
        assert_eq!(events.next().now_or_never(), None);
    })
    .await;
}
