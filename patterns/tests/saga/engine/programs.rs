//! Sagas that combine steps in all usual ways. Each step has its own parameters, so that the test finds an effect under
//! two keys.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use crate::{
    HandlerError, Request,
    saga::{Saga, SagaFunction, Step},
};
use futures_util::{FutureExt, StreamExt, future, stream, stream::FuturesUnordered};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::{Semaphore, mpsc};

use super::{Reply, observations::Observations, random_programs, releases::Release};

const SECOND: Duration = Duration::from_secs(1);

fn step<'a>(saga: &'a Saga, method: &str, params: impl Serialize) -> Step<'a, Reply> {
    saga.call_named("shop", method, &params).undo_named("undo", &json!([method, params]))
}

type Program = fn(Observations, Release) -> SagaFunction;

macro_rules! programs {
    ($($name:ident)*) => { [$((stringify!($name), |seen, _| wrap($name, seen))),*] };
}

const PROGRAMS: [(&str, Program); 20] = programs! {
    races_a_timer uses_replies_as_they_arrive joins_in_order_of_a_map joins_branches nests_races
    races_in_a_loop awaits_a_hundred_steps joins_forty_branches returns_early handles_errors
    uses_channels_and_semaphores buffers_steps polls_ready_branches shares_a_reply undoes_attempts
    uses_ids_times_and_floats receives_signals shares_signals passes_the_pivot keeps_nested_attempts
};

fn wrap<F>(program: fn(Saga, Observations) -> F, seen: Observations) -> SagaFunction
where
    F: Future<Output = Reply> + Send + 'static,
{
    SagaFunction::new(move |saga, _seed: u64| program(saga, seen.clone()))
}

/// Returns a random program for even seeds, otherwise one from this file.
pub(crate) fn by_seed(seed: u64) -> (&'static str, Program) {
    if seed.is_multiple_of(2) {
        return ("random program", |seen, release| {
            SagaFunction::new(move |saga, seed| {
                random_programs::run(saga, seed, release, seen.clone())
            })
        });
    }
    PROGRAMS[seed as usize / 2 % PROGRAMS.len()]
}

async fn races_a_timer(saga: Saga, seen: Observations) -> Reply {
    let is_paid = tokio::select! {
        reply = step(&saga, "charge", 1) => { seen.add(&reply); reply.is_ok() }
        () = saga.sleep(30 * SECOND) => { seen.add("too late"); false }
    };
    let last = step(&saga, if is_paid { "ship" } else { "cancel" }, 1).await?;
    seen.add(last);
    Ok(last)
}

async fn uses_replies_as_they_arrive(saga: Saga, seen: Observations) -> Reply {
    let mut quotes: FuturesUnordered<_> = (0..6).map(|shop| step(&saga, "quote", shop)).collect();
    let mut best = 0;
    while let Some(quote) = quotes.next().await {
        seen.add(&quote);
        let Ok(quote) = quote else { continue };
        best = best * 3 % 1009 + step(&saga, "order", quote).await?;
        seen.add(best);
    }
    Ok(best)
}

async fn joins_in_order_of_a_map(saga: Saga, seen: Observations) -> Reply {
    let lines: HashMap<u32, u32> = (0..8).map(|line| (line, line * line)).collect();
    let saga = &saga;
    let steps = lines
        .iter()
        .map(|(line, count)| async move { (*line, step(saga, "reserve", (line, count)).await) });
    let mut prices = Vec::new();
    for (line, price) in future::join_all(steps).await {
        prices.push((line, price?));
    }
    prices.sort_unstable();
    seen.add(&prices);
    step(saga, "charge", prices).await
}

async fn joins_branches(saga: Saga, seen: Observations) -> Reply {
    let branch = async |name: &str| -> Reply {
        let quote = step(&saga, "quote", name).await?;
        seen.add((name, quote));
        let order = step(&saga, "order", name).await?;
        seen.add((name, order));
        Ok(order)
    };
    let (a, b, c) = tokio::join!(branch("a"), branch("b"), branch("c"));
    Ok(a? * 3 + b? * 2 + c?)
}

