use std::time::Duration;

use chrono::DateTime;
use fe2o3_amqp_types::messaging::{
    self, Data,
    message::{__private::Serializable, DecodeIntoMessage},
};
use postrider_amqp::Version;
use proptest::{collection::vec, option, prelude::*};
use serde_amqp::{read::SliceReader, to_vec};

use super::*;

const NEWEST: Dialect = Dialect::RabbitMq(Version { major: 4, minor: 3 });

fn encoded(message: &Message) -> Vec<u8> {
    let envelope = Envelope::new(Address::exchange("events", "order.new"), message.clone());
    [encode_head(&envelope, &NEWEST), message.body.to_vec()].concat()
}

fn decoded(encoded: Vec<u8>) -> Delivered {
    decode(&NEWEST, &"q".into(), &encoded.into(), false)
}

fn text() -> impl Strategy<Value = String> {
    "[a-z/é%]{0,12}"
}

fn simple_value() -> impl Strategy<Value = HeaderValue> {
    prop_oneof![
        Just(HeaderValue::Null),
        any::<bool>().prop_map(HeaderValue::from),
        any::<i64>().prop_map(HeaderValue::from),
        prop::num::f64::NORMAL.prop_map(HeaderValue::from),
        "\\PC{0,300}".prop_map(HeaderValue::from),
        vec(any::<u8>(), 0..300).prop_map(|bytes| HeaderValue::from(Bytes::from(bytes))),
        time().prop_map(HeaderValue::from),
    ]
}

fn value() -> impl Strategy<Value = HeaderValue> {
    simple_value().prop_recursive(4, 20, 5, |value| {
        prop_oneof![
            vec(value.clone(), 0..5).prop_map(HeaderValue::from),
            vec((text(), value), 0..5).prop_map(|pairs| Headers::from_iter(pairs).into()),
        ]
    })
}

fn time() -> impl Strategy<Value = DateTime<chrono::Utc>> {
    (-1_000_000_000_000_i64..4_000_000_000_000)
        .prop_map(|millis| DateTime::from_timestamp_millis(millis).unwrap())
}

prop_compose! {
    fn message()(
        body in vec(any::<u8>(), 0..600),
        texts in prop::array::uniform9(option::of("\\PC{0,80}")),
        (timestamp, deadline) in (option::of(time()), option::of(time())),
        ttl in option::of(any::<u32>()),
        priority in option::of(any::<u8>()),
        durable in any::<bool>(),
        simple in vec((text(), simple_value()), 0..6),
        nested in vec((text(), value()), 0..6),
    ) -> Message {
        let mut message = Message::new(body);
        let [id, correlation, causation, content_type, kind, key, reply_to, encoding, app_id] =
            texts.map(|text| text.map(Cow::Owned));
        message.message_id = id;
        message.correlation_id = correlation;
        message.causation_id = causation;
        message.content_type = content_type;
        message.message_type = kind;
        message.key = key;
        (message.content_encoding, message.app_id) = (encoding, app_id);
        message.reply_to = reply_to;
        (message.timestamp, message.deadline) = (timestamp, deadline);
        message.ttl = ttl.map(|millis| Duration::from_millis(millis.into()));
        (message.priority, message.durable) = (priority, durable);
        for (name, value) in nested {
            message.headers.set(format!("x-{name}"), value);
        }
        for (name, value) in simple {
            message.headers.set(name, value);
        }
        message
    }
}

/// Sorts the headers, because application properties and annotations are encoded separately.
fn sorted(message: &Message) -> Message {
    let mut headers: Vec<_> = message.headers.iter().collect();
    headers.sort_by_key(|(name, _)| *name);
    let headers = headers.into_iter().map(|(name, value)| (name.to_owned(), value.clone()));
    let mut sorted = message.clone();
    sorted.headers = headers.collect();
    sorted
}

proptest! {
    #[test]
    fn decodes_encoded_messages(message in message()) {
        let delivered = decoded(encoded(&message));
        prop_assert_eq!(delivered.info.malformed, None);
        let decoded = &delivered.envelope.message;
        prop_assert_eq!(sorted(decoded), sorted(&message));
    }

    #[test]
    fn is_compatible_with_the_client_library(mut message in message()) {
        let encoded = encoded(&message);
        let theirs = Data::decode_message_from_reader(SliceReader::new(&encoded)).unwrap();
        prop_assert_eq!(&theirs.body.0[..], &message.body[..]);
        let again = to_vec(&Serializable(theirs)).unwrap();
        // The client library omits the default priority.
        message.priority = message.priority.filter(|priority| *priority != 4);
        let delivered = decoded(again);
        prop_assert_eq!(delivered.info.malformed, None);
        let decoded = &delivered.envelope.message;
        prop_assert_eq!(sorted(decoded), sorted(&message));
    }
}

