//! Each new step, before and after the pivot, and each form of the function of a local step.

#![allow(clippy::let_underscore_future, reason = "only the types of the steps matter")]

use std::{fmt::Display, io};

use chrono::{DateTime, Utc};
use postrider::{
    prelude::*,
    saga::{Forward, SignalReply, Step},
};

use super::{
    Handled,
    derives::{Full, Plain, Rename},
    yields,
};

fn before_the_pivot(saga: Saga, full: &Full, key: impl Display, time: DateTime<Utc>) {
    let _: Step<'_, Handled<Vec<u32>>> = saga.child(full).key("first").undo_command("7", &Rename);
    let _: Step<'_, Handled<u16>> = saga.task(full);
    let _: Step<'_, Handled> = saga.task(&Plain);
    let _: Step<'_, Handled> = saga.publish(full);
    let _: Step<'_, Handled<Full>> = saga.event::<Full>(key);
    let _: Step<'_, ()> = saga.sleep_until(time);
    let _: [Step<'_, String>; 2] = [saga.child(full).detached(), saga.task(full).detached()];
    yields::<(Full, SignalReply<Full>)>(saga.receive::<Full>());
    saga.set_status(&"waiting");
    yields::<Handled<u32>>(saga.continue_as(full));
}

fn after_the_pivot(saga: Forward, full: &Full, key: impl Display, time: DateTime<Utc>) {
    let _: &str = saga.id();
    let _: Step<'_, Vec<u32>> = saga.child(full);
    let _: Step<'_, u16> = saga.task(full);
    let _: Step<'_, ()> = saga.publish(full);
    let _: Step<'_, Full> = saga.event::<Full>(key);
    let _: Step<'_, ()> = saga.sleep_until(time);
    let _: Step<'_, String> = saga.child(full).detached();
    let _: Step<'_, u32> = saga.step("name", async |input: u32| Handled::Ok(input), 7);
    yields::<(Full, SignalReply<Full>)>(saga.receive::<Full>());
    saga.set_status(&"waiting");
    yields::<Handled<u32>>(saga.continue_as(full));
}

fn replies([accepted, refused]: [SignalReply<Full>; 2], error: HandlerError) {
    accepted.send(7_u8);
    refused.refuse(error);
}

fn local_steps<'a>(saga: &'a Saga, name: &str) -> [Step<'a, Handled<u32>>; 6] {
    [
        saga.step(name, async |input: u32| Handled::Ok(input), 7),
        saga.step(name, async |_: StepKey, input: u32| anyhow::Ok(input), 7),
        saga.step(name, async |input: u32, _: State<String>| io::Result::Ok(input), 7),
        saga.step(
            name,
            async |_: State<u8>, _: Postrider, _: StepKey, input: u32| Handled::Ok(input),
            7,
        ),
        saga.step(name, async |(): ()| Handled::Ok(7_u32), ())
            .undo_step(async |_: Postrider, _: StepKey, _: String| anyhow::Ok(()), String::new()),
        saga.run(name, async |_| Ok(7_u32)).undo_run(async |_: String| Ok(())),
    ]
}

fn key(StepKey(text): StepKey) -> String {
    StepKey(text).to_string()
}
