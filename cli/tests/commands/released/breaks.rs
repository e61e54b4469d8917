//! The rules for the entries of `dev/releases/breaks.txt`.

use super::lists::problems;

const RELEASED: &str = "sagas list\nsagas list --max=\nsagas list --max-age=\ntasks list\n";

/// Returns the problems if the lines in `gone` no longer exist. Another test checks `tasks list`.
fn check(breaks: &str, gone: &[&str]) -> String {
    let checked: Vec<_> =
        RELEASED.lines().take(3).map(|line| (line, !gone.contains(&line))).collect();
    problems("command", breaks, RELEASED, &checked).join("\n")
}

#[test]
fn an_unlisted_break_fails_and_prints_its_entry() {
    for breaks in ["", "# command sagas list --max=", "json_key sagas list --max="] {
        let problem = check(breaks, &["sagas list --max="]);
        assert!(problem.ends_with("breaks.txt:\ncommand sagas list --max="), "{problem}");
    }
}

#[test]
fn an_entry_covers_the_lines_that_begin_with_its_words() {
    let all = ["sagas list", "sagas list --max=", "sagas list --max-age="];
    assert_eq!(check("command sagas", &all), "");
    assert_eq!(check("command sagas list --max", &["sagas list --max="]), "");
    assert_eq!(check("command tasks", &[]), "");
}

#[test]
fn an_entry_must_be_a_break() {
    let too_short = check("command sagas list", &["sagas list --max="]);
    assert!(too_short.starts_with("`sagas list` still exists"), "{too_short}");
    let unknown = check("command saga", &[]);
    assert!(unknown.starts_with("the last release has no `command saga`"), "{unknown}");
}
