//! An instance of `dev/compat/jobs` in each version: that of the last release as a process, and today's as a task.

use std::{env, process::Stdio};

use postrider_compat_jobs::instance::{Command, Queue, Report, Run, Version, serve};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process,
    sync::{mpsc, watch},
    task::JoinHandle,
};

use crate::support::soon;

pub(crate) struct Instance {
    pub(crate) version: Version,
    commands: mpsc::UnboundedSender<Command>,
    reports: watch::Receiver<Vec<Report>>,
    task: JoinHandle<()>,
}

impl Instance {
    pub(crate) async fn start(version: Version, broker: &str, store: &str) -> Self {
        let (commands, received) = mpsc::unbounded_channel();
        let (log, reports) = watch::channel(Vec::new());
        let report = move |report| log.send_modify(|log| log.push(report));
        let (broker, store) = (broker.to_owned(), store.to_owned());
        let task = tokio::spawn(async move {
            match version {
                Version::Today => serve(version, &broker, &store, received, report).await,
                Version::Released => serve_in_child(&broker, &store, received, report).await,
            }
        });
        let instance = Self { version, commands, reports, task };
        instance.wait_for(|reports| !reports.is_empty()).await;
        instance
    }

    /// Returns when the instance has carried out the command.
    pub(crate) async fn send(&self, command: Command) {
        let count = |reports: &[Report]| reports.iter().filter(|it| **it == Report::Ready).count();
        let before = count(&self.reports.borrow());
        self.commands.send(command).unwrap();
        self.wait_for(|reports| count(reports) > before).await;
    }

    async fn wait_for(&self, condition: impl Fn(&[Report]) -> bool) {
        let mut reports = self.reports.clone();
        soon(reports.wait_for(|reports| condition(reports))).await.expect("a running instance");
    }

    pub(crate) fn has_started(&self, queue: Queue, number: i64) -> bool {
        self.reports.borrow().contains(&Report::Started(queue, number))
    }

    /// Returns the jobs of a queue that the instance has completed.
    pub(crate) fn runs(&self, queue: Queue) -> Vec<Run> {
        let run = |report: &Report| match report {
            Report::Completed(run) if run.queue == queue => Some(*run),
            _ => None,
        };
        self.reports.borrow().iter().filter_map(run).collect()
    }

    pub(crate) async fn stop(self) {
        drop(self.commands);
        soon(self.task).await.unwrap();
    }
}

async fn serve_in_child(
    broker: &str,
    store: &str,
    mut commands: mpsc::UnboundedReceiver<Command>,
    report: impl Fn(Report),
) {
    let program = env::var("POSTRIDER_OLD_JOBS").expect("the exports of `scripts/old-program env`");
    let mut command = process::Command::new(program);
    command.args(["serve", broker, store]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    tokio::spawn(async move {
        while let Some(command) = commands.recv().await {
            let line = serde_json::to_string(&command).unwrap() + "\n";
            input.write_all(line.as_bytes()).await.unwrap();
        }
    });
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    while let Some(line) = lines.next_line().await.unwrap() {
        report(serde_json::from_str(&line).unwrap());
    }
    assert!(child.wait().await.unwrap().success());
}