#[test]
fn decodes_ids_and_values_of_other_types() {
    use fe2o3_amqp_types::{
        messaging::{ApplicationProperties, MessageId, Properties},
        primitives::{Dec32, SimpleValue, Uuid},
    };
    let uuid = Uuid::from([0xab; 16]);
    let text = "abababab-abab-abab-abab-abababababab";
    let ids = [
        (MessageId::Ulong(u64::MAX), "18446744073709551615"),
        (MessageId::Uuid(uuid.clone()), text),
        (MessageId::Binary(b"binary".to_vec().into()), "binary"),
    ];
    for (id, expected) in ids {
        let properties = ApplicationProperties::builder()
            .insert("uuid", uuid.clone())
            .insert("large", u64::MAX)
            .insert("small", 7_u8)
            .insert("char", 'é')
            .insert("decimal", SimpleValue::Decimal32(Dec32::from([0x31, 0x80, 0, 0x7b])))
            .insert("none", SimpleValue::Null)
            .build();
        let message = messaging::Message::builder()
            .properties(Properties::builder().message_id(id).build())
            .application_properties(properties)
            .data(&b""[..])
            .build();
        let delivered = decoded(to_vec(&Serializable(message)).unwrap());
        assert_eq!(delivered.info.malformed, None);
        let message = &delivered.envelope.message;
        assert_eq!(message.message_id.as_deref(), Some(expected));
        let expected: Headers = [
            ("uuid", HeaderValue::from(text)),
            ("large", "18446744073709551615".into()),
            ("small", 7.into()),
            ("char", "é".into()),
            ("decimal", 1.23.into()),
            ("none", HeaderValue::Null),
        ]
        .into_iter()
        .collect();
        assert_eq!(message.headers, expected);
    }
}

#[test]
fn encodes_no_null_annotations() {
    let message = Message::new("").with_header("x-null", HeaderValue::Null);
    let received = Received::decode(&encoded(&message).into());
    assert_eq!(received.annotations, []);
    assert_eq!(received.application_properties, [("x-null".to_owned(), HeaderValue::Null)]);
}

/// RabbitMQ encodes the death history as an array of maps.
#[test]
fn decodes_an_array_of_maps() {
    let mut writer = Writer::with_capacity(0);
    writer.headers(&[("queue", "orders")].into_iter().collect());
    writer.headers(&[("queue", "first")].into_iter().collect());
    let maps = writer.into_bytes();
    // Both maps share one constructor.
    let second = maps.len() / 2 + 1;
    assert_eq!(maps[second], maps[0]);
    let items = [&maps[..second], &maps[second + 1..]].concat();
    let size = u8::try_from(items.len() + 1).unwrap();
    let array = [&[0xe0, size, 2], &items[..]].concat();
    let entry = [&[0xa3, 12][..], b"x-opt-deaths", &array].concat();
    let size = u8::try_from(entry.len() + 1).unwrap();
    let message = [&[0x00, 0x53, 0x72, 0xc1, size, 2][..], &entry].concat();

    let delivered = decoded(message);
    assert_eq!(delivered.info.malformed, None);
    let deaths = delivered.envelope.message.headers.get("x-death").unwrap().as_list().unwrap();
    let queues: Vec<_> = deaths.iter().map(|death| death.as_map().unwrap().get("queue")).collect();
    assert_eq!(queues, [Some(&"orders".into()), Some(&"first".into())]);
}

/// Quadratic time would be several seconds.
#[test]
fn decodes_many_headers_in_linear_time() {
    const COUNT: usize = 12_000;
    let mut writer = Writer::with_capacity(0);
    for section in [Section::MessageAnnotations, Section::ApplicationProperties] {
        writer.map_section(section, |writer| {
            for number in 0..COUNT {
                writer.string(&format!("{number:04x}"));
                writer.string("");
            }
            u32::try_from(COUNT).unwrap()
        });
    }
    let message = writer.into_bytes();
    let machine = postrider_core::Env::system();
    let begun = machine.now();
    let delivered = decoded(message);
    assert!(machine.now() - begun < Duration::from_millis(500), "{:?}", machine.now() - begun);
    assert!(delivered.envelope.message.headers.len() > 5_000);
}
