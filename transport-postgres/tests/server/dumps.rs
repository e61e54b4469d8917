//! Each kind of dump either works, or is refused with its cause and the remedy.

use postrider_core::{ErrorKind, Overflow, Queue, Transport};
use postrider_transport_postgres::Postgres;
use tokio::process::Command;

use crate::support::{Database, PATIENCE, consume, next};

/// One message is held by a session that has crashed, and one waits.
async fn original() -> Database {
    let database = Database::create().await;
    let transport = database
        .transport_with(Queue::durable("q").with_max_length(2).with_overflow(Overflow::DropHead))
        .await;
    transport.close(PATIENCE).await.unwrap();
    database
        .execute(
            r#"set search_path = postrider_broker; select open_session(7, null, 600000, '{}');
            select bind(7, '{"exchange": "amq.direct", "key": "k", "arguments": [], "queue": "q"}');
            select publish('1', 'q'), publish('2', 'q'), subscribe(7, 'q', null, 1, false);
            select take(7, id, '{}', '{}', '{}', '{}', 0, 1, false, false, false) from consumers"#,
        )
        .await;
    database
}

/// Replaces the schema of `copy`. Like `psql` and `pg_restore` by default, it continues after errors.
async fn restore(original: &Database, options: &str, copy: &Database) {
    copy.execute("drop schema if exists postrider_broker cascade; create schema postrider_broker")
        .await;
    if options.contains("--data-only") {
        Postgres::migrate(&copy.url).await.unwrap();
    }
    let script = r#"pg_dump "$0" $1 | PGOPTIONS=-csynchronous_commit=off psql -X "$2""#;
    let mut command = Command::new("bash");
    command.args(["-fo", "pipefail", "-c", script, &original.url, options, &copy.url]);
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test]
async fn a_dump_without_sessions_or_totals_delivers_and_counts_all_messages() {
    let original = original().await;
    for options in [
        "--no-unlogged-table-data --no-owner --no-acl",
        "--exclude-table-data=*.*sessions --exclude-table-data=*.consumers",
        "--exclude-table-data=*.usage",
        "--data-only --inserts --exclude-table-data=*.usage",
        "--data-only",
    ] {
        let copy = Database::create().await;
        restore(&original, options, &copy).await;
        let transport = Postgres::connect(&copy.url).await.unwrap();
        copy.wait_for_count("postrider_broker.messages where holder = 0", 2).await;
        assert_eq!(transport.queue_info("q").await.unwrap().unwrap().ready, 2, "{options}");
        assert_eq!(
            next(&mut consume(&transport, "q").await).await.message().body,
            "1",
            "{options}"
        );
        copy.delete().await;
    }
    original.delete().await;
}

#[tokio::test]
async fn a_partial_dump_is_refused_with_what_it_lacks() {
    let (original, copy) = tokio::join!(original(), Database::create());
    for (options, cause) in [
        ("--schema-only", "the rows of the table 'migrations'"),
        ("--exclude-table=*.migrations", "the table 'migrations'"),
        ("--exclude-table=*.messages", "the table 'messages'"),
        ("--exclude-table-data=*.settings", "the rows of the table 'settings'"),
        ("--exclude-table-data=*.queues", "a foreign key"),
        ("--exclude-table-data=*.messages_id_seq", "the value of the sequence"),
        ("--section=pre-data --section=data", "the primary key"),
        ("--table=postrider_broker.*", "already exists"),
    ] {
        restore(&original, options, &copy).await;
        let error = Postgres::connect(&copy.url).await.expect_err(options);
        assert_eq!(error.kind(), ErrorKind::Unsupported, "{options}: {error}");
        for part in [cause, "restore a complete dump"] {
            assert!(error.message().contains(part), "{options}: {error}");
        }
    }
    tokio::join!(original.delete(), copy.delete());
}
