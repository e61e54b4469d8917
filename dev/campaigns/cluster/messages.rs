//! The messages of the workload. Each carries its [`Id`].

use std::borrow::Cow;

use postrider::{Aggregate, Event, Request, Task};
use serde::{Deserialize, Serialize};

use crate::cluster::record::Id;

pub(crate) const SERVICE: &str = "shop";
/// Has a queue for plain calls alone. With other traffic, the turns of the instances could give all calls to one of them.
pub(crate) const CALL_SERVICE: &str = "calls";
/// The name under which clients announce themselves.
pub(crate) const CLIENT_SERVICE: &str = "clients";
pub(crate) const ROUTING_INPUT: &str = "to_split";
pub(crate) const STREAMED_ITEMS: usize = 3;
pub(crate) const CHUNK_BYTES: u32 = 1024;

macro_rules! messages {
    (Request: $($name:ident)*) => {$(
        messages!(struct $name);
        impl Request for $name {
            const METHOD: &'static str = stringify!($name);
            type Reply = Id;
        }
    )*};
    (Event: $($name:ident)*) => {$(
        messages!(struct $name);
        impl Event for $name {
            const TYPE: &'static str = stringify!($name);

            fn aggregate_id(&self) -> Option<Cow<'_, str>> {
                Some(self.0.client.to_string().into())
            }
        }
    )*};
    (Task: $($name:ident)*) => {$(
        messages!(struct $name);
        impl Task for $name {
            const TYPE: &'static str = stringify!($name);
        }
    )*};
    (struct $name:ident) => {
        #[derive(Serialize, Deserialize)]
        pub(crate) struct $name(pub(crate) Id);
    };
}

messages!(Request: Echo List Book);
messages!(Event: Happened Moved Booked);
messages!(Task: Plain Delayed Flaky Doomed Endless);

/// A [`Doomed`] task that was redriven to another queue.
#[derive(Serialize, Deserialize)]
pub(crate) struct Redriven(pub(crate) Id);

impl Task for Redriven {
    const TYPE: &'static str = Doomed::TYPE;
    const QUEUE: &'static str = "redriven";
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Parts {
    pub(crate) parts: [Id; 2],
}

#[derive(Default)]
pub(crate) struct Ledger;

impl Aggregate for Ledger {
    const TYPE: &'static str = "ledger";
    type Event = Booked;

    fn apply(&mut self, _: &Booked) {}
}

pub(crate) fn setting(client: u8) -> String {
    format!("setting{client}")
}

/// Returns a stream's payload of several chunks: the ID as JSON, and spaces.
pub(crate) fn payload(id: Id) -> Vec<u8> {
    let mut payload = serde_json::to_vec(&id).unwrap();
    payload.resize(3 * CHUNK_BYTES as usize, b' ');
    payload
}
