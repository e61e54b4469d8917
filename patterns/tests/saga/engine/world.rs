//! Everything around one random saga: its services, its children, an operator, crashes, and releases that run side by side.

use std::{collections::BTreeMap, time::Duration};

use chrono::{DateTime, Utc};
use futures_util::FutureExt;
use serde_json::Value;
use tokio::time::sleep;

use super::{
    bench::{Bench, ID},
    checks,
    observations::Observations,
    random::Random,
    releases::{DEPLOYS, Release},
    services::Services,
};
use crate::{
    ErrorClass, HandlerError,
    saga::{
        Action, Effect, Outcome, Progress, SagaFunction, StepId,
        engine::{Done, Engine, Need, Run, Trigger, Work},
        format::End,
    },
};

const MAX_TICKS: u32 = 60_000;
const MAX_CRASHES: usize = 60;

/// How often events occurred in all runs.
#[derive(Debug, Default)]
pub(super) struct Counts(BTreeMap<&'static str, usize>);

impl Counts {
    const EXPECTED: [&'static str; 27] = [
        "crash before a commit",
        "crash after a commit",
        "crash before a reply is stored",
        "conflict",
        "reload",
        "step done",
        "step rejected",
        "step failed, done",
        "step failed, not done",
        "step not sent",
        "reply lost",
        "closure run",
        "late duplicate",
        "signal",
        "child ended",
        "child undone",
        "step undone",
        "undo failed",
        "held",
        "paused",
        "retried",
        "cancelled",
        "left to a newer release",
        "continued by an older release",
        "saga completed",
        "saga compensated",
        "saga completed with undone steps",
    ];

    fn add(&mut self, event: &'static str) {
        *self.0.entry(event).or_default() += 1;
    }

    pub(super) fn missing(&self) -> Vec<&'static str> {
        Self::EXPECTED.into_iter().filter(|event| !self.0.contains_key(event)).collect()
    }
}

/// The process ends here.
struct Crash;

/// An effect in progress.
struct Started {
    work: Work,
    was_sent: bool,
    is_cancelled: bool,
}

pub(super) struct World<'a> {
    bench: Bench,
    /// Those of the releases that run side by side, the newest last.
    functions: Vec<SagaFunction>,
    observations: Observations,
    random: Random,
    counts: &'a mut Counts,
    rejections: f64,
    failures: f64,
    cancellations: f64,
    pauses: f64,
    crashes: f64,
    crashes_after_each_commit: bool,
    /// How often another result arrives before the function runs.
    bursts: f64,

    services: Services,
    effects: BTreeMap<Effect, Started>,
    /// The observations of the function until the last commit.
    stored_observations: Vec<String>,
    /// The progress at the last commit.
    progress: Progress,
    signal_counts: BTreeMap<String, u64>,
    sent_steps: Vec<StepId>,
    last_undo_after_end: Option<StepId>,
    is_cancelled: bool,
    ticks: u32,
    crash_count: usize,
}

impl<'a> World<'a> {
    pub(super) async fn new(
        program: impl Fn(Observations, Release) -> SagaFunction,
        seed: u64,
        counts: &'a mut Counts,
    ) -> Self {
        let observations = Observations::default();
        let random = Random::new(seed);
        let probability = |choices: [f64; 4]| random.choose(&choices).unwrap();
        let releases = random.choose(&DEPLOYS).unwrap();
        Self {
            bench: Bench::new(seed, Duration::from_secs(random.choose(&[0, 20]).unwrap())).await,
            functions: releases.iter().map(|it| program(observations.clone(), *it)).collect(),
            observations,
            counts,
            rejections: probability([0.0, 0.0, 0.02, 0.2]),
            failures: probability([0.0, 0.02, 0.1, 0.4]),
            cancellations: probability([0.0, 0.0, 0.01, 0.05]),
            pauses: probability([0.0, 0.0, 0.01, 0.1]),
            crashes: probability([0.0, 0.01, 0.05, 0.2]),
            crashes_after_each_commit: random.chance(0.1),
            bursts: probability([0.0, 0.5, 0.9, 0.99]),
            random,
            services: Services::default(),
            effects: BTreeMap::new(),
            stored_observations: Vec::new(),
            progress: Progress::default(),
            signal_counts: BTreeMap::new(),
            sent_steps: Vec::new(),
            last_undo_after_end: None,
            is_cancelled: false,
            ticks: 0,
            crash_count: 0,
        }
    }

