//! Starts and kills the processes of a program.

use std::{env, process::Stdio};

use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    time::timeout,
};

use crate::jobs::{MAX_WAIT, TEST, service::READY};

pub(crate) async fn until_ready(process: &mut Child) {
    let mut lines = BufReader::new(process.stdout.as_mut().expect("its output")).lines();
    let ready = async {
        while !lines.next_line().await.expect("text").expect("it starts").contains(READY) {}
    };
    timeout(MAX_WAIT, ready).await.expect("the instance is ready");
}

pub(crate) fn this_program() -> Command {
    let mut command = Command::new(env::current_exe().expect("this program"));
    command.args(["--exact", TEST, "--nocapture"]);
    command
}

pub(crate) fn start(command: &mut Command) -> Child {
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("a process")
}

pub(crate) async fn kill(process: &mut Child) {
    assert_eq!(process.try_wait().expect("its status"), None, "an instance has ended by itself");
    process.kill().await.expect("SIGKILL");
}
