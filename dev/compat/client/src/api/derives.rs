//! Each derive with each form of its options.

use postrider::{
    TaskWithResult,
    codec::{Encoding, EncodingError},
    prelude::*,
    pubsub,
    rpc::SentTo,
};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize, Task, Event, Request)]
#[task("plain")]
#[event("plain")]
#[request("plain", service = "shop")]
pub(super) struct Plain;

#[derive(Serialize, Deserialize, Task, Event, Request)]
#[task("plain", output = u32)]
#[event("plain")]
#[request("plain", service = "shop", reply = Vec<u32>)]
struct First;

#[derive(Serialize, Deserialize, Task, Event, Request)]
#[task("full", output = u32, stored, queue = "work", version = 2, earlier = First, formerly = "plain")]
#[event("full", key = id, version = 3, earlier = First, formerly = ["first", "plain"])]
#[request("full", service = "shop", reply = Vec<u32>, idempotent, version = 4, earlier = First, formerly = "plain")]
pub(super) struct Full {
    id: u64,
}

#[derive(Serialize, Deserialize, Command)]
#[command("plain", reply = u32)]
struct FirstCommand;

#[derive(Serialize, Deserialize, Command)]
#[command("order", reply = u32, idempotent, version = 2, earlier = |_: FirstCommand| Self, formerly = ["plain"],)]
pub(super) struct Order;

#[derive(Serialize, Deserialize, Query)]
#[query("plain", reply = u32)]
struct FirstQuery;

#[derive(Serialize, Deserialize, Query)]
#[query("count", reply = u32, version = 2, earlier = |_: FirstQuery| Self, formerly = "plain")]
pub(super) struct Count;

const QUEUE: &str = "work";

#[derive(Serialize, Deserialize, Task, Event)]
#[task("generic", output = (), queue = QUEUE, version = 1 + 1)]
#[event("generic", key = 0)]
#[serde(bound = "")]
struct Generic<T>(u64, T)
where
    T: Message;

trait Message: Serialize + serde::de::DeserializeOwned + Send + Sync + 'static {}

#[derive(EventSet)]
pub(super) enum Any {
    Plain(Plain),
    Full(Full),
}

impl From<First> for Full {
    fn from(_: First) -> Self {
        Self { id: 0 }
    }
}

struct Empty;

impl<T: Default> Encoding<T> for Empty {
    const CONTENT_TYPE: &'static str = "application/x-empty";

    fn encode(_: &T) -> Result<Vec<u8>, EncodingError> {
        Ok(Vec::new())
    }

    fn decode(_: &[u8]) -> Result<T, EncodingError> {
        Ok(T::default())
    }
}

#[derive(Default, Task)]
#[task("encoded", encoding = Empty, output = EncodedReply)]
struct EncodedTask;

#[derive(Default, Event)]
#[event("encoded", encoding = Empty)]
struct EncodedEvent;

#[derive(Default, Request)]
#[request("encoded", service = "shop", encoding = Empty)]
struct EncodedRequest;

#[derive(Default, Command)]
#[command("encoded", encoding = Empty)]
struct EncodedCommand;

#[derive(Default, Query)]
#[query("encoded", encoding = Empty)]
struct EncodedQuery;

#[derive(Default)]
struct EncodedReply;

postrider::encoded!(Empty: EncodedReply);

fn types(output: <Full as TaskWithResult>::Output, reply: <Plain as Request>::Reply) -> (u32, ()) {
    (output, reply)
}

const fn is(text: &str, expected: &str) -> bool {
    text.eq_ignore_ascii_case(expected)
}

// These values decide where messages go, and how they are read.
const _: () = {
    assert!(is(<Plain as Task>::TYPE, "plain") && is(Plain::QUEUE, "plain") && !Plain::IS_STORED);
    assert!(<Plain as Task>::PARAMS_VERSION == 1 && <Plain as Event>::VERSION == 1);
    assert!(is(Plain::METHOD, "plain") && is(Plain::SENT_TO.service(), "shop"));
    assert!(<Plain as Request>::PARAMS_VERSION == 1 && !Plain::IDEMPOTENT);

    assert!(is(Full::QUEUE, "work") && Full::IS_STORED && <Full as Task>::PARAMS_VERSION == 2);
    assert!(is(<Full as Task>::FORMER_NAMES[0], "plain"));
    assert!(is(<Full as Event>::TYPE, "full") && <Full as Event>::VERSION == 3);
    assert!(is(<Full as Event>::FORMER_NAMES[1], "plain"));
    assert!(Full::IDEMPOTENT && <Full as Request>::PARAMS_VERSION == 4);

    assert!(matches!(Order::SENT_TO, SentTo::CommandBus) && Order::IDEMPOTENT);
    assert!(matches!(Count::SENT_TO, SentTo::QueryBus) && Count::PARAMS_VERSION == 2);
    assert!(<Any as pubsub::EventSet>::TYPES.len() == 4);
};