    pub(super) async fn finish(mut self) {
        while let Some(item) = self.bench.item().await {
            self.tick().await;
            if item.due.is_some_and(|due| due <= self.bench.now()) || item.owner.is_some() {
                let mut saga = self.claim().await;
                self.crash_count += usize::from(self.run_process(&mut saga).await.is_err());
                self.effects.clear();
            } else {
                self.wake(item.due).await;
            }
        }
        let is_compensated = matches!(self.progress.end, Some(Err(_)));
        assert!(is_compensated || !self.is_cancelled, "it has completed after `cancel` was Ok");
        self.counts.add(if is_compensated { "saga compensated" } else { "saga completed" });
        if !is_compensated && self.services.effects.iter().any(|effect| effect.is_undo) {
            self.counts.add("saga completed with undone steps");
        }
        let journal = self.bench.journal().await;
        checks::late_duplicates_do_nothing(&mut self.services, &self.sent_steps);
        checks::effects_match(&self.services, &journal);
        checks::signals_arrive_in_order(&journal);
        checks::prefixes_replay(self.functions.last().unwrap(), &journal, &self.random);
    }

    async fn tick(&mut self) {
        self.ticks += 1;
        assert!(self.ticks < MAX_TICKS, "the saga does not end: {:?}", self.bench.info().await);
        sleep(Duration::from_millis(1)).await;
    }

    /// Lets instances of random releases claim the saga, until one can run it.
    async fn claim(&mut self) -> Engine {
        loop {
            self.observations.clear();
            let release = self.random.below(self.functions.len());
            let is_newest = release + 1 == self.functions.len();
            let (saga, unknown_patch) = self.bench.load(&self.functions[release]).await;
            if unknown_patch.is_some() && !is_newest {
                self.counts.add("left to a newer release");
                continue;
            }
            assert!(
                !saga.custody().needs_reload(),
                "stuck after a crash: {:?}",
                saga.info().problem
            );
            if !is_newest {
                self.counts.add("continued by an older release");
            }
            if saga.progress().end.is_none() {
                assert_eq!(
                    self.observations.all(),
                    self.stored_observations,
                    "decided differently"
                );
            }
            return saga;
        }
    }

    /// Causes something that a saga in the store may wait for.
    async fn wake(&mut self, due: Option<DateTime<Utc>>) {
        let info = self.bench.info().await;
        if info.is_paused() {
            if self.random.chance(10.0 * self.cancellations) {
                self.cancel().await;
            } else {
                self.bench.client.resume(ID).await.unwrap();
            }
        } else if info.needs_help() && (due.is_none() || self.random.chance(0.3)) {
            self.counts.add("retried");
            self.bench.client.retry(ID).await.unwrap();
        } else if !(self.random.chance(0.7) && self.send_input().await || self.command().await) {
            sleep(due.and_then(|due| (due - self.bench.now()).to_std().ok()).unwrap_or_default())
                .await;
        }
    }

    async fn run_process(&mut self, saga: &mut Engine) -> Result<(), Crash> {
        loop {
            let need = self.bench.next(saga);
            let is_commit = matches!(need, Need::Commit { .. });
            if is_commit {
                self.crash_sometimes("crash before a commit", self.crashes)?;
                self.command().await;
            }
            let version = saga.stored_version();
            let entries = saga.stored_entries();
            match need {
                Need::ReadState => self.counts.add("conflict"),
                Need::Reload(_) => self.counts.add("reload"),
                _ => {}
            }
            match self.bench.answer(saga, need).await {
                None if is_commit
                    && (saga.stored_version(), saga.stored_entries()) != (version, entries) =>
                {
                    self.note_commit(saga);
                    let chance = if self.crashes_after_each_commit { 1.0 } else { self.crashes };
                    self.crash_sometimes("crash after a commit", chance)?;
                }
                None => {}
                Some(Need::Run(run)) => self.run(saga, run).await?,
                Some(Need::EndClosures(_)) => self.effects.clear(),
                Some(_) => return Ok(()),
            }
        }
    }

    fn note_commit(&mut self, saga: &Engine) {
        self.progress = saga.progress().clone();
        self.stored_observations = self.observations.all();
        if saga.info().held_until().is_some() {
            self.counts.add("held");
        }
    }

