//! What is sent arrives whole, or the error names the remedy.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4},
};

use bytes::Bytes;
use postrider_patterns::{Codec, routing};
use proptest::prelude::proptest;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::wire::CODECS;

const ID: Uuid = Uuid::from_u128(0x019b_0000_0000_7000_8000_0000_0000_0007);
const HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

fn transfer<T: DeserializeOwned>(codec: Codec, value: &impl Serialize) -> Result<T, String> {
    let body = codec.encode(value).unwrap();
    Codec::decode(Some(codec.content_type()), &body).map_err(|error| error.to_string())
}

#[track_caller]
fn assert_arrives<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: &T) {
    for codec in CODECS {
        assert_eq!(transfer(codec, value).as_ref(), Ok(value));
        assert_eq!(transfer(codec, &json!(value)).as_ref(), Ok(value), "as text");
    }
    // Stored messages have the plain encoding of serde.
    assert_eq!(Codec::MessagePack.encode(value).unwrap(), rmp_serde::to_vec_named(value).unwrap());
    assert_eq!(Codec::Json.encode(value).unwrap(), serde_json::to_vec(value).unwrap());
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged<T> {
    Login { value: T },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged<T> {
    Count(u8),
    Other(T),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Flattened<T> {
    outer: IpAddr,
    #[serde(flatten)]
    inner: T,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Peer {
    id: Uuid,
    hosts: BTreeMap<IpAddr, Option<SocketAddr>>,
    v6: Ipv6Addr,
    socket: SocketAddrV4,
    /// The last two only resemble addresses.
    colour: [u8; 4],
    untyped: Value,
}

proptest! {
    #[test]
    fn compact_types_arrive_in_both_forms(id: u128, ip: IpAddr, v6: Ipv6Addr, socket: SocketAddrV4, colour: [u8; 4]) {
        let hosts = [(ip, Some(SocketAddr::new(ip, socket.port()))), (HOST, None)].into();
        let peer = Peer { id: Uuid::from_u128(id), hosts, v6, socket, colour, untyped: json!(colour) };
        assert_arrives(&peer);
        assert_arrives(&Tagged::Login { value: peer.clone() });
        assert_arrives(&Untagged::Other(peer.clone()));
        assert_arrives(&Flattened { outer: ip, inner: peer });
    }
}

#[test]
fn a_converted_value_does_not_change_its_neighbours() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Unit;
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Variant {
        Unit,
        Newtype(Unit),
        Tuple(u128, i128),
        Struct { ratio: f32, sign: char },
    }
    let bytes = Bytes::copy_from_slice(ID.as_bytes());
    let neighbours = (
        [
            Variant::Unit,
            Variant::Newtype(Unit),
            Variant::Tuple(u128::MAX, -1),
            Variant::Struct { ratio: 0.1, sign: 'é' },
        ],
        [routing::Value::Bytes(bytes.clone()), routing::Value::Extension(-1, bytes)],
        (ID, HOST, u64::MAX, BTreeMap::from([(-1, true)])),
    );
    let received = transfer(Codec::MessagePack, &(ID.to_string(), &neighbours));
    assert_eq!(received, Ok((ID, neighbours)));
}

#[test]
fn untyped_receivers_read_uuids_bytes_and_integer_keys() {
    let bytes = routing::Value::Bytes(Bytes::from_static(&[0, 255]));
    let sent = (ID, bytes, BTreeMap::from([(7, ID)]), BTreeMap::from([(ID, 7)]));
    assert_eq!(transfer(Codec::MessagePack, &sent), Ok(json!(sent)));
}

#[test]
fn errors_name_the_codec_that_helps() {
    let id = Tagged::Login { value: ID };
    let error = transfer::<Tagged<Value>>(Codec::MessagePack, &id).unwrap_err();
    assert!(error.contains("Codec::Json"), "{error}");
    transfer::<Tagged<Value>>(Codec::Json, &id).unwrap();

    let stock = Tagged::Login { value: BTreeMap::from([(7, 1)]) };
    let error = transfer::<Tagged<BTreeMap<u8, u8>>>(Codec::Json, &stock).unwrap_err();
    assert!(error.contains("Codec::MessagePack"), "{error}");
    assert_eq!(transfer(Codec::MessagePack, &stock), Ok(stock));
}

#[test]
fn an_address_does_not_hide_the_invalid_value() {
    let sent = Tagged::Login { value: (HOST, "seven") };
    let error = transfer::<Tagged<(IpAddr, u8)>>(Codec::MessagePack, &sent).unwrap_err();
    assert!(error.contains("string, expected u8"), "{error}");
}

#[test]
fn json_refuses_numbers_that_it_does_not_have() {
    for number in [f32::INFINITY, f32::NEG_INFINITY, f32::NAN] {
        let inner = Tagged::Login { value: vec![Some(f64::from(number))] };
        for encoded in [
            Codec::Json.encode(&Some(number)),
            Codec::Json.encode(&Flattened { outer: HOST, inner }),
        ] {
            let error = encoded.unwrap_err();
            assert!(error.to_string().contains("Codec::MessagePack"), "{error}");
        }
        assert_eq!(transfer(Codec::MessagePack, &number).map(f32::to_bits), Ok(number.to_bits()));
    }
}

/// This is why senders do not refuse `Some(None)`.
#[test]
fn null_can_differ_from_a_missing_field() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(bound(deserialize = "T: Deserialize<'de>"))]
    struct Patch<T> {
        #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
        age: Option<T>,
    }
    fn present<'de, D: serde::Deserializer<'de>, T: Deserialize<'de>>(
        from: D,
    ) -> Result<Option<T>, D::Error> {
        T::deserialize(from).map(Some)
    }
    for age in [None, Some(None), Some(Some(7))] {
        assert_arrives(&Patch { age });
    }
}
