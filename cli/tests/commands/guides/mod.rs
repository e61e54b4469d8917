//! Runs each command of the guides in a shell. Only the addresses of servers are replaced.

mod system;

use std::{
    collections::HashSet,
    env, fs,
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Stdio},
};

use tokio::task::block_in_place;

use self::system::{ID, System};

fn commands() -> Vec<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut pages: Vec<_> =
        fs::read_dir(root.join("docs")).unwrap().map(|it| it.unwrap().path()).collect();
    pages.retain(|page| page.extension().is_some_and(|it| it == "md"));
    pages.sort();
    let mut commands = Vec::new();
    for page in pages.into_iter().chain(["README.md", "cli/README.md"].map(|it| root.join(it))) {
        let text = fs::read_to_string(page).unwrap().replace("\\\n", "");
        let lines =
            text.split("```").filter_map(|block| block.strip_prefix("sh\n")).flat_map(str::lines);
        commands.extend(
            lines.map(str::trim).filter(|it| it.starts_with("postrider ")).map(str::to_owned),
        );
    }
    let mut seen = HashSet::new();
    commands.retain(|command| seen.insert(command.clone()));
    commands
}

/// Returns the output of a command that fails. One that runs until it is stopped must get as far as saying so.
fn failure(system: &System, command: &str) -> Option<String> {
    // The program after a pipe may be missing.
    let mut line = system.with_addresses(command.split(" | ").next().unwrap());
    line = line.replacen("postrider console", "postrider console --bind 127.0.0.1:0", 1);
    let mut shell = Command::new("sh");
    shell.args([
        "-c",
        &line.replacen("postrider", "exec 2>&1 \"$0\"", 1),
        env!("CARGO_BIN_EXE_postrider"),
    ]);
    shell.envs([
        ("POSTRIDER_BROKER", &*system.broker),
        ("BROKER", &system.broker),
        ("POSTRIDER_STORE", "sqlite:shop.db"),
        ("ID", ID),
    ]);
    let mut child = shell
        .current_dir(system.folder())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let (mut output, mut is_serving) = (format!("$ {command}"), false);
    for line in BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap) {
        if line.starts_with("The console runs") || line.starts_with("waiting for events") {
            is_serving = child.kill().is_ok();
        }
        output += &format!("\n{line}");
    }
    println!("{output}");
    // An operator would answer the question.
    if output.ends_with("add --yes to go ahead") && !command.contains("--yes") {
        child.wait().unwrap();
        return failure(system, &format!("{} --yes", command.split(" #").next().unwrap()));
    }
    (!crate::has_succeeded(child.wait().unwrap()) && !is_serving).then_some(output)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn every_command_runs_as_it_is_printed() {
    let (system, commands, mut failures) = (System::start().await, commands(), Vec::new());
    assert!(commands.len() > 70, "{commands:#?}");
    for command in commands {
        system.prepare(&command).await;
        failures.extend(block_in_place(|| failure(&system, &command)));
    }
    let refusal = block_in_place(|| failure(&system, "postrider submit billing.orders"));
    system.remove().await;
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    assert!(refusal.is_some_and(|it| it.contains("for events; use `postrider publish")));
}
