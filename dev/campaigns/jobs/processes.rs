//! The processes of one program, which are killed and started again.

use std::{env, process::Stdio, time::Duration};

use postrider::core::Env;
use postrider_compat_jobs::service::READY;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    time::{sleep, timeout},
};

use crate::jobs::{
    MAX_WAIT, TEST,
    instance::{PROGRAM, Program},
};

/// Each kill of this many ends all instances, so that ticks are missed and limits start cold.
const OUTAGE_EVERY: u64 = 6;

#[derive(Debug)]
pub(crate) struct Instances {
    program: Program,
    random: Env,
    processes: [Child; 3],
    kills: usize,
}

impl Instances {
    /// Starts three instances, and waits until they are ready.
    pub(crate) async fn start(program: Program, random: Env) -> Self {
        let mut processes = [(); 3].map(|()| spawn(&program));
        for process in &mut processes {
            until_ready(process).await;
        }
        Self { program, random, processes, kills: 0 }
    }

    /// Kills about once a second, also instances that are still starting.
    pub(crate) async fn kill_at_random(&mut self, seconds: u64) {
        for round in 1..=seconds {
            sleep(Duration::from_millis(self.random.random() % 1_600)).await;
            let one = (self.random.random() % 3) as usize;
            let (victims, downtime) =
                if round % OUTAGE_EVERY == 0 { (0..3, 1_200) } else { (one..one + 1, 0) };
            for process in &mut self.processes[victims.clone()] {
                kill(process).await;
                self.kills += 1;
            }
            sleep(Duration::from_millis(downtime)).await;
            self.processes[victims].fill_with(|| spawn(&self.program));
        }
    }

    pub(crate) const fn kills(&self) -> usize {
        self.kills
    }

    pub(crate) async fn stop(mut self) {
        for process in &mut self.processes {
            kill(process).await;
        }
    }
}

pub(crate) async fn until_ready(process: &mut Child) {
    let mut lines = BufReader::new(process.stdout.as_mut().expect("its output")).lines();
    let ready = async {
        while !lines.next_line().await.expect("text").expect("it starts").contains(READY) {}
    };
    timeout(MAX_WAIT, ready).await.expect("the instance is ready");
}

fn spawn(program: &Program) -> Child {
    start(this_program().env(PROGRAM, serde_json::to_string(program).expect("JSON")))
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
