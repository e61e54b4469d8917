//! Records who has run a command that changes something, and why.
//!
//! Each command counts as a change unless it is listed here, so that a new one cannot be forgotten.

use std::{convert::Infallible, env, time::Duration};

use clap::{Arg, ArgMatches, Command, CommandFactory, parser::ValueSource};
use postrider::{
    core::Env,
    operations::{ChangeLog, ChangeRecord, ChangedSubjects, explain, shell_word},
};
use tokio::time::{sleep, timeout};

use super::{connection::StoreOption, output::printable};
use crate::Result;

/// The commands that only read, and those that create the store in which a record would be.
const UNRECORDED: &[&str] = &[
    "asyncapi",
    "backlog",
    "changes",
    "check",
    "completions",
    "console",
    "count",
    "export",
    "groups",
    "list",
    "move",
    "new",
    "plan",
    "result",
    "rows",
    "running",
    "show",
    "status",
    "tail",
];
/// The arguments that name what a command changes.
const SUBJECTS: &[&str] = &["saga", "id", "ids", "queue", "name", "service", "from", "to"];
/// Arguments with these values can contain passwords, payloads, or the ID of an erased person.
const SECRET_VALUES: &[&str] = &["URL", "JSON", "RESULT", "NAME=VALUE", "TEXT", "SUBJECT"];
/// A store that is down must not hold up a repair of the broker.
const STORE_TIME: Duration = Duration::from_secs(3);
/// How often the subjects of a running command are recorded, so that a kill loses few of them.
const SUBJECTS_INTERVAL: Duration = Duration::from_secs(1);
/// The time for the remaining subjects, in a store that has just answered.
const SUBJECTS_TIME: Duration = Duration::from_secs(120);

fn is_recorded(path: &[&str]) -> bool {
    path != ["migrate"] && path.last().is_some_and(|name| !UNRECORDED.contains(name))
}

/// Gives each change the options `--reason` and `--store`.
pub(crate) fn with_recording(command: Command) -> Command {
    add_options(command, &[], false)
}

fn add_options(command: Command, parents: &[&str], has_store: bool) -> Command {
    let name = command.get_name().to_owned();
    let path = [parents, &[&name]].concat();
    let has_store = has_store || command.get_arguments().any(|it| it.get_id() == "store");
    if command.has_subcommands() {
        return command.mut_subcommands(|it| add_options(it, &path, has_store));
    }
    if !is_recorded(&path) {
        return command;
    }
    let store = Arg::new("store")
        .long("store")
        .value_name("URL")
        .env("POSTRIDER_STORE")
        .hide_env_values(true);
    let reason = Arg::new("reason").long("reason").value_name("REASON");
    command
        .arg(reason.help("Why you do this. `postrider changes` shows it"))
        .args((!has_store).then(|| store.help("The store that records this change")))
}

/// Returns the record of the command, and the arguments of its last subcommand.
fn describe(matches: &ArgMatches) -> Option<(ChangeRecord, &ArgMatches)> {
    let mut root = crate::Arguments::command();
    root.build();
    let (mut command, mut matches, mut path) = (&root, matches, Vec::new());
    while let Some((name, inner)) = matches.subcommand() {
        (command, matches) = (command.find_subcommand(name)?, inner);
        path.push(name);
    }
    if !is_recorded(&path) {
        return None;
    }
    let mut record = ChangeRecord::new(&Env::system(), operator(), path.join(" "));
    record.why = text(matches, "reason");
    for argument in command.get_arguments().filter(|it| it.get_id() != "reason") {
        let id = argument.get_id().as_str();
        if !matches.ids().any(|it| it == id)
            || matches.value_source(id) != Some(ValueSource::CommandLine)
        {
            continue;
        }
        let is_secret = argument
            .get_value_names()
            .into_iter()
            .flatten()
            .any(|it| SECRET_VALUES.contains(&it.as_str()));
        let option = argument.get_long().map(|it| format!(" --{it}")).unwrap_or_default();
        for value in matches.get_raw(id).into_iter().flatten().map(|it| it.to_string_lossy()) {
            record.what += &match argument.get_action().takes_values() {
                false => option.clone(),
                true if is_secret => format!("{option} …"),
                true => format!("{option} {}", shell_word(&value)),
            };
            // The name of a signal follows its saga.
            let is_subject =
                argument.is_positional() && SUBJECTS.contains(&id) && path != ["sagas", "signal"];
            record.subjects.extend((is_subject || id == "saga").then(|| value.into_owned()));
        }
    }
    Some((record, matches))
}

fn text(matches: &ArgMatches, id: &str) -> Option<String> {
    matches.try_get_one::<String>(id).ok().flatten().cloned()
}

fn operator() -> String {
    let variable = |name: &str| env::var(name).ok().filter(|it| !it.is_empty());
    variable("POSTRIDER_OPERATOR").unwrap_or_else(|| {
        let user = ["SUDO_USER", "USER", "USERNAME", "LOGNAME"].into_iter().find_map(variable);
        format!("{}@{}", user.as_deref().unwrap_or("unknown"), Env::system().host())
    })
}

/// Runs a command. A change is recorded before it begins, so that a kill leaves a trace, and again with its outcome.
pub(crate) async fn run_recorded(command: super::Command, matches: &ArgMatches) -> Result<String> {
    let changed = &ChangedSubjects::default();
    let Some((mut record, matches)) = describe(matches) else {
        return command.run(None, changed).await;
    };
    let Some(url) = text(matches, "store") else {
        return command.run(Some(&record), changed).await;
    };
    let begun = in_time(async {
        let store = StoreOption::of(url).open().await?;
        record.at = store.timestamp();
        let log = ChangeLog::new(&store);
        log.record(&record).await?;
        Ok(log)
    });
    let log = begun.await;
    let output = tokio::select! {
        biased;
        output = Box::pin(command.run(Some(&record), changed)) => output,
        never = keep_recording(log.as_ref().ok(), &record, changed) => match never {},
    };
    // JSON can contain payloads, and so can the reply to a call.
    let has_data = |text: &str| record.what.starts_with("call ") || text.starts_with(['{', '[']);
    record.outcome = Some(match &output {
        Ok(text) if has_data(text) => Ok("done".to_owned()),
        Ok(text) => Ok(text.trim_end().to_owned()),
        Err(error) => Err(error.downcast_ref().map_or_else(|| error.to_string(), explain)),
    });
    let recorded = finish(log, &record, changed).await;
    // These commands must also work with a store that is down or read-only.
    if let (Ok(_), Err(error)) = (&output, recorded) {
        eprintln!("warning: the change is not recorded: {}", printable(&error.to_string()));
    }
    output
}

async fn keep_recording(
    log: Option<&ChangeLog>,
    record: &ChangeRecord,
    changed: &ChangedSubjects,
) -> Infallible {
    loop {
        sleep(SUBJECTS_INTERVAL).await;
        if let Some(log) = log {
            let _repeated = changed.record(log, record).await;
        }
    }
}

async fn finish(
    log: Result<ChangeLog>,
    record: &ChangeRecord,
    changed: &ChangedSubjects,
) -> Result<()> {
    let log = log?;
    in_time(async { Ok(log.record(record).await?) }).await?;
    let subjects = timeout(SUBJECTS_TIME, changed.record(&log, record)).await;
    Ok(subjects.map_err(|_| "the store is too slow for an entry for each message")??)
}

async fn in_time<T>(operation: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(STORE_TIME, operation)
        .await
        .map_err(|_| format!("the store has not answered for {STORE_TIME:?}"))?
}
