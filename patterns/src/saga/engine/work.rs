//! What an effect of a saga has to do, and under which rules.

use std::{future::ready, time::Duration};

use chrono::{DateTime, Utc};
use serde_json::Value;

use super::Engine;
use crate::{
    error::{EarlierRuns, HandlerError},
    idempotency::{Ending, StepHandler},
    saga::{
        format::{Action, Call, Condition, Effect, StepAddress, StepId, StepProgress},
        function::StepClosure,
    },
    store::Reach,
};

/// The defaults of [`Step`](crate::saga::Step).
const TIMEOUT: Duration = Duration::from_secs(5 * 60);
const MAX_RETRIES: u32 = 3;

/// The saga is stuck after about four minutes.
const MAX_UNDO_RETRIES: u32 = 9;

/// An effect that the worker must start.
pub(crate) struct Assignment {
    pub(crate) effect: Effect,
    pub(crate) work: Work,
    pub(crate) policy: Policy,
    pub(crate) marks: Option<MarkKeys>,
}

pub(crate) enum Work {
    Call(Call),
    /// With its step, if another signal undoes it.
    Signal(Call, Option<StepAddress>),
    Run(StepClosure),
    Sleep(DateTime<Utc>),
    Undo(Call, Option<Box<Unfinished>>),
    UndoSignal(Box<UndoSignal>),
    LocalUndo(StepClosure, Option<Box<Unfinished>>),
    /// The commit of its turn has done it.
    Done(Value),
    Nothing,
}

pub(crate) struct UndoSignal {
    pub(crate) undo: Call,
    pub(crate) step: StepAddress,
    pub(crate) first: Withdrawn,
    /// Whether the first signal may not be stored, and so must be withdrawn.
    pub(crate) is_open: bool,
}

/// A step without a success in the journal. Its undo must first find out what it has done.
pub(crate) struct Unfinished {
    pub(crate) work: UnfinishedWork,
    pub(crate) started_at: DateTime<Utc>,
    /// That of its last run.
    pub(crate) ending: Ending,
    /// As far as the saga knows. A service with a store knows better.
    pub(crate) earlier: EarlierRuns,
    /// Whether its handlers have marked what they have saved.
    pub(crate) has_marks: bool,
}

pub(crate) enum UnfinishedWork {
    Call(Withdrawn),
    Task { id: String, is_first: bool },
    Local { key: String, handler: StepHandler },
}

/// A call that may be handled later although it has failed, or the signal that an undo takes back.
pub(crate) struct Withdrawn {
    pub(crate) call: Call,
    pub(crate) key: String,
    pub(crate) started_at: DateTime<Utc>,
    /// The keys under which a service has refused it while it was held. Its handler may have had an effect under each.
    pub(crate) earlier_keys: Vec<String>,
}

/// The rules for the attempts of an effect.
pub(crate) struct Policy {
    /// The idempotency key.
    pub(crate) key: String,
    /// The timeout of each attempt.
    pub(crate) timeout: Duration,
    /// `u32::MAX`: without end.
    pub(crate) max_retries: u32,
    /// Whether attempts that find no server do not count at first.
    pub(crate) waits_for_servers: bool,
    /// Whether a failure would not reach the journal at once.
    pub(crate) may_hold: bool,
    /// The minimum time for which a step with endless retries has waited in the store. Its delays continue to grow.
    pub(crate) age: Duration,
}

/// The keys under which a local step or undo [commits](crate::saga::StepCommit) its result.
pub(crate) struct MarkKeys {
    /// Set if the function of the effect can commit.
    pub(crate) own: Option<String>,
    /// For an undo, that of its step, if that can commit and the journal does not have its success.
    pub(crate) step: Option<String>,
    /// Whether an undo will read the mark. A step that succeeds without a commit then needs a mark too.
    pub(crate) is_asked: bool,
    /// When the step has begun. It dates what the function sends, equally in each attempt.
    pub(crate) started_at: DateTime<Utc>,
    /// Set for a step that can commit, and whose undo will ask how it saves.
    pub(crate) handler: Option<StepHandler>,
}

impl Engine {
    pub(super) fn assignment(&mut self, effect: Effect, now: DateTime<Utc>) -> Assignment {
        let (work, policy) = match effect {
            Effect::Execute(step) => (self.work(step), self.policy(step, now)),
            Effect::Undo(step) => (self.undo(step), self.undo_policy(step)),
        };
        Assignment { effect, work, policy, marks: self.mark_keys(effect) }
    }

    fn work(&mut self, step: StepId) -> Work {
        match &self.step(step).request.action {
            Action::Call(call) if call.addressee.is_some() => {
                let has_undo =
                    self.step(step).request.undo.iter().any(|undo| undo.addressee.is_some());
                Work::Signal(call.clone(), has_undo.then(|| self.info.address(step)))
            }
            Action::Call(call) => Work::Call(call.clone()),
            Action::Sleep(until) => Work::Sleep(*until),
            Action::Run(_) => {
                Work::Run(self.execution.take_closure(step).expect("each step is started once"))
            }
            action @ (Action::Child(_) | Action::Task(_)) => {
                Work::Done(self.info.started_id(step, action).into())
            }
            Action::Signal(_) | Action::Publish(_) | Action::Event { .. } => Work::Nothing,
        }
    }

