//! Processes that are killed or frozen, and a disk that is full.

use std::{env, future::pending, path::Path, process::Stdio, time::Duration};

use postrider_core::{Transport, Verdict};
use postrider_testkit::wait::until_ok;
use postrider_transport_sqlite::Options;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    time::timeout,
};

use crate::support::*;

const FILE: &str = "POSTRIDER_TEST_FILE";

/// In a child process, prints each delivery and never settles it. Otherwise it returns at once.
async fn hold_if_child() {
    let Some(path) = env::var_os(FILE) else { return };
    let mut jobs = consume(&open(Path::new(&path)).await).await;
    let mut held = Vec::new();
    while let Some(Ok(delivery)) = jobs.recv().await {
        println!("holds attempt {}", delivery.info().attempt);
        held.push(delivery);
    }
    pending::<()>().await;
}

struct Holder(Child, Lines<BufReader<ChildStdout>>);

impl Holder {
    fn start(test: &str, path: &Path) -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", "--nocapture", test]).env(FILE, path).stdout(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self(child, lines)
    }

    async fn wait_for_attempt(&mut self, attempt: u32) {
        let expected = format!("holds attempt {attempt}");
        while !timeout(TIMEOUT, self.1.next_line())
            .await
            .unwrap()
            .unwrap()
            .unwrap()
            .ends_with(&expected)
        {}
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_raw(self.0.id().unwrap().cast_signed()).unwrap(), signal).unwrap();
    }
}

#[tokio::test]
async fn messages_of_a_killed_process_return() {
    hold_if_child().await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let transport = open(&path).await;
    let mut holder = Holder::start("processes::messages_of_a_killed_process_return", &path);
    publish(&transport, "job").await;
    holder.wait_for_attempt(1).await;
    let mut jobs = consume(&transport).await;
    holder.0.kill().await.unwrap();
    let delivery = next(&mut jobs).await;
    assert_eq!((delivery.info().attempt, delivery.info().failures), (2, 1));
}

#[tokio::test]
async fn a_frozen_process_loses_its_messages_and_continues_later() {
    hold_if_child().await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let transport =
        open_with(&path, Options::default().with_frozen_timeout(Duration::from_secs(3))).await;
    let mut holder =
        Holder::start("processes::a_frozen_process_loses_its_messages_and_continues_later", &path);
    publish(&transport, "job").await;
    holder.wait_for_attempt(1).await;
    let mut jobs = consume(&transport).await;
    holder.signal(Signal::STOP);
    let delivery = next(&mut jobs).await;
    drop(jobs);
    delivery.release();
    holder.signal(Signal::CONT);
    holder.wait_for_attempt(3).await;
}

mod tag_small_disk {
    use super::*;

    #[tokio::test]
    #[ignore = "needs the permission to mount a file system"]
    async fn a_full_disk_refuses_messages_and_lets_workers_empty_their_queue() {
        let Some(folder) = env::var_os(FILE) else {
            let folder = tempfile::tempdir().unwrap();
            let mut command = Command::new("unshare");
            command.args([
                "--map-root-user",
                "--mount",
                "sh",
                "-c",
                r#"mount -t tmpfs -o size=100m disk "$0" && exec "$@""#,
            ]);
            command.arg(folder.path()).arg(env::current_exe().unwrap()).env(FILE, folder.path());
            command.args([
            "--ignored",
            "--exact",
            "processes::tag_small_disk::a_full_disk_refuses_messages_and_lets_workers_empty_their_queue",
        ]);
            let output = command.output().await.unwrap();
            return assert!(
                String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"),
                "{output:?}"
            );
        };
        let path = Path::new(&folder).join("shop.db");
        let (sender, worker, mut stored) = (open(&path).await, open(&path).await, 0);
        for _ in 0..2 {
            loop {
                match send(&sender, vec![0; 100_000]).await.await {
                    Verdict::Accepted => stored += 1,
                    Verdict::Rejected(why) if why.contains("the disk is full") => break,
                    other => panic!("{other:?}"),
                }
            }
            assert!(stored > 300, "{stored}");
            assert!(sender.health().obstacle.is_some_and(|it| it.contains("the disk is full")));
            let mut jobs = consume(&worker).await;
            for _ in 0..std::mem::take(&mut stored) {
                next(&mut jobs).await.ack();
            }
            until_ok(TIMEOUT, async || {
                if count(&worker).await == 0 { Ok(()) } else { Err("not empty".to_owned()) }
            })
            .await;
        }
    }
}
