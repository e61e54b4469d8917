//! The options that only a derive translates.

use postrider::{
    codec::{Encoding, EncodingError},
    prelude::*,
    pubsub::{EventSet, RawEvent},
    rpc::SentTo,
    version::Versions,
};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize, Event, Task, Command)]
#[event("price")]
#[task("price", output = ())]
#[command("price")]
struct Euros(u8);

#[derive(Debug, PartialEq, Event, Task, Command)]
#[event("cost", key = 0, version = 2, formerly = "price", earlier = Euros, encoding = Self)]
#[task("cost", queue = "money", version = 3, formerly = ["price"], earlier = |old: Euros| Self(old.0 + 1))]
#[command("price", idempotent, version = 4, earlier = Euros,)]
struct Cents(u8);

impl From<Euros> for Cents {
    fn from(old: Euros) -> Self {
        Self(old.0 * 100)
    }
}

impl Encoding<Self> for Cents {
    const CONTENT_TYPE: &'static str = "application/x-byte";

    fn encode(value: &Self) -> Result<Vec<u8>, EncodingError> {
        Ok(vec![value.0])
    }

    fn decode(body: &[u8]) -> Result<Self, EncodingError> {
        Ok(Self(body[0]))
    }
}

#[test]
fn options_become_items_of_the_traits() {
    for (versions, names, version, converted) in [
        (Versions::<Cents>::of_event(), &["cost", "price"][..], 2, 200),
        (Versions::of_task(), &["cost", "price"], 3, 3),
        (Versions::of_request(), &["price"], 4, 200),
    ] {
        assert_eq!(versions.names().collect::<Vec<_>>(), names);
        assert_eq!(versions.decode(1, "application/json", b"2").unwrap(), Cents(converted));
        assert_eq!(versions.decode(version, "application/x-byte", &[7]).unwrap(), Cents(7));
    }
    assert_eq!(Cents(7).aggregate_id().as_deref(), Some("7"));
    assert_eq!(
        (Cents::QUEUE, Cents::IDEMPOTENT, Cents::SENT_TO),
        ("money", true, SentTo::CommandBus)
    );
}

#[test]
fn a_set_has_the_names_and_versions_of_its_variants() {
    #[derive(EventSet)]
    enum Latest {
        Cents(Cents),
    }
    #[derive(EventSet)]
    enum Both {
        Cents(Cents),
        Euros(Euros),
    }
    assert_eq!(Both::TYPES, ["cost", "price", "price"]);
    let old = RawEvent::from_json("price", 1, "2");
    assert!(matches!(Latest::decode(&old), Ok(Some(Latest::Cents(Cents(200))))));
    assert!(matches!(Both::decode(&old), Ok(Some(Both::Euros(Euros(2))))));
    assert!(matches!(Both::decode(&RawEvent::from_json("other", 1, "2")), Ok(None)));
    assert!(Both::decode(&RawEvent::from_json("price", 3, "2")).is_err());
}