    fn undo(&self, step: StepId) -> Work {
        if self.steps.is_unsent(step) {
            return Work::Nothing;
        }
        let request = &self.step(step).request;
        if !request.has_local_undo {
            return match (request.undo.clone(), self.sent_call(step)) {
                (None, _) => Work::Nothing,
                (Some(undo), Some(first)) if undo.addressee.is_some() => {
                    let is_open = !self.step(step).has_succeeded;
                    Work::UndoSignal(Box::new(UndoSignal {
                        undo,
                        step: self.info.address(step),
                        first,
                        is_open,
                    }))
                }
                (Some(undo), _) => Work::Undo(undo.undoing(&request.action), self.unfinished(step)),
            };
        }
        let key = self.info.call_key(step);
        let undo = self.execution.undo_closure(step);
        let closure: StepClosure = Box::new(move |_key_of_undo| match &undo {
            Some(undo) => undo(key.clone()),
            None => {
                let why = "the function of the saga is missing or has changed, and so does not create the undo";
                Box::pin(ready(Err(HandlerError::internal(why))))
            }
        });
        Work::LocalUndo(closure, self.unfinished(step))
    }

    fn unfinished(&self, step: StepId) -> Option<Box<Unfinished>> {
        let StepProgress { request, started_at, refusal, .. } =
            Some(self.step(step)).filter(|it| !it.has_succeeded)?;
        let work = match &request.action {
            Action::Call(_) => UnfinishedWork::Call(self.sent_call(step)?),
            Action::Task(_) if request.is_awaited() => UnfinishedWork::Task {
                id: self.info.started_id(step, &request.action)?,
                is_first: !self.info.has_refusal(step),
            },
            Action::Run(_) => UnfinishedWork::Local {
                key: self.info.call_key(step),
                handler: self.local_handler(step),
            },
            _ => return None,
        };
        let has_marks = self.info.conversation.is_some();
        let (ending, earlier) = refusal.unwrap_or((Ending::Failed, EarlierRuns::None));
        Some(Box::new(Unfinished { work, started_at: *started_at, ending, earlier, has_marks }))
    }

    fn local_handler(&self, step: StepId) -> StepHandler {
        let reach = self.execution.state().committing.get(&Effect::Execute(step)).copied();
        let names = ["local step", &self.info.name, &self.step(step).request.action.name()];
        StepHandler::new(reach.unwrap_or(Reach::Outside), names, 1)
    }

    fn sent_call(&self, step: StepId) -> Option<Withdrawn> {
        let StepProgress { request, started_at, .. } = self.step(step);
        let Action::Call(call) = &request.action else { return None };
        Some(Withdrawn {
            call: call.clone(),
            key: self.info.last_call_key(step),
            started_at: *started_at,
            earlier_keys: self.info.earlier_call_keys(step),
        })
    }

    fn policy(&self, step: StepId, now: DateTime<Utc>) -> Policy {
        let request = &self.step(step).request;
        let retries = if self.progress().is_after_pivot(step) {
            Some(u32::MAX)
        } else if self.is_held(step) {
            Some(0)
        } else {
            request.retries
        };
        let since = self.steps.inherited_since(step).filter(|_| retries == Some(u32::MAX));
        Policy {
            key: self.info.idempotency_key(Effect::Execute(step)),
            timeout: request.timeout.unwrap_or(TIMEOUT),
            max_retries: retries.unwrap_or(MAX_RETRIES),
            waits_for_servers: retries.is_none(),
            may_hold: self.may_hold(step),
            age: since.and_then(|since| (now - since).to_std().ok()).unwrap_or_default(),
        }
    }

    fn undo_policy(&self, step: StepId) -> Policy {
        let request = &self.step(step).request;
        let is_stuck = self.info.condition() != Condition::Normal;
        let timeout = request.timeout.unwrap_or(TIMEOUT);
        Policy {
            key: self.info.idempotency_key(Effect::Undo(step)),
            // The journal keeps the timeout of the step, so no deploy could help an undo that needs longer.
            timeout: if is_stuck && request.has_local_undo {
                timeout.max(TIMEOUT)
            } else {
                timeout
            },
            // A stuck saga waits for its retries in the store, where it hinders no other.
            max_retries: if is_stuck { 0 } else { MAX_UNDO_RETRIES },
            waits_for_servers: false,
            may_hold: false,
            age: Duration::ZERO,
        }
    }

    fn mark_keys(&self, effect: Effect) -> Option<MarkKeys> {
        let (Effect::Execute(step) | Effect::Undo(step)) = effect;
        let commits = |effect| self.execution.state().committing.contains_key(&effect);
        let step_commits = commits(Effect::Execute(step));
        let undo_commits = commits(Effect::Undo(step));
        (step_commits || undo_commits).then(|| match effect {
            Effect::Execute(_) => MarkKeys {
                own: step_commits.then(|| self.info.idempotency_key(effect)),
                step: None,
                is_asked: self.step(step).request.has_undo(),
                handler: (step_commits && self.step(step).request.has_undo())
                    .then(|| self.local_handler(step)),
                started_at: self.step(step).started_at,
            },
            Effect::Undo(_) => MarkKeys {
                own: undo_commits.then(|| format!("{}/undo", self.info.call_key(step))),
                step: (step_commits && !self.step(step).has_succeeded)
                    .then(|| self.info.call_key(step)),
                is_asked: false,
                handler: None,
                started_at: self.step(step).started_at,
            },
        })
    }
}
