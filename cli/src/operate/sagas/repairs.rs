//! The commands that change one saga, or a selection.

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use postrider::{
    ErrorKind,
    operations::{
        Attached, ChangeRecord, SagaRepair, SagaSelection, exact_json, explain, shell_word,
    },
    saga::{Action, Cause, Progress, SagaClient, SagaFilter, SagaQuery, SagaStatus, StepId},
};
use serde_json::Value;

use super::{conditions::Conditions, questions, resolve, unknown};
use crate::{
    Result,
    operate::{
        UsageError,
        abbreviations::{AbbreviationOption, suggest},
        bulk::{Bulk, Incomplete},
        output::printable,
    },
};

const MAX_SUGGESTIONS: usize = 10;

#[derive(Subcommand)]
pub(super) enum Repair {
    /// Continue stuck sagas, after the cause of their problem was removed
    Retry(Target),
    /// Submit the failed or lost tasks of stuck sagas again. Lost ones may have run
    Rerun(Target),
    /// Record that a step was undone by hand. A selection needs --step
    Skip {
        #[command(flatten)]
        target: Target,
        /// Number of the step
        #[arg(value_name = "STEP")]
        number: Option<StepId>,
    },
    /// Supply the result of a step. A selection needs --step and --result
    Answer {
        #[command(flatten)]
        target: Target,
        /// Number of the step
        #[arg(value_name = "STEP")]
        number: Option<StepId>,
        /// Result as JSON, such as 7, null or '"text"'
        #[arg(value_name = "RESULT", value_parser = parse_json, allow_negative_numbers = true)]
        result: Option<Value>,
        /// The result for each saga of a selection
        #[arg(long = "result", value_name = "JSON", value_parser = parse_json, allow_negative_numbers = true, conflicts_with = "saga")]
        common_result: Option<Value>,
    },
    /// Send a signal, which is kept until the saga asks for it
    Signal {
        /// Whole ID of the saga
        saga: String,
        /// Name of the signal
        name: String,
        /// Value as JSON, such as true or '"text"'
        #[arg(value_name = "JSON", default_value = "null", value_parser = parse_json, allow_negative_numbers = true)]
        value: Value,
    },
    /// Undo sagas. The reason becomes their error
    Cancel(Family),
    /// Let sagas and their children begin no further step, until they are resumed
    Pause(Family),
    /// Continue paused sagas and their children
    Resume(Family),
    /// Start the input of undone sagas again, under new IDs
    Restart(Target),
    /// Delete finished sagas, so that their IDs can run again
    Delete(Target),
    /// End the problem of sagas that have ended without reading a signal
    Dismiss(Target),
}

#[derive(Args)]
pub(super) struct Target {
    /// Whole ID of the saga
    saga: Option<String>,
    #[command(flatten)]
    conditions: Conditions,
    #[command(flatten)]
    bulk: Bulk,
}

#[derive(Args)]
pub(super) struct Family {
    #[command(flatten)]
    target: Target,
    /// Also cancel paused and detached descendants. A pause and a resumption always include all descendants
    #[arg(long)]
    with_children: bool,
}

/// Otherwise, clap would accept any text as a JSON string.
fn parse_json(text: &str) -> std::result::Result<Value, String> {
    exact_json(text).map_err(|error| error.message().to_owned())
}

impl Repair {
    /// Fails for the wrong arguments that clap cannot detect.
    pub(super) fn check(&self) -> Result<()> {
        let (target, is_complete) = match self {
            Self::Signal { .. } => return Ok(()),
            Self::Skip { target, number } => (target, target.saga.is_none() || number.is_some()),
            Self::Answer { target, result, common_result, .. } => {
                (target, result.is_some() || common_result.is_some())
            }
            Self::Retry(it)
            | Self::Rerun(it)
            | Self::Restart(it)
            | Self::Delete(it)
            | Self::Dismiss(it) => (it, true),
            Self::Cancel(it) | Self::Pause(it) | Self::Resume(it) => (&it.target, true),
        };
        target.bulk.check(target.saga.is_some(), !target.conditions.is_empty())?;
        if is_complete {
            Ok(())
        } else {
            Err(UsageError("the step or the result is missing; see --help").into())
        }
    }

