//! Sagas that are random trees of the real combinators.

use std::time::Duration;

use crate::saga::Saga;
use futures_util::{FutureExt, StreamExt, future, future::BoxFuture, stream::FuturesUnordered};
use serde_json::json;

use super::{Child, Reply, observations::Observations, random::Random, releases::Release};

/// A part of a program. `branches` have 2 or 3 parts.
enum Part {
    Step,
    StepWithoutUndo,
    Child,
    Sleep,
    Sequence,
    Join,
    JoinAll,
    TryJoin,
    Race,
    BiasedRace,
    Unordered,
    /// Drops the last branches.
    FirstReplies,
    Attempt,
    HandledError,
    Condition,
    /// Starts the first branch, finishes the second one, and then awaits the first.
    LateAwait,
    /// Asks for a patch, and uses the answer only after the first branch.
    Patch,
}

struct Program {
    part: Part,
    /// Unique in the saga.
    id: u64,
    release: Release,
    branches: Vec<Self>,
}

fn generate(random: &Random, release: Release, depth: u32, next_id: &mut u64) -> Program {
    *next_id += 1;
    let id = *next_id;
    if depth == 0 || random.chance(0.2) {
        let part = match random.below(7) {
            0 => Part::Sleep,
            1 => Part::StepWithoutUndo,
            2 => Part::Child,
            _ => Part::Step,
        };
        return Program { part, id, release, branches: Vec::new() };
    }
    let part = match random.below(15) {
        0 => Part::Sequence,
        1 => Part::Join,
        2 => Part::TryJoin,
        3 | 4 => Part::Race,
        5 => Part::BiasedRace,
        6 => Part::Unordered,
        7 => Part::FirstReplies,
        8 => Part::Attempt,
        9 => Part::HandledError,
        10 => Part::JoinAll,
        11 => Part::LateAwait,
        12 | 13 => Part::Patch,
        _ => Part::Condition,
    };
    let branches = (0..3).map(|_| generate(random, release, depth - 1, next_id)).collect();
    Program { part, id, release, branches }
}

/// The result depends on the order of the replies.
fn combine(replies: impl IntoIterator<Item = u64>) -> u64 {
    replies.into_iter().fold(7, |sum, reply| (sum * 31 + reply) % 1_000_003)
}

fn step(saga: &Saga, id: u64) -> impl Future<Output = Reply> {
    saga.call_named("shop", "do", &id).undo_named("undo", &json!([id]))
}

fn execute<'a>(
    saga: &'a Saga,
    program: &'a Program,
    seen: &'a Observations,
) -> BoxFuture<'a, Reply> {
    let id = program.id;
    let branch = move |n: usize| execute(saga, &program.branches[n], seen);
    async move {
        match program.part {
            Part::Step => {
                let reply = step(saga, id).await;
                seen.add((id, &reply));
                reply
            }
            Part::StepWithoutUndo => saga.call_named("shop", "note", &id).await,
            Part::Child => saga.child(&Child(id)).await,
            Part::Sleep => {
                // The journal stores whole milliseconds.
                saga.sleep(Duration::from_micros(id * 1_234)).await;
                seen.add(id);
                Ok(id)
            }
            Part::Sequence => Ok(combine([branch(0).await?, branch(1).await?, branch(2).await?])),
            Part::Join => {
                let (a, b, c) = tokio::join!(branch(0), branch(1), branch(2));
                Ok(combine([a?, b?, c?]))
            }
            Part::JoinAll => {
                let replies = future::join_all((0..3).map(branch)).await;
                Ok(combine(replies.into_iter().flatten()))
            }
            Part::TryJoin => {
                let (a, b, c) = tokio::try_join!(branch(0), branch(1), branch(2))?;
                Ok(combine([a, b, c]))
            }
            Part::Race => tokio::select! {
                reply = branch(0) => reply,
                Ok(reply) = branch(1) => Ok(reply + 1),
                reply = branch(2) => step(saga, 1_000_000 + id).await.or(reply),
            },
            Part::BiasedRace => tokio::select! {
                biased;
                reply = branch(0) => reply,
                reply = branch(1) => reply,
                reply = branch(2) => reply,
            },
            Part::Unordered => {
                let branches: FuturesUnordered<_> = (0..3).map(branch).collect();
                let replies: Vec<Reply> = branches.collect().await;
                Ok(combine(replies.into_iter().map(|reply| reply.unwrap_or(3))))
            }
            Part::FirstReplies => {
                let branches: FuturesUnordered<_> = (0..3).map(branch).collect();
                let replies: Vec<Reply> = branches.take(1 + id as usize % 2).collect().await;
                Ok(combine(replies.into_iter().flatten()))
            }
            Part::Attempt => {
                let attempt = saga.attempt();
                let reply = execute(&attempt, &program.branches[0], seen).await?;
                attempt.keep();
                Ok(reply)
            }
            Part::HandledError => Ok(branch(0).await.unwrap_or(5)),
            Part::Condition => {
                let reply = branch(0).await?;
                branch(1 + reply as usize % 2).await
            }
            Part::Patch => {
                let is_patched = program.release.uses_patch(saga, id);
                let reply = branch(0).await?;
                seen.add((id, is_patched));
                if is_patched { branch(1).await } else { Ok(reply) }
            }
            Part::LateAwait => {
                let mut late = branch(0);
                let early = (&mut late).now_or_never();
                let reply = branch(1).await?;
                let late = match early {
                    Some(early) => early?,
                    None => late.await?,
                };
                Ok(combine([reply, late]))
            }
        }
    }
    .boxed()
}

pub(crate) async fn run(saga: Saga, seed: u64, release: Release, seen: Observations) -> Reply {
    let program = generate(&Random::new(seed), release, 4, &mut 0);
    execute(&saga, &program, &seen).await
}
