//! Runs each small example and checks its output.

use std::{
    io::{BufRead, BufReader},
    process::{Command, Stdio},
};

#[track_caller]
fn run(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output().expect("the program runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

#[test]
fn rpc() {
    let output = run(env!("CARGO_BIN_EXE_rpc"), &[]);
    let start = "$10.00 is 1500 JPY\nUNKNOWN_CURRENCY: no rate for XYZ\n\
                 service 'exchange' is unavailable: ";
    assert!(output.starts_with(start), "{output}");
    assert_eq!(output.lines().count(), 3, "{output}");
}

#[test]
fn async_calls() {
    let output = run(env!("CARGO_BIN_EXE_async_calls"), &[]);
    let start = "weekly: weekly.pdf\ndaily: daily.pdf\nyearly: finished = false\n";
    assert!(output.starts_with(start), "{output}");
    // Client and server print these at the same time.
    assert!(output.contains("\nyearly: the call was cancelled\n"), "{output}");
    assert!(output.contains("\nserver: yearly report cancelled\n"), "{output}");
    assert!(output.contains("\nexport: row 1\n"), "{output}");
    assert!(output.contains("\nexport: row 3\n"), "{output}");
    assert!(output.ends_with("monthly: monthly.pdf\n"), "{output}");
}

#[test]
fn batch_calls() {
    let output = run(env!("CARGO_BIN_EXE_batch_calls"), &[]);
    assert_eq!(
        output,
        "97 of 100 calls succeeded\n\
         sum: 631.765\n\
         error: -3 is negative\n\
         error: -2 is negative\n\
         error: -1 is negative\n\
         quorum: [7.0, 7.0]\n\
         all: 3 answers, 0 missing\n"
    );
}

#[test]
fn jobs() {
    let output = run(env!("CARGO_BIN_EXE_jobs"), &[]);
    let (batches, lines): (Vec<_>, Vec<_>) =
        output.lines().partition(|line| line.starts_with("recorded"));
    let size = |line: &&str| line.split(' ').nth(1).unwrap().parse::<usize>().unwrap();
    assert_eq!(batches.iter().map(size).sum::<usize>(), 200, "{output}");
    assert!(batches.len() < 100, "{output}");
    let expected = [
        "charged Ada 100 cents at attempt 1",
        "charged Ada 200 cents at attempt 1",
        "charged Ada 300 cents at attempt 1",
        "charged Ada 400 cents at attempt 1",
        "charged Ada 500 cents at attempt 1",
        "charged Bob 900 cents at attempt 1",
        "Cleo's charge is cancelled",
    ];
    assert_eq!(lines[..7], expected, "{output}");
    assert!(lines[7].starts_with("wrote the report of 2"), "{output}");
}

#[test]
fn events() {
    let output = run(env!("CARGO_BIN_EXE_events"), &[]);
    let mut lines: Vec<_> = output.lines().filter(|line| !line.starts_with("published")).collect();
    // The handlers run at the same time.
    lines.sort_unstable();
    let expected = [
        "audit: order.created",
        "audit: order.paid",
        "audit: order.shipped",
        "reserve a book and a pen for order 7",
        "send a welcome e-mail to ada@example.com",
        "send the tracking number T-7",
        "ship order 7",
    ];
    assert_eq!(lines, expected);
}

#[test]
fn trace() {
    let output = run(env!("CARGO_BIN_EXE_trace"), &[]);
    let names: Vec<_> = output.lines().map(|line| line.rsplit_once(" (").unwrap().0).collect();
    let expected = [
        "POST /orders",
        "  send event_bus",
        "    process billing.charge",
        "      call rpc_bank",
        "        process rpc_bank",
        "          send receipts",
        "            process receipts",
    ];
    assert_eq!(names, expected);
}

#[test]
fn cqrs() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = |name| format!("sqlite:{}", folder.path().join(name).display());
    let answers = "Anne <ann@example.com>\nuser-1: Anne\nuser-2: Bob\n";
    for (broker, store) in
        [("memory://".to_owned(), file("users.db")), (file("both.db"), file("both.db"))]
    {
        for commands in [
            "user-1 was created\nuser-2 was created\n",
            "rejected, USER_EXISTS: this user exists already\n\
             rejected, USER_EXISTS: this user exists already\n",
        ] {
            let output = run(env!("CARGO_BIN_EXE_cqrs"), &["--broker", &broker, "--store", &store]);
            assert_eq!(output, format!("{commands}{answers}"), "{broker}");
        }
    }
}

#[test]
fn event_sourcing() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = format!("sqlite:{}", folder.path().join("users.db").display());
    let start = "version 2: Anna <ann@example.com>\nversion 1: Ann\nview: Anna\n";
    let end = "Some(ConcurrencyError { expected: 2, actual: 3 })\n";
    let output = run(env!("CARGO_BIN_EXE_event_sourcing"), &["--store", &store]);
    assert_eq!(output, format!("{start}{end}"));
    let output = run(env!("CARGO_BIN_EXE_event_sourcing"), &["--store", &store]);
    assert!(
        output.starts_with("USER_EXISTS: this user is registered already\nversion 4: Anna "),
        "{output}"
    );
}

