//! Each new derive with each form of its options, and the traits behind them.

use postrider::{
    TaskWithResult,
    prelude::*,
    rpc::SentTo,
    saga::{self, SagaInput, TaskStep},
};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize, Saga, Signal, Task, Event)]
#[saga("plain")]
#[signal("plain")]
#[task("plain")]
#[event("plain")]
pub(super) struct Plain;

#[derive(Serialize, Deserialize, Saga, Signal, Task, Event)]
#[saga("full", output = Vec<u32>)]
#[signal("full", reply = u8,)]
#[task("full", output = u16)]
#[event("full", key = id)]
pub(super) struct Full {
    id: u64,
}

#[derive(Serialize, Deserialize, Command)]
#[command("remove", kept)]
pub(super) struct Remove;

#[derive(Serialize, Deserialize, Command)]
#[command("name", reply = u32, kept)]
struct Name;

#[derive(Serialize, Deserialize, Command)]
#[command("rename", reply = u32, kept, idempotent, version = 2, earlier = |_: Name| Self, formerly = "name")]
pub(super) struct Rename;

/// A new method or constant of these traits needs a default.
#[derive(Serialize, Deserialize)]
struct ByHand;

impl SagaInput for ByHand {
    const NAME: &'static str = "by_hand";
    type Output = ();
}

impl saga::Signal for ByHand {
    const NAME: &'static str = "by_hand";
    type Reply = ();
}

impl Task for ByHand {
    const TYPE: &'static str = "by_hand";
}

impl TaskStep for ByHand {
    type Value = ();
}

fn defaults(
    output: <Plain as SagaInput>::Output,
    reply: <Plain as saga::Signal>::Reply,
    value: <Plain as TaskStep>::Value,
) -> [(); 3] {
    [output, reply, value]
}

fn kept(reply: <Rename as Request>::Reply, output: <Rename as TaskWithResult>::Output) -> [u32; 2] {
    [reply, output]
}

const fn is(text: &str, expected: &str) -> bool {
    text.eq_ignore_ascii_case(expected)
}

// These values decide where messages go, and how they are read.
const _: () = {
    assert!(is(<Full as SagaInput>::NAME, "full") && is(<Full as saga::Signal>::NAME, "full"));

    assert!(matches!(Rename::SENT_TO, SentTo::CommandBus) && is(Rename::METHOD, "rename"));
    assert!(is(Rename::TYPE, "rename") && is(Rename::QUEUE, "name") && Rename::IS_STORED);
    assert!(<Rename as Task>::PARAMS_VERSION == 2 && <Rename as Request>::PARAMS_VERSION == 2);
    assert!(is(<Rename as Task>::FORMER_NAMES[0], "name"));
};