    pub(super) async fn run(
        self,
        sagas: &SagaClient,
        ids: AbbreviationOption,
        record: Option<&ChangeRecord>,
    ) -> Result<String> {
        let (stuck, unfinished) = (SagaFilter::Status(SagaStatus::Stuck), SagaFilter::Unfinished);
        let mut step = 0;
        let with_children = matches!(&self, Self::Cancel(it) if it.with_children);
        let (target, verb, usual, repair) = match self {
            Self::Signal { saga, name, value } => {
                let id = whole_id(sagas, &saga, ids).await?;
                let sent = sagas.signal(&id, &name, &value).await;
                return describe_change(&saga, &id, sent.map(|()| None));
            }
            Self::Retry(target) => (target, "retry", stuck, SagaRepair::Retry),
            Self::Rerun(target) => (target, "rerun the failed tasks", stuck, SagaRepair::Rerun),
            Self::Skip { target, number } => {
                step = number.unwrap_or_default();
                (target, "skip the undo", unfinished, SagaRepair::Skip)
            }
            Self::Answer { target, number, result, common_result } => {
                step = number.unwrap_or_default();
                (
                    target,
                    "answer",
                    unfinished,
                    SagaRepair::Answer(result.or(common_result).unwrap_or_default()),
                )
            }
            Self::Cancel(Family { target, .. }) => {
                let reason =
                    record.and_then(|it| it.why.as_deref()).unwrap_or("cancelled by an operator");
                (target, "cancel and undo", unfinished, SagaRepair::Cancel(reason.to_owned()))
            }
            Self::Pause(Family { target, .. }) => {
                (target, "pause, with their children", unfinished, SagaRepair::Pause)
            }
            Self::Resume(Family { target, .. }) => {
                (target, "resume, with their children", SagaFilter::Paused, SagaRepair::Resume)
            }
            Self::Restart(target) => (
                target,
                "restart, without the signals that they have received",
                SagaFilter::Status(SagaStatus::Compensated),
                SagaRepair::Restart,
            ),
            Self::Dismiss(target) => {
                (target, "dismiss the unread signals", SagaFilter::Failing, SagaRepair::Dismiss)
            }
            Self::Delete(target) => {
                (target, "delete for good", SagaFilter::All, SagaRepair::Delete)
            }
        };
        let Target { saga, conditions, bulk } = target;
        if let Some(saga) = saga {
            let id = whole_id(sagas, &saga, ids).await?;
            questions::confirm_one(sagas, &id, step, &repair, with_children, bulk.consent).await?;
            let text = describe_change(&saga, &id, apply(sagas, &id, step, &repair).await)?;
            return Ok(text + &follow_up(sagas, &id, &repair, with_children).await?);
        }
        let mut query = conditions.query(usual, 1);
        query.has_whole_words = true;
        let all = sagas.select(&query).await?;
        let selection = match &repair {
            SagaRepair::Restart => all.without_children(),
            _ if with_children => all.with_children(),
            _ => all,
        };
        let selection = selection.changeable(&repair).await?.first(bulk.max());
        let verb = if with_children { &format!("{verb}, with their children") } else { verb };
        let proposal = questions::propose(&selection, &repair, with_children, bulk.consent).await?;
        let refusing = selection.refusing().len() as u64;
        let apply =
            async |selection: &SagaSelection, options: &_| selection.repair(&repair, options).await;
        let report = bulk.run(verb, proposal, refusing, record, apply).await;
        // The counts also matter after a failure, because sagas often end during the command and are skipped.
        if leaves_children(&repair)
            && report.as_ref().err().is_none_or(|error| error.is::<Incomplete>())
        {
            let left = describe_left(&repair, selection.attached().await?);
            return match report {
                Ok(text) => Ok(text + &left),
                Err(error) => crate::print(&left).and(Err(error)),
            };
        }
        report
    }
}

const fn leaves_children(repair: &SagaRepair) -> bool {
    matches!(repair, SagaRepair::Pause | SagaRepair::Resume | SagaRepair::Cancel(_))
}

/// Repairs the children of one saga if asked to. Returns lines about its unfinished children and tasks.
async fn follow_up(
    sagas: &SagaClient,
    id: &str,
    repair: &SagaRepair,
    with_children: bool,
) -> postrider::Result<String> {
    let mut notes = String::new();
    if with_children {
        notes += &format!("children changed: {}\n", sagas.repair_children(id, repair).await?);
    }
    if leaves_children(repair) {
        notes += &describe_left(repair, sagas.attached(id).await?);
    } else if *repair == SagaRepair::Restart {
        // Scripts read the new ID from the standard output.
        eprint!("{}", describe_signals(sagas, id).await?);
    }
    Ok(notes)
}

