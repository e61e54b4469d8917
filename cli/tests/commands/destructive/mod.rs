//! A command that discards, drops, replaces, cancels or rebuilds shows what it affects, asks, and then affects only that.

#[cfg(target_os = "linux")]
mod terminal;
mod world;

use std::collections::BTreeMap;

use self::world::World;
use crate::{fail, run};

/// They change nothing.
const READING: &str = "asyncapi, backlog, changes, completions, dead-letters groups, dead-letters list, dead-letters show, \
    entities show, keys status, messages list, messages show, parked list, projections list, projections rows, restore check, \
    running, sagas export, sagas list, sagas show, schedules list, status, tail, tasks list, tasks result, tasks status, \
    tenants list, topology export, topology plan, unhandled count";

/// They change something, and lose neither work nor data. The console asks in its pages.
const KEEPING: &str = "call, console, keys new, keys rewrap, messages publish, migrate, new, pause, publish, \
    restore declare, restore dismiss, restore repair, resume, sagas dismiss, sagas pause, sagas rerun, sagas restart, \
    sagas resume, sagas retry, sagas signal, schedules pause, schedules resume, schedules run, submit, tasks reschedule, \
    tasks run-now, tenants add, topology migrate, unhandled requeue";

/// They need a second broker or a service that has stopped, so their own tests check them.
const CHECKED_ELSEWHERE: [&str; 4] =
    ["forget", "messages release", "move", "tenants switch-broker"];

/// The others: each command with arguments for the [`World`], and a part of its question. `+` stands for the broker.
const DESTRUCTIVE: &[(&str, &str, &str)] = &[
    ("dead-letters discard", "spare a +", "1 selected (a)"),
    ("dead-letters redrive", r#"spare b --body {"cents":1} +"#, "the edit drops to"),
    ("dead-letters redrive", r#"spare c --merge {"cents":1} +"#, "'c' with an edited body"),
    ("dead-letters discard", r#"spare --all --containing "cents":500 +"#, "1 selected (d)"),
    ("dead-letters discard", "spare --all +", "1 selected (e)"),
    ("keys erase", "ann", "1 selected"),
    ("messages discard", "1", "1 selected (1)"),
    ("messages discard", "--all", "1 selected (2)"),
    ("parked drop", "print print-2", "1 selected (print-2)"),
    ("parked drop", "print --all", "1 selected (print-3)"),
    ("projections rebuild", "statements.v1", "1 row of the views: statements.v1"),
    ("projections skip", "statements.v1 1", "position 1 (account/7, account.booked)"),
    ("projections remove", "statements.v1", "0 rows of the views: statements.v1"),
    ("purge", "spare +", "3 messages wait in 'spare'"),
    ("sagas answer", "waiting 1 null", "step 1 ("),
    ("sagas cancel", "waiting", "the saga 'waiting' (order, running)"),
    ("sagas cancel", "--id also", "1 selected (also-waiting)"),
    ("sagas delete", "done", "the saga 'done' (order, completed)"),
    ("sagas skip", "undoing 0", "step 0 ("),
    ("schedules set", "daily remind 8 +", "the task of the schedule 'daily'"),
    ("schedules remove", "daily", "the schedule 'daily' (every "),
    ("tasks replace", "a --payload 8", "the old payload of a: 7"),
    ("tasks cancel", "a", "the task 'a' of the type 'remind'"),
    ("tasks cancel", "--containing 7 --type remind", "1 selected (b)"),
    ("topology remove", "retired --discard +", "1 waiting messages and 0 delayed"),
    ("unhandled drop", "spare --all +", "1 messages of 'spare'"),
    ("tenants reassign", "/ new --force", "the tenant '/' by 'new'"),
];

/// Adds the help of each command below `path` that has no subcommands.
fn collect_helps(path: &[&str], helps: &mut BTreeMap<String, String>) {
    let help = run(&[path, &["-h"]].concat());
    let Some((_, rest)) = help.split_once("\nCommands:\n") else {
        helps.insert(path.join(" "), help);
        return;
    };
    let rows = rest.lines().take_while(|line| !line.is_empty());
    let names = rows.filter_map(|row| row.strip_prefix("  ")?.split(' ').next());
    for name in names.filter(|name| !["", "help"].contains(name)) {
        collect_helps(&[path, &[name]].concat(), helps);
    }
}

#[test]
fn each_command_is_classified() {
    let mut helps = BTreeMap::new();
    collect_helps(&[], &mut helps);
    let destructive = DESTRUCTIVE.iter().map(|(command, ..)| *command).chain(CHECKED_ELSEWHERE);
    let mut destructive: Vec<_> = destructive.collect();
    destructive.sort_unstable();
    destructive.dedup();
    let harmless: Vec<_> = READING.split(", ").chain(KEEPING.split(", ")).collect();
    let mut all = [&harmless[..], &destructive].concat();
    all.sort_unstable();
    assert_eq!(
        helps.keys().collect::<Vec<_>>(),
        all,
        "put each command into one list of this test"
    );

    for command in READING.split(", ") {
        assert!(!helps[command].contains("--reason"), "'{command}' is recorded as a change");
    }
    let verbs = [
        "cancel", "delete", "discard", "drop", "erase", "purge", "rebuild", "remove", "replace",
        "skip",
    ];
    for command in harmless {
        assert!(!verbs.iter().any(|verb| command.ends_with(verb)), "'{command}' must ask");
    }
    for command in destructive {
        assert!(helps[command].contains("--yes"), "'{command}' must ask");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_terminal_each_one_shows_its_target_and_needs_yes() {
    let world = World::new().await;
    for (command, arguments, target) in DESTRUCTIVE {
        let line = format!("{command} {arguments}");
        let before = world.contents();
        let refusal = fail(1, &world.words(&line));
        assert!(refusal.contains(target), "{line}: {refusal}");
        assert!(
            refusal.ends_with("Nothing was changed; add --yes to go ahead\n"),
            "{line}: {refusal}"
        );
        assert!(world.contents() == before, "{line} has changed something");
        run(&world.words(&format!("{line} --yes")));
        assert!(world.contents() != before, "{line} --yes has changed nothing");
    }
}