#[test]
fn work_queue() {
    let output = run(env!("CARGO_BIN_EXE_work_queue"), &[]);
    assert!(output.contains("sent 'Welcome' to ada@example.com (attempt 1)\n"), "{output}");
    assert!(output.contains("sent 'Welcome' to bob@example.com (attempt 2)\n"), "{output}");
    assert!(
        output.ends_with(
            "sent 'Welcome' to late@example.com (attempt 1)\n\
             progress: writing\n\
             daily sales: 20 pages\n\
             cancelled the archive\n\
             dead letter: nobody is not an address\n\
             discarded: 1\n"
        ),
        "{output}"
    );
}

#[test]
fn dead_letters() {
    let output = run(env!("CARGO_BIN_EXE_dead_letters"), &[]);
    assert_eq!(
        output,
        "converted 100 cents to JPY\n\
         dead letter: no rate for EUR (attempts: 3)\n\
         dead letter: no rate for EUR (attempts: 3)\n\
         dead letter: the amount is zero (attempts: 1)\n\
         saved a fixture with code NO_RATE\n\
         redriven: 2, not matching: 1\n\
         converted 200 cents to EUR\n\
         converted 300 cents to EUR\n\
         discarded: 1, left: 0\n"
    );
}

#[test]
fn routing() {
    let output = run(env!("CARGO_BIN_EXE_routing"), &[]);
    let lines: Vec<_> = output.lines().collect();
    let [first, large, changed, error, second, larger] = lines[..] else { panic!("{output}") };
    assert_eq!(first, "100 customers, 311 purchases, total $10,028.20");
    assert_eq!(large, "11 purchases of at least $100");
    assert_eq!(changed, "rules changed to version 1");
    assert!(error.contains("INVALID") && error.contains("small"), "{error}");
    assert_eq!(second, "100 customers, 379 purchases, total $12,666.92");
    assert_eq!(larger, "70 purchases of at least $50");
}

#[test]
fn discovery() {
    let output = run(env!("CARGO_BIN_EXE_discovery"), &[]);
    assert_eq!(
        output,
        "found 2 instances\n\
         version 2.0.0 runs in us\n\
         eu: 10% discount\n\
         us: 10% discount\n\
         eu: rejected: a discount of 90% is too high\n\
         us: rejected: a discount of 90% is too high\n\
         eu: still 10% discount\n\
         eu: disk full\n\
         picked us\n\
         us: left\n\
         healthy instance available: false\n"
    );
}

#[test]
fn saga() {
    let output = run(env!("CARGO_BIN_EXE_saga"), &[]);
    assert!(
        output.contains("\nshipping: ship 7\norder 7 was shipped\norders: create 8\n"),
        "{output}"
    );
    assert!(output.contains("\norders: cancel 8\n"), "{output}");
    assert!(output.ends_with("order 8 failed: NO_MONEY: the card was declined\n"), "{output}");
}

#[test]
fn outbox() {
    let folder = tempfile::tempdir().expect("a folder");
    let store = format!("sqlite:{}", folder.path().join("shop.db").display());
    // The order survives the crash of the first process.
    for expected in [201, 409] {
        let mut shop = Command::new(env!("CARGO_BIN_EXE_outbox"))
            .args(["--listen", "127.0.0.1:0", "--store", &store])
            .stdout(Stdio::piped())
            .spawn()
            .expect("the program runs");
        let mut lines = BufReader::new(shop.stdout.take().expect("its output")).lines();
        let mut next_line = || lines.next().expect("a line").expect("text");
        let url = next_line().replace("listening on ", "") + "/orders";
        let order = r#"{"id": "7", "cents": 1177}"#;
        let status = match ureq::post(&url).content_type("application/json").send(order) {
            Ok(response) => response.status().as_u16(),
            Err(ureq::Error::StatusCode(status)) => status,
            Err(error) => panic!("{error}"),
        };
        assert_eq!(status, expected);
        if status == 201 {
            assert_eq!(next_line(), "invoice for order 7: 1177 cents");
        }
        shop.kill().expect("it runs");
        shop.wait().expect("its status");
    }
}

#[test]
fn approval() {
    let output = run(env!("CARGO_BIN_EXE_approval"), &[]);
    assert_eq!(output, "2026-01-03: train ticket approved\n2026-01-08: yacht expired\n");
}

#[test]
fn file_transfer() {
    let output = run(env!("CARGO_BIN_EXE_file_transfer"), &["--size", "3"]);
    let lines: Vec<_> = output.lines().collect();
    let [sent, saved] = lines[..] else { panic!("{output}") };
    let file = sent.strip_prefix("sent ").expect("a sent file");
    assert!(file.starts_with("film.mp4: 3145728 bytes, BLAKE3 "), "{output}");
    assert_eq!(saved.strip_prefix("saved "), Some(file));
}

#[test]
fn file_transfer_between_processes_needs_an_external_broker() {
    let program = env!("CARGO_BIN_EXE_file_transfer");
    let output = Command::new(program).args(["send", "film.mp4"]).output().expect("it runs");
    assert_eq!(output.status.code(), Some(1));
    let error = String::from_utf8(output.stderr).expect("text");
    assert!(error.starts_with("file_transfer: send and receive run in separate"), "{error}");
}
