//! Runs the shop as a process.

use std::{
    path::PathBuf,
    process::{Command, Output},
};

use serde_json::Value;

fn shop(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_shop")).args(arguments).output().expect("the shop runs")
}

fn text(bytes: &[u8]) -> &str {
    str::from_utf8(bytes).expect("text")
}

/// Returns the JSON result of a successful run.
fn result(output: &Output) -> Value {
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("one JSON object")
}

fn file(name: &str, contents: &[u8]) -> String {
    let path = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name);
    std::fs::write(&path, contents).expect("a file");
    path.display().to_string()
}

#[track_caller]
fn assert_counters(result: &Value, expected: &[(&str, u64)]) {
    for (name, value) in expected {
        assert_eq!(result[name], *value, "{name}");
    }
}

/// The first lines of the sample, because all of them take a minute without optimization.
fn first_orders() -> String {
    let sample = include_str!("../../data/CDNOW_sample.txt");
    file("first.txt", sample.split_inclusive('\n').take(1_000).collect::<String>().as_bytes())
}

/// The result for these orders, computed independently from the file.
const EXPECTED: [(&str, u64); 11] = [
    ("orders", 1_000),
    ("customers", 325),
    ("completed", 998),
    ("rejected_by_inventory", 1),
    ("rejected_by_payment", 1),
    // Both orders are cancelled, and one reservation is released.
    ("steps_undone", 3),
    ("revenue_cents", 3_354_124),
    ("cds_shipped", 2_208),
    ("emails_sent", 1_000),
    ("reports", 364),
    ("invalid_lines", 0),
];

#[test]
fn processes_the_sample() {
    let output = shop(&["--json", "--orders", &first_orders()]);
    let result = result(&output);
    assert_counters(&result, &EXPECTED);
    assert_eq!(
        (&result["transport"], &result["store"]),
        (&"memory://local".into(), &"sqlite".into())
    );
    assert!(result["elapsed_ms"].is_u64());
    assert_eq!(text(&output.stderr), "");
}

#[test]
fn counts_invalid_lines_and_sends_json() {
    let orders = file("invalid.txt", b"7 19970101 2 29.33\n8 19970102 21 99.00\nnonsense\n");
    let result = result(&shop(&["--json", "--codec", "json", "--orders", &orders]));
    let expected = [("completed", 1), ("rejected_by_inventory", 1), ("invalid_lines", 1)];
    assert_counters(&result, &expected);
}

#[test]
fn prints_a_table() {
    let orders = file("table.txt", b"7 19970101 2 29.33\n8 19970102 21 99.00\n");
    let output = shop(&["--orders", &orders, "--broker", "memory://table", "--store", "memory:"]);
    let table = text(&output.stdout);
    for row in [
        "orders                               2   2 customers, 1997-01-01 to 1997-01-02",
        "rejected by inventory              1   more than 20 CDs",
        "revenue                         $29.33",
        "orders per second, memory://table, memory",
    ] {
        assert!(table.contains(row), "{row}\n{table}");
    }
}

#[test]
fn reports_invalid_lines_and_processes_the_rest() {
    let lines = b"1 0001 19970101 2 29.33\n1 19970230 2 1.00\n2 19970101 1 0.00\nnonsense\n\
        3 19970101 1 11.7.7\n\xff\n4 19970101 0 1.00\n";
    let orders = file("invalid.txt", lines);
    let output = shop(&["--json", "--orders", &orders]);
    let expected =
        [("orders", 2), ("completed", 2), ("revenue_cents", 2_933), ("invalid_lines", 5)];
    assert_counters(&result(&output), &expected);
    let errors: Vec<_> = text(&output.stderr).lines().collect();
    let expected = [
        (2, "invalid date \"19970230\""),
        (4, "expected 4 or 5 columns, found 1"),
        (5, "invalid price \"11.7.7\""),
        (6, "invalid UTF-8"),
        (7, "invalid number of CDs \"0\""),
    ];
    assert_eq!(errors, expected.map(|(line, problem)| format!("{orders}:{line}: {problem}")));
}

#[test]
fn reads_the_format_of_the_full_data_set() {
    let lines = b" customer_id  date number_of_cds  dollar_value\n 00001 19970101  1   11.77\n \
        00002 19970112  1   12.00\n 00002 19970112  5  377.00\n";
    let output = shop(&["--json", "--orders", &file("master.txt", lines)]);
    let expected = [("orders", 3), ("customers", 2), ("completed", 2), ("rejected_by_payment", 1)];
    assert_counters(&result(&output), &expected);
    assert_counters(&result(&output), &[("revenue_cents", 2_377), ("reports", 2)]);
    assert_eq!(text(&output.stderr), "");
}

#[test]
fn fails_if_no_line_is_valid() {
    for contents in ["Dear shop,\nthank you\n", "", "\u{feff}\n", "customer_id date cds dollars\n"]
    {
        let output = shop(&["--orders", &file("letter.txt", contents.as_bytes())]);
        assert_eq!((output.status.code(), text(&output.stdout)), (Some(1), ""));
        assert!(text(&output.stderr).contains("letter.txt has no valid order"), "{output:?}");
    }
}

#[test]
fn reports_a_missing_file() {
    let output = shop(&["--orders", "no/such/file.txt"]);
    assert_eq!(output.status.code(), Some(1));
    let error = text(&output.stderr);
    assert!(error.starts_with("shop: cannot read no/such/file.txt: No such file"), "{error}");
}

#[test]
fn processes_need_a_broker_and_a_database() {
    let output = shop(&["--processes"]);
    assert_eq!(output.status.code(), Some(1));
    let error = "shop: other processes cannot use memory: URLs; set --broker and --store\n";
    assert_eq!(text(&output.stderr), error);
}

#[test]
fn rejects_unsupported_options_without_printing_passwords() {
    for (option, value, code, expected) in [
        ("--broker", "pigeon://me:secret@loft", 1, "pigeon:// is unknown; this build supports"),
        ("--broker", "me:secret@loft", 1, "no scheme; this build supports memory://, amqp://"),
        ("--service", "bakery", 2, "possible values: notification"),
    ] {
        let output = shop(&[option, value]);
        assert_eq!(output.status.code(), Some(code), "{option} {value}");
        let error = text(&output.stderr);
        assert!(error.contains(expected) && !error.contains("secret"), "{error}");
    }
}
