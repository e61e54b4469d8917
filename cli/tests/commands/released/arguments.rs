//! The help does not list aliases, so the parser checks the arguments that are missing there.

use std::collections::BTreeMap;

use super::lists::assert_kept;
use crate::output;

/// The help of each command that was asked for, which saves a process for each of its flags.
type Helps = BTreeMap<String, String>;

/// Whether a line of the help defines a flag. As in `commands.txt`, a flag with a value ends with `=`.
fn defines(help: &str, flag: &str) -> bool {
    help.lines().filter_map(|line| line.strip_prefix("      --")).any(|line| {
        let (name, rest) = line.split_once(' ').unwrap_or((line, ""));
        flag == format!("--{name}{}", if rest.starts_with('<') { "=" } else { "" })
    })
}

/// Whether the tool accepts a line of `commands.txt`. It runs nothing, because each call ends with `--help`.
fn accepts(helps: &mut Helps, line: &str) -> bool {
    // Each kind of argument can be a number.
    let words = line.split(' ').map(|word| if word.starts_with('<') { "1" } else { word });
    let mut words: Vec<_> = words.collect();
    let last = words.pop().unwrap();
    let help = |last: &[&str]| output(&[&words, last, &["--help"]].concat());
    let contains = |text: Vec<u8>, part: &str| String::from_utf8(text).unwrap().contains(part);
    let own = helps
        .entry(words.join(" "))
        .or_insert_with(|| String::from_utf8(help(&[]).stdout).unwrap());
    if let Some(variable) = last.strip_prefix('$') {
        own.contains(&format!("[env: {variable}"))
    } else if defines(own, last) {
        true
    } else if last.ends_with('=') {
        // A flag that is unknown, or takes no value, is "unexpected" instead.
        let output = help(&[&format!("{last}1")]);
        output.status.success() || contains(output.stderr, "invalid value '1'")
    } else {
        help(&[last]).status.success()
    }
}

#[test]
fn every_released_command_and_flag_is_still_accepted() {
    let mut helps = Helps::new();
    assert_kept("command", "commands.txt", |line| accepts(&mut helps, line));
}

#[test]
fn notices_each_kind_of_missing_argument() {
    for line in [
        "lost",
        "sagas lost",
        "sagas show <SAGA> <LOST>",
        "sagas list --lost",
        "sagas list --lost=",
        "sagas list --json=",
        "sagas list --max",
        "sagas list --status=lost",
        "sagas list $LOST",
    ] {
        assert!(!accepts(&mut Helps::new(), line), "{line}");
    }
}
