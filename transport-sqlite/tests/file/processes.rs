//! Processes that are killed or frozen, and a disk that is full.

use std::{env, fs, future::pending, path::Path, process::Stdio, time::Duration};

use postrider_core::{Transport, Verdict};
use postrider_testkit::wait::until_ok;
use postrider_transport_sqlite::Options;
use rusqlite::Connection;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    time::timeout,
};

use crate::{files::wait_for_obstacle, support::*};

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
        self.wait_for(&format!("holds attempt {attempt}")).await;
    }

    async fn wait_for(&mut self, expected: &str) {
        while !timeout(TIMEOUT, self.1.next_line())
            .await
            .unwrap()
            .unwrap()
            .unwrap()
            .ends_with(expected)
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

/// Closing any descriptor of a file ends the POSIX locks of the process.
fn copy_own_files(path: &Path) {
    for suffix in ["", "-wal", "-shm"] {
        fs::copy(format!("{}{suffix}", path.display()), path.with_file_name("copy")).unwrap();
    }
}

#[tokio::test]
async fn a_program_that_copies_its_files_keeps_its_log() {
    if let Some(path) = env::var_os(FILE) {
        return println!("finds {}", count(&open(Path::new(&path)).await).await);
    }
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let transport = open(&path).await;
    for messages in 1..=2 {
        publish(&transport, "job").await;
        copy_own_files(&path);
        let mut other =
            Holder::start("processes::a_program_that_copies_its_files_keeps_its_log", &path);
        other.wait_for(&format!("finds {messages}")).await;
        assert!(other.0.wait().await.unwrap().success());
    }
    publish(&transport, "job").await;
}

#[tokio::test]
async fn a_program_that_copies_its_files_while_it_writes_stays_the_only_writer() {
    let begin = |path: &Path| {
        let mut handle = postrider_sqlite::Handle::open_for_writing(path).unwrap();
        (handle.begin_writing(Duration::ZERO), handle)
    };
    if let Some(path) = env::var_os(FILE) {
        return println!("is refused: {}", begin(Path::new(&path)).0.is_err());
    }
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let _writing = begin(&path);
    copy_own_files(&path);
    let test = "processes::a_program_that_copies_its_files_while_it_writes_stays_the_only_writer";
    Holder::start(test, &path).wait_for("is refused: true").await;
}

#[tokio::test]
async fn the_health_names_a_process_that_was_stopped_while_it_wrote() {
    if let Some(path) = env::var_os(FILE) {
        let connection = Connection::open(path).unwrap();
        connection.execute_batch("begin immediate").unwrap();
        println!("writes");
        return pending().await;
    }
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("shop.db");
    let transport = open(&path).await;
    let test = "processes::the_health_names_a_process_that_was_stopped_while_it_wrote";
    let mut writer = Holder::start(test, &path);
    writer.wait_for("writes").await;
    writer.signal(Signal::STOP);
    let waiting = send(&transport, "job").await;
    wait_for_obstacle(&transport, Some(&format!("process {} (", writer.0.id().unwrap()))).await;
    wait_for_obstacle(&transport, Some("suspended; continue or kill it")).await;
    writer.0.kill().await.unwrap();
    assert_eq!(waiting.await, Verdict::Accepted);
}

mod tag_root {
    use std::os::unix::fs::{MetadataExt, chown};

    use super::*;

    #[tokio::test]
    #[ignore = "needs root"]
    async fn root_leaves_the_folder_to_the_owner_of_the_file() {
        const SERVICE: u32 = 4_242;
        for is_left_by_a_release in [false, true] {
            let folder = tempfile::tempdir().unwrap();
            let [path, inner] = ["shop.db", "shop.db-broker"].map(|name| folder.path().join(name));
            fs::write(&path, "").unwrap();
            chown(&path, Some(SERVICE), Some(SERVICE)).unwrap();
            if is_left_by_a_release {
                fs::create_dir(&inner).unwrap();
            }
            let _transport = open(&path).await;
            let files = fs::read_dir(&inner).unwrap().map(|it| it.unwrap().path());
            for file in files.chain([inner.clone()]) {
                let found = file.metadata().unwrap();
                assert_eq!([found.uid(), found.gid()], [SERVICE; 2], "{file:?}");
            }
        }
    }
}

mod tag_small_disk {
    use std::{ffi::OsString, io};

    use super::*;

    /// Repeats the test in a child process, and returns the folder of a disk of 100 MiB there.
    async fn small_disk(test: &str) -> Option<OsString> {
        if let Some(folder) = env::var_os(FILE) {
            return Some(folder);
        }
        let folder = tempfile::tempdir().unwrap();
        let mount = r#"mount -t tmpfs -o size=100m disk "$0" && exec "$@""#;
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-c", mount]);
        command.arg(folder.path()).arg(env::current_exe().unwrap()).env(FILE, folder.path());
        command.args(["--ignored", "--exact", &format!("processes::tag_small_disk::{test}")]);
        let output = command.output().await.unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
        None
    }

    #[tokio::test]
    #[ignore = "needs the permission to mount a file system"]
    async fn a_start_on_a_full_disk_uses_the_reserve() {
        let Some(folder) = small_disk("a_start_on_a_full_disk_uses_the_reserve").await else {
            return;
        };
        let path = Path::new(&folder).join("shop.db");
        publish(&open(&path).await, "job").await;
        let mut rest = fs::File::create(path.with_file_name("rest")).unwrap();
        let error = io::copy(&mut io::repeat(1), &mut rest).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        let worker = open(&path).await;
        next(&mut consume(&worker).await).await.ack();
        assert_eq!(count(&worker).await, 0);
    }

    #[tokio::test]
    #[ignore = "needs the permission to mount a file system"]
    async fn a_full_disk_refuses_messages_and_lets_workers_empty_their_queue() {
        let test = "a_full_disk_refuses_messages_and_lets_workers_empty_their_queue";
        let Some(folder) = small_disk(test).await else { return };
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
