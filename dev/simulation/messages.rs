//! The messages of the simulated program, in the forms of its releases.

use postrider::{
    Codec,
    core::Message,
    prelude::*,
    reexports::chrono::{DateTime, Utc},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{history::Role, plan::Item};

pub(crate) const JOBS: &str = "jobs";

/// A message for one item of the plan.
pub(crate) trait Numbered {
    fn of(item: &Item) -> Self;
    fn number(&self) -> usize;
}

/// Reads the number from any form of a task or event.
pub(crate) fn number_in(message: &Message) -> Option<usize> {
    let body: Value = Codec::decode(message.content_type.as_deref(), &message.body).ok()?;
    let payload = body.get("params").or(body.get("data"))?;
    let number = payload["number"].as_u64()? / if payload["is_doubled"] == true { 2 } else { 1 };
    Some(number as usize)
}

/// The second version has the same field with another meaning, so a missing conversion runs the wrong item.
macro_rules! message {
    ($(#[$attribute:meta])* $name:ident, $factor:literal) => {
        #[derive(Serialize, Deserialize)]
        $(#[$attribute])*
        pub(crate) struct $name {
            number: usize,
            is_doubled: bool,
            account: String,
        }

        impl Numbered for $name {
            fn of(item: &Item) -> Self {
                let (number, account) = (item.number * $factor, item.customer.to_string());
                Self { number, is_doubled: $factor == 2, account }
            }

            fn number(&self) -> usize {
                self.number / $factor
            }
        }
    };
}

message!(
    #[derive(Task)]
    #[task("job", queue = "jobs", output = usize)]
    Job,
    1
);
message!(
    #[derive(Task)]
    #[task("job", queue = "jobs", output = usize, version = 2, earlier = Job)]
    JobV2,
    2
);
message!(
    #[derive(Task)]
    #[task("chore", queue = "jobs", output = usize, formerly = ["job"])]
    Chore,
    1
);
message!(
    #[derive(Task)]
    #[task("bulk", queue = "jobs")]
    Bulk,
    1
);
message!(
    #[derive(Event)]
    #[event("moved", key = account)]
    Moved,
    1
);
message!(
    #[derive(Event)]
    #[event("moved", key = account, version = 2, earlier = Moved)]
    MovedV2,
    2
);
message!(
    #[derive(Event)]
    #[event("booked", key = account, formerly = ["moved"])]
    Booked,
    1
);

impl From<Job> for JobV2 {
    fn from(Job { number, account, .. }: Job) -> Self {
        Self { number: number * 2, is_doubled: true, account }
    }
}

impl From<Moved> for MovedV2 {
    fn from(Moved { number, account, .. }: Moved) -> Self {
        Self { number: number * 2, is_doubled: true, account }
    }
}

/// A tick. One of a schedule that is set at run time has its time in the context instead.
#[derive(Serialize, Deserialize, Task)]
#[task("beat", queue = "jobs", stored)]
pub(crate) struct Beat(pub(crate) Option<DateTime<Utc>>);

#[derive(Serialize, Deserialize, Request)]
#[request("step", service = "shop", reply = usize, idempotent)]
pub(crate) struct Step(pub(crate) usize, pub(crate) Role);