async fn nests_races(saga: Saga, seen: Observations) -> Reply {
    let race = async |name: &'static str| -> Reply {
        let fast = async {
            let first = step(&saga, "first", name).await?;
            tokio::select! {
                reply = step(&saga, "left", (name, first)) => { seen.add((name, "left")); reply }
                reply = step(&saga, "right", (name, first)) => { seen.add((name, "right")); reply }
            }
        };
        tokio::select! {
            reply = fast => { seen.add((name, &reply)); reply }
            () = saga.sleep(SECOND).key(name) => {
                seen.add((name, "slept"));
                step(&saga, "slow", name).await
            }
        }
    };
    let pair = async { tokio::join!(race("c"), race("d")) };
    let (a, b, (c, d)) = tokio::join!(race("a"), race("b"), pair);
    Ok([a?, b?, c?, d?].iter().sum())
}

async fn races_in_a_loop(saga: Saga, seen: Observations) -> Reply {
    let mut slow = step(&saga, "slow", 0);
    let mut other = Box::pin(async {
        let one = step(&saga, "other", 1).await;
        let two = step(&saga, "other", 2).await;
        one.and(two)
    });
    let (mut reminders, mut is_other_done) = (0, false);
    loop {
        tokio::select! {
            reply = &mut slow => { seen.add(("slow", &reply)); return reply; }
            reply = &mut other, if !is_other_done => {
                seen.add(("other", &reply));
                is_other_done = true;
            }
            () = saga.sleep(SECOND) => {
                reminders += 1;
                seen.add(reminders);
                if reminders == 6 {
                    return Ok(reminders);
                }
                seen.add(step(&saga, "remind", reminders).await);
            }
        }
    }
}

async fn awaits_a_hundred_steps(saga: Saga, seen: Observations) -> Reply {
    let branch = async |n: u64| -> Reply {
        let first = step(&saga, "first", n).await?;
        if n.is_multiple_of(3) { step(&saga, "second", n).await } else { Ok(first) }
    };
    let mut branches: FuturesUnordered<_> = (0..100).map(branch).collect();
    let (mut sum, mut failures) = (0_u64, 0);
    while let Some(reply) = branches.next().await {
        seen.add(&reply);
        match reply {
            Ok(reply) => sum = sum * 7 % 10_007 + reply,
            Err(_) => failures += 1,
        }
        if failures > 20 {
            return Err(HandlerError::rejected("TOO_MANY", "too many steps failed"));
        }
    }
    Ok(sum)
}

async fn joins_forty_branches(saga: Saga, seen: Observations) -> Reply {
    let branch = async |n: u64| -> Reply {
        let mut last = n;
        for part in 0..3 {
            last = step(&saga, "part", (n, part, last)).await?;
            seen.add((n, part));
        }
        Ok(last)
    };
    let replies = future::join_all((0..40).map(branch)).await;
    Ok(replies.into_iter().filter_map(Result::ok).sum())
}

async fn returns_early(saga: Saga, seen: Observations) -> Reply {
    step(&saga, "order", 0).await?;
    let stock = async {
        let one = step(&saga, "reserve", 1).await?;
        let two = step(&saga, "reserve", 2).await?;
        Ok::<_, HandlerError>(one + two)
    };
    let (stock, paid, score) =
        tokio::try_join!(stock, step(&saga, "charge", 1), step(&saga, "score", 1))?;
    seen.add((stock, paid, score));
    if score < 300 {
        return Err(HandlerError::rejected("SCORE", "the score is too low"));
    }
    step(&saga, "ship", stock).await
}

