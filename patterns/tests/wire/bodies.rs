//! The encodings and labels that receivers accept.

use std::io::Write;

use flate2::{Compression, write::GzEncoder};
use postrider_core::{Address, Message, Queue};
use postrider_patterns::{
    Codec, CodecError, Limits,
    routing::{Condition, Field, Route, Router, Rule},
};
use serde::Serialize;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::{
    support::{declare_queue, in_time, publish, take},
    wire::{CODECS, connect},
};

fn gzip(body: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(body).unwrap();
    encoder.finish().unwrap()
}

/// Returns a map in each accepted encoding.
pub(super) fn encodings(map: &impl Serialize) -> Vec<Message> {
    let json = serde_json::to_string(map).unwrap();
    let marked = format!("\u{feff}{json}");
    let mut messages = Vec::new();
    for (content_type, body) in [
        ("application/json", json.clone().into_bytes()),
        ("application/vnd.shop+msgpack", rmp_serde::to_vec_named(map).unwrap()),
        ("text/plain; charset=utf-8", format!(" {json}\r\n").into_bytes()),
        ("application/json", marked.encode_utf16().flat_map(u16::to_le_bytes).collect()),
        ("application/json", marked.encode_utf16().flat_map(u16::to_be_bytes).collect()),
        ("application/vnd.shop+json", marked.into_bytes()),
    ] {
        for message in [Message::new(gzip(&body)), Message::new(body)] {
            messages.extend([message.clone().with_content_type(content_type), message]);
        }
    }
    messages
}

#[test]
fn decodes_each_encoding() {
    let map = json!({"name": "Zoë 🎵"});
    for message in encodings(&map) {
        let decoded = Codec::decode::<Value>(message.content_type.as_deref(), &message.body);
        assert_eq!(decoded.unwrap(), map);
    }
    for body in [&b"\xde\0\x01\xa1a\x01"[..], b"\xdf\0\0\0\x01\xa1a\x01"] {
        assert_eq!(Codec::decode::<Value>(None, body).unwrap(), json!({"a": 1}));
    }
}

#[test]
fn limits_the_size_after_inflating() {
    let body = gzip(format!("{:1000}", 7).as_bytes());
    let decode = |limit| {
        Codec::decode_within::<u8>(None, &body, Limits::default().with_max_body_bytes(limit))
    };
    assert_eq!(decode(1_000).unwrap(), 7);
    assert_eq!(decode(usize::MAX).unwrap(), 7);
    let error = decode(999).unwrap_err().to_string();
    assert_eq!(error, "the gzip body inflates to more than the limit of 999 bytes");
    let error = Codec::decode::<u8>(None, &vec![0; (16 << 20) + 1]).unwrap_err();
    assert!(matches!(error, CodecError::TooLarge { limit: 16_777_216, .. }), "{error}");
}

#[test]
fn names_damaged_encodings() {
    let whole = gzip(b"7");
    for (body, cause) in [
        (&whole[..whole.len() - 1], "invalid gzip"),
        (&[&whole[..], b"more"].concat(), "invalid gzip"),
        (b"\xff\xfe7\0 ", "invalid UTF-16"),
    ] {
        let error = Codec::decode::<u8>(None, body).unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[test]
fn senders_and_receivers_have_the_same_depth_limit() {
    let deepest = (0..127).fold(json!(1), |value, _| Value::Array(vec![value]));
    for codec in CODECS {
        let body = codec.encode(&deepest).unwrap();
        assert_eq!(Codec::decode::<Value>(Some(codec.content_type()), &body).unwrap(), deepest);
        let error = codec.encode(&[&deepest]).unwrap_err();
        assert!(error.to_string().contains("128 levels"), "{error}");
        let deeper = match codec {
            Codec::Json => serde_json::to_vec(&[&deepest]).unwrap(),
            _ => rmp_serde::to_vec(&[&deepest]).unwrap(),
        };
        Codec::decode::<Value>(Some(codec.content_type()), &deeper).unwrap_err();
    }
}

#[tokio::test(start_paused = true)]
async fn each_encoding_takes_the_same_route() {
    #[derive(Serialize)]
    struct Login {
        user: Uuid,
        from: std::net::IpAddr,
    }
    let login = Login { user: Uuid::from_u128(7), from: [192, 0, 2, 1].into() };
    let transport = connect().await;
    declare_queue(&*transport, Queue::durable("known")).await;
    let is_known = Condition::equals(Field::body("user"), login.user.to_string())
        .and(Condition::equals(Field::body("from"), "192.0.2.1"));
    let router = Router::new("logins").rule(Rule::new("known", is_known, [Route::queue("known")]));
    let _router = router.start(&transport).await.unwrap();
    for message in encodings(&login) {
        publish(&*transport, Address::queue("logins"), message.clone()).await;
        assert_eq!(in_time(take(&*transport, "known")).await.body, message.body);
    }
}
