//! Asks the parser instead of reading the help, which may hide what is deprecated.

use super::released;
use crate::output;

/// Whether the tool accepts a line of `commands.txt`. It runs nothing, because each call ends with `--help`.
fn accepts(line: &str) -> bool {
    // Each kind of argument can be a number.
    let words = line.split(' ').map(|word| if word.starts_with('<') { "1" } else { word });
    let mut words: Vec<_> = words.collect();
    let last = words.pop().unwrap();
    let help = |last: &[&str]| output(&[&words, last, &["--help"]].concat());
    let contains = |text: Vec<u8>, part: &str| String::from_utf8(text).unwrap().contains(part);
    if let Some(variable) = last.strip_prefix('$') {
        contains(help(&[]).stdout, &format!("[env: {variable}"))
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
    let mut gone = released("commands.txt");
    gone.retain(|line| !accepts(line));
    assert!(gone.is_empty(), "released arguments are no longer accepted: {gone:#?}");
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
        assert!(!accepts(line), "{line}");
    }
}
