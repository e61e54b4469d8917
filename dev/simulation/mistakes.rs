//! Plants one typical mistake at a time in a service that is otherwise right. The default simulation must find each.

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex},
};

use postrider::{middleware::Deduplicate, prelude::*};
use postrider_testkit::simulation::{Simulation, Site};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{applied::note_if, plan::SECOND, seeds::Seeds};

const KILL: &str = "a kill between an effect and its record";

const TRIPS: u32 = 10;

/// So many of each 50 seeds aim their kills. Each mistake must be found by the first two such groups.
const MAX_SEEDS: u64 = 5;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Mistake {
    StepIgnoresItsKey,
    UndoIgnoresItsKey,
    StepCommitsWithoutItsResult,
    TaskSendsMailAfterItsCommit,
    EventIsNotDeduplicated,
}

#[derive(Clone, Copy, Serialize, Deserialize, Saga, Task, Event)]
#[saga("trip")]
#[task("confirm", stored)]
#[event("trip.confirmed")]
struct Trip(u32);

/// The outside systems. They answer at once, which leaves the least time for a kill.
#[derive(Clone)]
struct Outside {
    mistake: Option<Mistake>,
    /// By idempotency key.
    effects: Arc<Mutex<BTreeMap<String, String>>>,
}

impl Outside {
    fn has(&self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
    }

    fn cause(&self, effect: &str, Trip(trip): Trip, key: Option<&str>) {
        let mut effects = self.effects.lock().unwrap();
        let key = key.map_or_else(|| effects.len().to_string(), |key| format!("{effect} {key}"));
        effects.insert(key, format!("{effect} of trip-{trip}"));
    }
}

type Handled = Result<(), HandlerError>;

async fn count(post: &Postrider, view: &str, Trip(trip): Trip) -> Result<Changes, HandlerError> {
    let view = View::<usize>::new(view, post.store()?);
    Ok(Changes::new().item(view.change(&trip.to_string(), |old| Ok(old.unwrap_or(0) + 1)).await?))
}

async fn book(outside: State<Outside>, StepKey(key): StepKey, trip: Trip) -> Handled {
    outside.cause("booking", trip, (!outside.has(Mistake::StepIgnoresItsKey)).then_some(&key));
    Ok(())
}

async fn refund(outside: State<Outside>, StepKey(key): StepKey, trip: Trip) -> Handled {
    outside.cause("refund", trip, (!outside.has(Mistake::UndoIgnoresItsKey)).then_some(&key));
    Ok(())
}

async fn seat(outside: State<Outside>, post: Postrider, trip: Trip) -> Handled {
    if trip.0 % 2 == 1 {
        return Err(HandlerError::rejected("FULL", "no seat is left"));
    }
    let row = count(&post, "seat", trip).await?;
    match outside.has(Mistake::StepCommitsWithoutItsResult) {
        true => Ok(post.commit(row).await?),
        false => post.commit_reply(row, ()).await,
    }
}

async fn travel(saga: Saga, trip: Trip) -> Handled {
    saga.step("book", book, trip).undo_step(refund, trip).await?;
    saga.step("seat", seat, trip).await?;
    saga.task(&trip).await
}

async fn confirm(outside: State<Outside>, post: Postrider, trip: Trip) -> Handled {
    let mail = || outside.cause("mail", trip, Some(&trip.0.to_string()));
    let mut changes = count(&post, "confirmation", trip).await?;
    if !outside.has(Mistake::TaskSendsMailAfterItsCommit) {
        mail();
    }
    changes = changes.and(post.publish_on_commit(&trip).await?);
    post.commit_reply(changes, ()).await?;
    mail();
    Ok(())
}

async fn reward(outside: State<Outside>, post: Postrider, trip: Trip) -> Handled {
    let row = count(&post, "reward", trip).await?;
    match outside.has(Mistake::EventIsNotDeduplicated) {
        true => Ok(post.commit(row).await?),
        false => post.commit_reply(row, ()).await,
    }
}

async fn scenario(site: Site, mistake: Option<Mistake>) {
    let outside = Outside { mistake, effects: Arc::default() };
    let state = outside.clone();
    site.services("agency", 2, move |process| {
        let post = Postrider::new(process.transport()).with_store(process.store());
        let service =
            post.service("agency").state(state.clone()).saga_fn(travel).task(confirm).event(reward);
        let once = Deduplicate::by_message_id().durable(process.store());
        match state.has(Mistake::EventIsNotDeduplicated) {
            true => service.start(),
            false => service.subscription("events", |it| it.with(once)).start(),
        }
    })
    .await;
    let post = Postrider::new(site.transport()).with_store(site.store());
    for trip in 0..TRIPS {
        post.saga(format!("trip-{trip}")).start(&Trip(trip)).await.expect("a store");
        sleep(SECOND).await;
    }
    site.settle().await;
    // The first seeds have no other faults.
    note_if(!site.incidents().is_empty(), KILL);
    for trip in 0..TRIPS {
        let has_seat = usize::from(trip % 2 == 0);
        for (effect, expected) in [("booking", 1), ("refund", 1 - has_seat), ("mail", has_seat)] {
            let name = format!("{effect} of trip-{trip}");
            let count = outside.effects.lock().unwrap().values().filter(|it| **it == name).count();
            assert!(count == expected, "the {name} has happened {count} times");
        }
        for view in ["seat", "confirmation", "reward"] {
            let row = View::<usize>::new(view, site.store()).get(&trip.to_string()).await;
            let count = row.expect("a store").unwrap_or(0);
            assert!(count == has_seat, "the {view} of trip-{trip} has happened {count} times");
        }
    }
}

#[test]
fn the_aimed_seeds_find_each_mistake() {
    for (mistake, effect) in [
        (Mistake::StepIgnoresItsKey, "booking"),
        (Mistake::UndoIgnoresItsKey, "refund"),
        (Mistake::StepCommitsWithoutItsResult, "seat"),
        (Mistake::TaskSendsMailAfterItsCommit, "mail"),
        (Mistake::EventIsNotDeduplicated, "reward"),
    ] {
        let run = |seed| {
            Simulation::new()
                .seeds(seed..seed + 1)
                .failures(async |site| scenario(site, Some(mistake)).await)
        };
        let (seed, why) = (0..MAX_SEEDS)
            .chain(50..50 + MAX_SEEDS)
            .flat_map(run)
            .next()
            .unwrap_or_else(|| panic!("{mistake:?} passes"));
        println!("seed {seed} finds {mistake:?}");
        assert!(why.starts_with(&format!("the {effect} of")), "{mistake:?}: {why}");
    }
}

#[test]
fn the_same_seeds_pass_without_a_mistake() {
    let seeds = Seeds::new(0..MAX_SEEDS, &[0]).never_replaced();
    seeds.run(&Simulation::new(), &[KILL], async |site| scenario(site, None).await);
}

#[test]
fn a_report_has_the_history_of_the_saga_that_failed() {
    let run = || {
        Simulation::new().run(async |site| scenario(site, Some(Mistake::StepIgnoresItsKey)).await);
    };
    let report = catch_unwind(AssertUnwindSafe(run)).unwrap_err().downcast::<String>().unwrap();
    let mut rest = &report[..];
    for part in [
        "with 1 of its 8 faults",
        "saga 'trip-0' starts, begins run 'book'",
        "<- fault",
        "saga 'trip-0' records the result of step 0, begins run 'seat'",
    ] {
        rest = rest.split_once(part).unwrap_or_else(|| panic!("no {part} in {report}")).1;
    }
    assert!(!report.contains("saga 'trip-9'"), "{report}");
}
