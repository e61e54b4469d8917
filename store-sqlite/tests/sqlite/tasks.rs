//! Stored tasks in a file that is also their broker.

use postrider::{
    core::{Overflow, Queue, Topology},
    prelude::*,
};
use postrider_store_sqlite::rusqlite::Connection;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Job(u32);

impl Task for Job {
    const TYPE: &'static str = "job";
}

#[tokio::test]
async fn a_task_shares_a_commit_with_its_record_and_a_refused_one_has_none() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let post = Postrider::open(&format!("sqlite:{}", path.display())).await.unwrap();
    let short = Queue::durable("job").with_max_length(3).with_overflow(Overflow::RejectPublish);
    post.transport().declare(&Topology::new().queue(short)).await.unwrap();
    let stored = || SubmitOptions::default().stored();

    let own = Connection::open(&path).unwrap();
    own.execute_batch(
        "create trigger no_copy before insert on postrider_store_items when new.kind = 'postrider.task_dispatch'
        begin select raise(abort, 'a second commit'); end",
    )
    .unwrap();
    post.submit_with(&Job(0), stored()).await.unwrap();
    own.execute_batch("drop trigger no_copy").unwrap();

    let jobs: Vec<_> = (1..10).map(Job).collect();
    post.work_queue().await.unwrap().submit_all_with(&jobs, stored()).await.unwrap_err();
    let messages = post.transport().queue_info("job").await.unwrap().unwrap().ready;
    assert!((3..10).contains(&messages));
    assert_eq!(post.store().unwrap().count_items("postrider.task").await.unwrap(), messages);
}
