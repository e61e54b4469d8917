//! Processes that use the file before or during a move.

use std::thread;

use postrider::{ErrorKind, sqlite::rusqlite::Connection};
use tokio_postgres::NoTls;

use super::*;

/// A plain connection stands for any release of the store, which leaves no sign of life.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_notices_any_other_connection() {
    let (folder, file) = file();
    on_file(&file, async |_| ()).await;
    let connect = |sql| {
        let connection = Connection::open(folder.path().join("shop.db")).unwrap();
        connection.execute_batch(sql).unwrap();
        connection
    };
    let snapshot = Snapshot::open(&file).unwrap();
    drop(connect("create table orders (id)"));
    assert_eq!(snapshot.finish().unwrap_err().kind(), ErrorKind::Locked);

    let snapshot = Snapshot::open(&file).unwrap();
    let idle = connect("delete from orders where false");
    assert_eq!(snapshot.finish().unwrap_err().kind(), ErrorKind::Locked);
    assert_refused(&["move", &file, "--store", "postgres://unused"], &["stop all of them first"]);
    drop(idle);
    Snapshot::open(&file).unwrap().finish().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "live-broker"), ignore = "needs a server")]
async fn fails_if_the_program_starts_meanwhile_and_then_copies_its_work() {
    let (_folder, file) = file();
    on_file(&file, async |old| old.submit(&Ship(1)).await.unwrap()).await;
    in_new_database(async |url| {
        run(&["migrate", "--store", url]);
        let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
        tokio::spawn(connection);
        client.batch_execute("begin; lock table postrider.journal").await.unwrap();
        let command = ["move", &file, "--store", url, "--broker", url];
        let owned = command.map(str::to_owned);
        let moving = thread::spawn(move || fail(1, &owned.each_ref().map(String::as_str)));
        let sql =
            "select from pg_locks where relation = 'postrider.journal'::regclass and not granted
            and database = (select oid from pg_database where datname = current_database())";
        eventually_async(async || client.query(sql, &[]).await.unwrap().len(), |it| *it > 0).await;
        let old = Postrider::open(&file).await.unwrap();
        let late = old.submit(&Ship(2)).await.unwrap();
        client.batch_execute("commit").await.unwrap();
        let error = moving.join().unwrap();
        assert!(error.contains("another process has used the file meanwhile"), "{error}");

        old.transport().close(TIMEOUT).await.unwrap();
        drop(old);
        on_file(&file, async |_| ()).await;
        run(&command);
        let new = Postrider::open(url).await.unwrap();
        assert_eq!(counts(&**new.transport(), "ship").await.0, 2);
        new.status(&late).await.unwrap();
    })
    .await;
}