    fn crash_sometimes(&mut self, event: &'static str, chance: f64) -> Result<(), Crash> {
        if self.crash_count < MAX_CRASHES && self.random.chance(chance) {
            self.counts.add(event);
            return Err(Crash);
        }
        Ok(())
    }

    /// Starts and cancels effects, and lets something happen.
    async fn run(&mut self, saga: &mut Engine, run: Run) -> Result<(), Crash> {
        assert_eq!(
            saga.progress().entries,
            self.progress.entries,
            "effects run before their commit"
        );
        assert!(run.start.is_empty() || !saga.info().is_paused(), "a paused saga starts an effect");
        for effect in &run.cancel {
            self.effects.get_mut(effect).expect("it is in progress").is_cancelled = true;
        }
        for assignment in run.start {
            if let Effect::Undo(step) = assignment.effect {
                assert!(
                    !self.effects.contains_key(&Effect::Execute(step)),
                    "an undo overtakes its step"
                );
                if matches!(self.progress.end, Some(Err(_))) {
                    let last = self.last_undo_after_end.replace(step);
                    assert!(
                        last.is_none_or(|last| last >= step),
                        "steps are undone in the wrong order"
                    );
                }
            }
            let started = Started { work: assignment.work, was_sent: false, is_cancelled: false };
            assert!(
                self.effects.insert(assignment.effect, started).is_none(),
                "an effect runs twice"
            );
        }
        self.tick().await;
        self.repeat_request();
        let is_input = self.random.chance(1.0 / (1 + self.effects.len()) as f64);
        if self.command().await || (is_input && self.send_input().await) {
            // Otherwise the next commit conflicts.
            if self.effects.is_empty() || self.random.chance(0.7) {
                self.bench.notify(saga).await;
            }
        } else if self.effects.is_empty() {
            self.bench.notify(saga).await;
            sleep(
                run.alarm.and_then(|at| (at - self.bench.now()).to_std().ok()).unwrap_or_default(),
            )
            .await;
        }
        while let Some(effect) =
            self.random.choose(&self.effects.keys().copied().collect::<Vec<_>>())
        {
            self.attempt(saga, effect).await?;
            if !self.random.chance(self.bursts) {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether an operator has acted.
    async fn command(&mut self) -> bool {
        if self.random.chance(self.cancellations) {
            self.cancel().await;
        } else if self.random.chance(self.pauses) {
            self.counts.add("paused");
            self.bench.client.pause(ID).await.unwrap();
        } else {
            return false;
        }
        true
    }

    async fn cancel(&mut self) {
        if self.bench.client.cancel(ID, "planned").await.is_ok() {
            self.counts.add("cancelled");
            self.is_cancelled = true;
        }
    }

    /// Sends a signal or the end of a child. Returns false if the saga has no such step.
    async fn send_input(&mut self) -> bool {
        let is_signal =
            |step: &StepId| matches!(self.progress.steps[*step].request.action, Action::Signal(_));
        // Signals can also arrive before a step waits for them.
        let signals = (0..self.progress.steps.len()).filter(is_signal);
        let running = self.progress.awaited().map(|(step, _)| step);
        let steps: Vec<_> =
            signals.chain(running).chain(self.bench.cancelled_children.iter().copied()).collect();
        let Some(step) = self.random.choose(&steps) else { return false };
        let action = self.progress.steps[step].request.action.clone();
        if let Action::Signal(name) = action {
            let count = self.signal_counts.entry(name.clone()).or_default();
            // The inbox may be full.
            let is_sent = self.bench.client.signal(ID, &name, &(*count + 1)).await.is_ok();
            *count += u64::from(is_sent);
            self.counts.add("signal");
            return is_sent;
        }
        let outcome = if self.bench.cancelled_children.remove(&step) {
            self.counts.add("child undone");
            self.services.undo(step, String::new());
            Err(HandlerError::new(ErrorClass::Cancelled, "undone"))
        } else {
            self.counts.add("child ended");
            self.services.execute(step, action.to_string(), self.random.chance(self.rejections))
        };
        let is_settled = outcome.is_err();
        self.bench
            .deliver(step, End { is_settled, ..End::settled(outcome, self.bench.now()) })
            .await;
        true
    }

    /// Sometimes repeats a request that was sent some time ago.
    fn repeat_request(&mut self) {
        if let Some(step) = self.random.choose(&self.sent_steps).filter(|_| self.random.chance(0.1))
        {
            self.counts.add("late duplicate");
            let _reply = self.services.execute(
                step,
                self.progress.steps[step].request.action.to_string(),
                false,
            );
        }
    }

    async fn attempt(&mut self, saga: &mut Engine, effect: Effect) -> Result<(), Crash> {
        let mut started = self.effects.remove(&effect).unwrap();
        let (Effect::Execute(step) | Effect::Undo(step)) = effect;
        let outcome = match &mut started.work {
            Work::Sleep(until) => {
                let rest =
                    (*until - self.bench.now()).to_std().ok().filter(|_| !started.is_cancelled);
                sleep(rest.unwrap_or_default()).await;
                Some(Ok(Value::Null))
            }
            Work::Run(closure) => {
                self.counts.add("closure run");
                let outcome = closure(format!("key {step}")).now_or_never().unwrap();
                let action = self.progress.steps[step].request.action.to_string();
                Some(self.services.execute(step, action, false).and(outcome))
            }
            Work::Call(_) => self.call(step, &mut started.was_sent),
            Work::Undo(undo, _) => self.undo(step, undo.to_string()),
            Work::Nothing => Some(Ok(Value::Null)),
            Work::LocalUndo(..) | Work::Done(_) | Work::Signal(..) | Work::UndoSignal(_) => {
                unreachable!("no program has these")
            }
        };
        let now = self.bench.now();
        let lost = HandlerError::new(ErrorClass::DeadlineExceeded, "no reply");
        let outcome = match outcome {
            Some(outcome) => outcome,
            None if started.is_cancelled => Err(lost),
            None => {
                saga.handle(Trigger::AttemptFailed(effect, lost), now);
                self.effects.insert(effect, started);
                return Ok(());
            }
        };
        self.crash_sometimes("crash before a reply is stored", self.crashes)?;
        let was_sent = started.was_sent || outcome.is_ok();
        let was_cancelled = started.is_cancelled && outcome.is_err();
        saga.handle(
            Trigger::EffectEnded(Done { effect, outcome, was_sent, was_cancelled, closure: None }),
            now,
        );
        Ok(())
    }

    /// Returns `None` if the attempt is repeated.
    fn undo(&mut self, step: StepId, undo: String) -> Option<Outcome> {
        let fails = self.random.chance(0.1);
        if !fails || self.random.chance(0.5) {
            self.services.undo(step, undo);
        }
        self.counts.add(if fails { "undo failed" } else { "step undone" });
        if !fails {
            return Some(Ok(Value::Null));
        }
        let class =
            self.random.choose(&[None, Some(ErrorClass::Transient), Some(ErrorClass::Invalid)]);
        class.flatten().map(|class| Err(HandlerError::new(class, "failed")))
    }

    /// Returns `None` if the reply is lost, so that the attempt is repeated.
    fn call(&mut self, step: StepId, was_sent: &mut bool) -> Option<Outcome> {
        let can_fail = !self.progress.is_after_pivot(step);
        let action = self.progress.steps[step].request.action.to_string();
        let fails = can_fail && self.random.chance(self.failures);
        if fails && self.random.chance(0.3) {
            self.counts.add("step not sent");
            return Some(Err(HandlerError::new(ErrorClass::Unavailable, "no server")));
        }
        *was_sent = true;
        if fails {
            let is_done = self.random.chance(0.5);
            self.counts.add(if is_done { "step failed, done" } else { "step failed, not done" });
            if is_done {
                let _reply = self.services.execute(step, action, false);
            }
            // Another attempt may have been done before any of these errors.
            let classes = [
                ErrorClass::DeadlineExceeded,
                ErrorClass::Internal,
                ErrorClass::Invalid,
                ErrorClass::Unauthorized,
            ];
            return Some(Err(HandlerError::new(self.random.choose(&classes).unwrap(), "failed")));
        }
        self.sent_steps.push(step);
        let outcome =
            self.services.execute(step, action, can_fail && self.random.chance(self.rejections));
        self.counts.add(if outcome.is_ok() { "step done" } else { "step rejected" });
        let is_lost = self.random.chance(0.1);
        if is_lost {
            self.counts.add("reply lost");
        }
        (!is_lost).then_some(outcome)
    }
}
