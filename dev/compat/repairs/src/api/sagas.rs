//! The new options of the derive, the new steps, and the new methods of sagas and their clients.

#![allow(clippy::let_underscore_future, reason = "only the types of the steps matter")]

use std::fmt::Display;

use postrider::{
    Error, Sagas, Subscription, Tick,
    prelude::*,
    saga::{
        Call, Forward, Progress, SagaClient, SagaDetails, SagaInfo, SagaInput, SagaRef,
        SagaWithStatus, SignalReply, Step,
    },
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Time, yields};
use crate::support::Handled;

#[derive(Serialize, Deserialize, Saga, Signal, Task, Event)]
#[saga("plain", signals = [])]
#[signal("plain")]
#[task("plain")]
#[event("plain")]
struct Plain;

#[derive(Serialize, Deserialize, Saga, Signal)]
#[saga("full", output = u32, signals = [Plain, Full,], status = Vec<u8>)]
#[signal("full", reply = u8)]
struct Full;

/// A new method or constant of these traits needs a default.
#[derive(Serialize, Deserialize)]
struct ByHand;

impl SagaInput for ByHand {
    const NAME: &'static str = "by_hand";
    const SIGNALS: Option<&'static [&'static str]> = None;
    type Output = ();
}

impl SagaWithStatus for ByHand {
    type Status = ();
}

const _: () = {
    assert!(matches!(Plain::SIGNALS, Some([])));
    assert!(matches!(Full::SIGNALS, Some([_, last]) if last.eq_ignore_ascii_case("full")));
};

fn before_the_pivot(saga: &Saga, id: SagaId<Full>, child: impl Display, options: SubmitOptions) {
    let _: [Step<'_, Handled>; 4] = [
        saga.signal_saga(id, &Plain).or_start(&Full).undo_signal(&Full),
        saga.signal_saga::<Full>("7", &Full).or_start_again(&Full),
        saga.signal_saga::<Full>(saga.fresh_uuid("name"), &Plain),
        saga.task(&Plain).options(options).hold_failures(Duration::ZERO),
    ];
    let _: Step<'_, Handled<u32>> = saga.child(&Full).id(child);
}

fn after_the_pivot(saga: &Forward, options: SubmitOptions) -> Uuid {
    let _: Step<'_, ()> = saga.signal_saga::<Full>("7", &Plain).or_start(&Full);
    let _: Step<'_, ()> = saga.signal_saga::<Full>("7", &Plain).or_start_again(&Full);
    let _: Step<'_, ()> = saga.task(&Plain).options(options);
    let _: Step<'_, String> = saga.child(&Full).id(7).detached();
    saga.fresh_uuid("name")
}

fn typed(saga: SagaOf<Full>, other: Saga) {
    let _: &Saga = &saga;
    yields::<(Full, SignalReply<Full>)>(saga.receive::<Full>());
    saga.set_status(&vec![7]);
    yields::<Handled<u32>>(saga.continue_as(&Full));

    let saga: SagaOf<Full, Forward> = SagaOf::<Full>::from(other).pivot();
    let _: &Forward = &saga;
    yields::<(Full, SignalReply<Full>)>(saga.receive::<Full>());
    saga.set_status(&vec![7]);
    yields::<Handled<u32>>(saga.continue_as(&Full));
}

fn clients(saga: SagaRef<Full>, client: &SagaClient, context: &Context, id: &str) {
    let saga: SagaRef<Full> = saga.or_start_again(&Full);
    yields::<Result<Option<Vec<u8>>, Error>>(saga.declared_status());
    yields::<Result<(), Error>>(client.pause(id));
    yields::<Result<(), Error>>(client.resume(id));
    yields::<Result<(), Error>>(client.rerun(id));
    yields::<Result<String, Error>>(client.restart(id));
    yields::<Result<(), Error>>(client.delete(id));
    yields::<Result<(), Error>>(client.offer_delivered_event(&Plain, context, Duration::ZERO));
}

fn info(info: &SagaInfo, details: &SagaDetails, progress: &Progress, call: &Call) {
    let _: (bool, Option<Time>) = (info.is_paused(), info.held_until());
    let _: [Option<&str>; 2] = [info.restart_of(), call.signalled_saga()];
    let _: (&Option<String>, Vec<String>) = (&details.restarted_as, progress.warnings());
}

fn service(service: ServiceBuilder, schedule: Schedule, events: &Subscription) -> ServiceBuilder {
    service
        .saga_fn(async |_: SagaOf<Full>, _: Full| Handled::Ok(7_u32))
        .start_saga_with_id(|_: &Plain| String::new())
        .sagas(|it: Sagas| it.hold_failures(Duration::ZERO).events_from(events))
        .schedule(schedule.start(|_: &Tick| Full))
}