async fn handles_errors(saga: Saga, seen: Observations) -> Reply {
    let mut quotes: FuturesUnordered<_> = (0..5).map(|shop| step(&saga, "quote", shop)).collect();
    let (mut offers, mut sum) = (0, 0);
    while !quotes.is_empty() {
        tokio::select! {
            biased;
            Some(quote) = quotes.next() => {
                seen.add(&quote);
                sum += quote.unwrap_or(1);
            }
            offer = saga.signal::<u64>("offer"), if offers < 3 => {
                offers += 1;
                seen.add(("offer", &offer));
                sum += step(&saga, "compare", offers).await.unwrap_or(2);
            }
        }
    }
    Ok(sum)
}

async fn uses_channels_and_semaphores(saga: Saga, seen: Observations) -> Reply {
    let (sender, mut receiver) = mpsc::channel(1);
    let permits = Semaphore::new(2);
    let ask = async |n: u64| {
        let _permit = permits.acquire().await.unwrap();
        let reply = step(&saga, "ask", n).await.unwrap_or(0);
        sender.clone().send((n, reply)).await.unwrap();
    };
    let producers = async {
        future::join_all((0..9).map(&ask)).await;
        sender.send((99, 0)).await.unwrap();
    };
    let consumer = async {
        let mut sum = 0;
        while let Some((n, reply)) = receiver.recv().await {
            seen.add((n, reply));
            if n == 99 {
                break;
            }
            sum = sum * 3 % 1009 + step(&saga, "use", (n, reply)).await.unwrap_or(1);
        }
        sum
    };
    Ok(tokio::join!(producers, consumer).1)
}

async fn buffers_steps(saga: Saga, seen: Observations) -> Reply {
    let steps = stream::iter(0..12).map(|n| step(&saga, "ask", n));
    let mut replies = steps.buffer_unordered(3);
    let mut sum = 0;
    while let Some(reply) = replies.next().await {
        seen.add(&reply);
        sum = sum * 5 % 1009 + reply?;
        if sum % 11 == 0 {
            break; // The running steps are dropped and undone.
        }
    }
    drop(replies);
    step(&saga, "sum", sum).await
}

async fn polls_ready_branches(saga: Saga, seen: Observations) -> Reply {
    let mut sum = 0;
    for n in 0..4 {
        // In half of the runs, `select!` polls the ready branch first and never starts the step.
        sum += tokio::select! {
            reply = step(&saga, "never", n) => reply?,
            () = async {} => 1,
        };
        let _ = step(&saga, "polled once", n).now_or_never();
        let (reply, ()) = tokio::join!(step(&saga, "ask", n), async {});
        seen.add(&reply);
        sum += reply?;
    }
    Ok(sum)
}

async fn shares_a_reply(saga: Saga, seen: Observations) -> Reply {
    let price = step(&saga, "price", 0).shared();
    let branch = async |name: &str| -> Reply {
        // One reply wakes both branches, which continue in the same turn in any order.
        let price = price.clone().await?;
        step(&saga, name, price).await
    };
    let (mut a, mut b) = (Box::pin(branch("a").fuse()), Box::pin(branch("b").fuse()));
    let mut sum = 0;
    for _ in 0..2 {
        futures_util::select! {
            reply = a => { seen.add(("a", &reply)); sum = sum * 3 + reply?; }
            reply = b => { seen.add(("b", &reply)); sum = sum * 3 + reply?; }
        }
    }
    let (reply, winner, losers) = future::select_all((0..5).map(|n| step(&saga, "last", n))).await;
    seen.add((winner, &reply));
    drop(losers);
    Ok(sum + reply?)
}

async fn undoes_attempts(saga: Saga, seen: Observations) -> Reply {
    let book = async |name: &str| -> Reply {
        let attempt = saga.attempt();
        let seat = step(&attempt, "seat", name).await?;
        seen.add((name, seat));
        let room = step(&attempt, "room", (name, seat)).await?;
        seen.add((name, room));
        attempt.keep();
        Ok(seat + room)
    };
    let first = tokio::select! {
        reply = book("a") => reply,
        () = saga.sleep(SECOND) => Err(HandlerError::rejected("SLOW", "too slow")),
    };
    seen.add(&first);
    match first {
        Ok(first) => Ok(first),
        Err(_) => book("b").await,
    }
}