/// Says what a pause has not stopped, or what another repair has left paused.
fn describe_left(repair: &SagaRepair, attached: Attached) -> String {
    let Attached { children, paused_children, tasks, .. } = attached;
    let lines = match repair {
        SagaRepair::Pause => vec![
            (children, "children that go on", "repeat the command to pause them"),
            (tasks, "tasks that go on", "only a pause of their workers stops them"),
        ],
        _ => vec![(
            paused_children,
            "children that stay paused",
            "continue them with `postrider sagas resume`",
        )],
    };
    let lines = lines.into_iter().filter(|(count, ..)| *count > 0);
    lines.map(|(count, what, advice)| format!("{what}: {count}; {advice}\n")).collect()
}

/// Names the signals that a restart lacks, and may wait for.
async fn describe_signals(sagas: &SagaClient, id: &str) -> postrider::Result<String> {
    let Some(saga) = sagas.details(id).await? else { return Ok(String::new()) };
    let steps = saga.journal.iter().collect::<Progress>().steps;
    let read = saga.journal.iter().filter_map(|entry| match &entry.cause {
        Cause::Replied(step, _) => match &steps[*step].request.action {
            Action::Signal(name) => Some(&**name),
            _ => None,
        },
        _ => None,
    });
    let names: BTreeSet<_> = read.chain(saga.info.unread_signals().map(|(name, _)| name)).collect();
    let names = printable(&names.into_iter().collect::<Vec<_>>().join(", "));
    Ok(match names.is_empty() {
        true => names,
        false => format!("the old saga has these signals, which are not sent again: {names}\n"),
    })
}

/// Returns the output, unless an instance has to act.
async fn apply(
    sagas: &SagaClient,
    id: &str,
    step: StepId,
    repair: &SagaRepair,
) -> postrider::Result<Option<String>> {
    match repair {
        SagaRepair::Rerun => sagas.rerun(id).await?,
        SagaRepair::Answer(result) => sagas.answer(id, step, result).await?,
        SagaRepair::Skip => sagas.skip(id, step).await?,
        SagaRepair::Cancel(reason) => sagas.cancel(id, reason).await?,
        SagaRepair::Resume => sagas.resume(id).await?,
        SagaRepair::Pause => return sagas.pause(id).await.map(|()| Some(format!("paused {id}"))),
        SagaRepair::Restart => {
            return Ok(Some(format!("restarted as {}", sagas.restart(id).await?)));
        }
        SagaRepair::Dismiss => {
            return sagas.dismiss(id).await.map(|()| Some(format!("dismissed {id}")));
        }
        SagaRepair::Delete => {
            return sagas.delete(id).await.map(|()| Some(format!("deleted {id}")));
        }
        _ => {
            sagas.retry(id).await?;
            let has_failed_task = sagas.status(id).await?.is_some_and(|it| it.has_failed_task());
            let text = "stored, but a retry does not repeat the failed task of this saga; redrive that, or rerun it";
            return Ok(has_failed_task.then(|| text.to_owned()));
        }
    }
    Ok(None)
}

async fn whole_id(sagas: &SagaClient, prefix: &str, ids: AbbreviationOption) -> Result<String> {
    match ids.abbreviated {
        true => resolve(sagas, prefix).await,
        false => check_whole_id(sagas, prefix).await.map(|()| prefix.to_owned()),
    }
}

fn describe_change(
    prefix: &str,
    saga: &str,
    changed: postrider::Result<Option<String>>,
) -> Result<String> {
    match changed {
        Ok(Some(text)) => Ok(printable(&text) + "\n"),
        Ok(None) => {
            let resolved =
                if saga == prefix { String::new() } else { format!(" {}", printable(saga)) };
            Ok(format!("stored; a running instance of the service continues the saga{resolved}\n"))
        }
        Err(error) if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::NotFound) => {
            let end_of_options = if saga.starts_with('-') { "-- " } else { "" };
            let show = format!("postrider sagas show {end_of_options}{}", shell_word(saga));
            Err(format!("{}. See its steps with `{show}`", explain(&error)).into())
        }
        Err(error) => Err(error.into()),
    }
}

/// Fails unless a saga has exactly this ID.
async fn check_whole_id(sagas: &SagaClient, id: &str) -> Result<()> {
    let query = SagaQuery::new(SagaFilter::All, MAX_SUGGESTIONS).with_prefix(id);
    let found = sagas.page(&query).await?.sagas;
    // An ID sorts before longer ones that begin with it.
    match found.first() {
        Some(first) if first.id == id => Ok(()),
        Some(_) if !id.is_empty() => {
            let advice = suggest(found.iter().map(|info| &info.id));
            Err(format!("there is no saga '{id}'; {advice}").into())
        }
        _ => Err(unknown(id).into()),
    }
}
