//! What arrives or changes while a question is open stays. The program `script` provides the terminal.

use std::{
    io::{Read, Write},
    process::{Command, Stdio},
};

use postrider::operations::shell_word;
use tokio::task::block_in_place;

use super::world::World;
use crate::run;

/// Answers the question of a command after `meanwhile`, and returns what the terminal shows from then on.
async fn answer(
    world: &World,
    line: &str,
    reply: &str,
    meanwhile: impl Future<Output = ()>,
) -> String {
    let words = [&[env!("CARGO_BIN_EXE_postrider")], &world.words(line)[..]].concat();
    let command: Vec<_> = words.into_iter().map(|word| shell_word(word).to_string()).collect();
    let mut script = Command::new("script");
    script.args(["--quiet", "--command", &command.join(" "), "/dev/null"]).env("SHELL", "/bin/sh");
    script.env_remove("POSTRIDER_BROKER").stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut script = script.spawn().expect("`script` of util-linux");
    let (mut keyboard, mut screen) = (script.stdin.take().unwrap(), script.stdout.take().unwrap());
    let mut shown = Vec::new();
    while !shown.ends_with(b"[y/N] ") {
        let mut byte = [0];
        let has_more = block_in_place(|| screen.read_exact(&mut byte)).is_ok();
        assert!(has_more, "{line} has not asked: {}", String::from_utf8_lossy(&shown));
        shown.extend(byte);
    }
    meanwhile.await;
    writeln!(keyboard, "{reply}").unwrap();
    let mut rest = String::new();
    block_in_place(|| screen.read_to_string(&mut rest)).unwrap();
    script.wait().unwrap();
    rest
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_confirmation_spares_what_has_arrived_since_its_question() {
    let world = World::new().await;
    let tool = |line: &str| run(&world.words(line));
    let letters = || run(&world.words("dead-letters list spare +")[..5]);

    let shown = answer(&world, "dead-letters discard spare --all +", "n", async {}).await;
    assert!(shown.contains("nothing was changed") && letters().lines().count() == 6, "{shown}");
    let shown =
        answer(&world, "dead-letters discard spare --all +", "y", world.bury("late", 1)).await;
    assert!(shown.contains("5 discarded") && letters().contains("\nlate "), "{shown}");

    let shown = answer(&world, "parked drop print --all", "y", world.park(&["late"], 1)).await;
    assert!(
        shown.contains("2 dropped") && tool("parked list print").contains("\nlate "),
        "{shown}"
    );

    let shown = answer(&world, "tasks cancel --type remind", "y", world.delay("late")).await;
    assert!(
        shown.contains("2 of 2 changed") && tool("tasks status late").contains("queued"),
        "{shown}"
    );

    for (line, queue) in [
        ("purge spare +", "spare"),
        ("topology remove retired --discard +", "retired"),
        ("unhandled drop spare --all +", "spare.postrider.unhandled"),
    ] {
        let shown = answer(&world, line, "y", world.publish(queue)).await;
        assert!(shown.contains("nothing was changed, because the question is outdated"), "{shown}");
    }
    assert!(answer(&world, "purge spare +", "y", async {}).await.contains("2 deleted"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_operator_does_not_overwrite_the_first() {
    let world = World::new().await;
    for (first, second) in [
        ("tasks replace a --payload 8 --yes", "tasks replace a --payload 9"),
        ("schedules set daily remind 8 --yes +", "schedules set daily remind 9 +"),
    ] {
        let shown = answer(&world, second, "y", async { drop(run(&world.words(first))) }).await;
        assert!(shown.contains("was changed since it was"), "{shown}");
    }
    assert!(run(&world.words("tasks status a --json")).contains(r#""payload": 8"#));
}