async fn keeps_nested_attempts(saga: Saga, seen: Observations) -> Reply {
    let mut kept = 0;
    for n in 0..5 {
        let outer = saga.attempt();
        let first = step(&outer, "outer", n).await;
        let inner = async {
            let inner = outer.attempt();
            let reply = step(&inner, "inner", n).await?;
            inner.keep();
            Ok::<_, HandlerError>(reply)
        };
        seen.add((n, &first, inner.await));
        if first.is_ok_and(|first| first % 2 == 0) {
            outer.keep();
            kept += 1;
        }
    }
    step(&saga, "kept", kept).await
}

async fn uses_ids_times_and_floats(saga: Saga, seen: Observations) -> Reply {
    let tags: HashSet<u32> = (0..9).collect();
    let prices: HashMap<String, f64> =
        (1..30).map(|n| (n.to_string(), f64::from(n) * 1.37 * 1.19)).collect();
    // Both branches request an ID and the time when they start, in any order.
    let branch = async |name: &str| {
        let random = (saga.uuid(name).to_string(), saga.random(name));
        step(&saga, "pay", (name, random, saga.now(), &tags, &prices, 1.0 / 3.0)).await
    };
    let sum = tokio::select! {
        a = branch("a") => { seen.add(("a", &a)); a? }
        b = branch("b") => { seen.add(("b", &b)); b? }
    };
    step(&saga, "note", (sum, saga.now())).await
}

async fn receives_signals(saga: Saga, seen: Observations) -> Reply {
    let mut last = 0;
    let mut work = step(&saga, "long work", 0);
    let mut is_done = false;
    while last < 6 {
        tokio::select! {
            next = saga.signal::<u64>("next") => {
                last = next?;
                seen.add(last);
            }
            () = saga.sleep(SECOND) => {
                let _ = step(&saga, "remind", (last, saga.now())).await;
            }
            done = &mut work, if !is_done => {
                seen.add(done);
                is_done = true;
            }
        }
    }
    Ok(last)
}

async fn shares_signals(saga: Saga, seen: Observations) -> Reply {
    let approve = async |name: &str| -> Reply {
        let attempt = saga.attempt();
        let vote = tokio::select! {
            vote = attempt.signal::<u64>("vote").key(name) => vote?,
            () = attempt.sleep(SECOND).key(name) => 0,
        };
        seen.add((name, vote));
        let reply = step(&attempt, "count", (name, vote)).await?;
        attempt.keep();
        Ok(reply)
    };
    let votes = future::join_all(["a", "b", "c", "d"].map(approve)).await;
    seen.add(&votes);
    let last = saga.signal::<u64>("vote").await?;
    seen.add(last);
    step(&saga, "decide", last).await
}

async fn passes_the_pivot(saga: Saga, seen: Observations) -> Reply {
    let key = saga.run("charge", async |key: String| Ok(key)).undo_at("shop", &Refund(1)).await?;
    seen.add(&key);
    let verdict = tokio::select! {
        verdict = saga.signal::<u64>("verdict") => verdict?,
        () = saga.sleep(SECOND) => 0,
    };
    if saga.patched("fraud check") {
        seen.add(step(&saga, "fraud check", 1).await?);
    }
    let saga = saga.pivot();
    let (ship, mail): (u64, u64) = tokio::join!(
        saga.call_named("shop", "ship", &1),
        saga.call_named("shop", "mail", &verdict)
    );
    seen.add((ship, mail));
    let print = saga.run("print", async |_| Ok(1_u64));
    let reply = tokio::select! {
        printed = print => printed,
        delivered = saga.signal::<u64>("delivered") => delivered.unwrap_or(0),
    };
    seen.add(reply);
    Ok(ship + mail + reply)
}

#[derive(Serialize, Deserialize)]
struct Refund(u32);

impl Request for Refund {
    const METHOD: &'static str = "refund";
    type Reply = ();
}
