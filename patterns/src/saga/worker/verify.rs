//! Replays the unfinished sagas of a store, without effects.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use postrider_core::{ErrorKind, Result, Transport};

use super::steps::check_waits;
use crate::{
    saga::{
        client::{Attendance, SagaClient},
        engine::{Execution, can_be_undone},
        format::{
            Action, JournalEntry, Lanes, PAGE, Progress, SagaInfo, SagaStatus, StepProgress,
            StepStatus, UNFINISHED, function_lane,
        },
        function::SagaFunction,
    },
    store::{Lane, Store, Tenant, Tenants, with_clock_of},
};

struct Verifier<'a> {
    client: SagaClient,
    functions: &'a BTreeMap<String, SagaFunction>,
    events: &'a BTreeSet<&'static str>,
    lanes: Lanes,
    attendance: Attendance,
    stuck: Vec<SagaInfo>,
}

/// Returns the sagas that would be stuck, with their problems.
pub(super) async fn verify(
    transport: &Arc<dyn Transport>,
    store: &Arc<dyn Store>,
    functions: &BTreeMap<String, SagaFunction>,
    events: &BTreeSet<&'static str>,
) -> Result<Vec<SagaInfo>> {
    let mut verifier = Verifier {
        client: SagaClient::new(store),
        functions,
        events,
        stuck: Vec::new(),

        lanes: Lanes::new(Tenant::of(transport), functions.keys()),
        attendance: Attendance::read(&Tenants::new(store), &with_clock_of(store, transport.env()))
            .await?,
    };
    let mut after = String::new();
    loop {
        let sagas = verifier.client.list(None, &after, PAGE).await?;
        let Some(last) = sagas.last() else { break };
        after.clone_from(&last.id);
        for info in sagas {
            verifier.check_with_children(info).await?;
        }
    }

    Ok(verifier.stuck)
}

impl Verifier<'_> {
    /// Also checks the finished children that the saga can still undo. They may belong to this service although it does not.
    async fn check_with_children(&mut self, saga: SagaInfo) -> Result<()> {
        let tenant = self.client.store.lane(UNFINISHED, &saga.id).await?.tenant;
        let mut sagas = vec![saga];
        while let Some(mut info) = sagas.pop() {
            let lane = Lane::new(tenant.clone(), function_lane(&info.name));
            if self.lanes.is_foreign(&lane) {
                break;
            }
            let is_own = self.functions.contains_key(&info.name)
                || !self.attendance.is_of_other_service(&lane, &self.lanes);
            let problem = match self.client.history(&info.id).await {
                _ if info.is_unreadable() => info.problem.take(),
                Err(error) if error.kind() == ErrorKind::Unsupported => Some(format!("{error:?}")),
                journal => {
                    let journal = journal?;
                    let progress: Progress = journal.iter().collect();
                    sagas.extend(self.undoable_children(&info, &progress).await?);

                    is_own.then(|| self.find_problem(&info, &journal, &progress)).flatten()
                }
            };
            info.show_breakage(problem.filter(|_| is_own));
            self.stuck.extend(info.problem.is_some().then_some(info));
        }
        Ok(())
    }

    async fn undoable_children(
        &self,
        info: &SagaInfo,
        progress: &Progress,
    ) -> Result<Vec<SagaInfo>> {
        let mut children = Vec::new();
        for (step, it) in progress.steps.iter().enumerate() {
            let action = &it.request.action;
            if it.request.is_awaited()
                && matches!(action, Action::Child(_))
                && !(it.has_succeeded && it.request.has_undo())
                && may_be_undone(info, progress, it)
                && let Some(id) = info.started_id(step, action)
            {
                let child = self.client.status(&id).await?;
                children.extend(child.filter(|it| it.status == SagaStatus::Completed));
            }
        }
        Ok(children)
    }

    fn find_problem(
        &self,
        info: &SagaInfo,
        journal: &[JournalEntry],
        progress: &Progress,
    ) -> Option<String> {
        let function = self.functions.get(&info.name);
        if progress.end.is_some() {
            let execution = function.map(|it| Execution::for_undos(it, &info.id, journal));
            return missing_undo(info, progress, execution.as_ref());
        }
        // The saga has ended, and was deleted.
        if journal.is_empty() && info.start_input.is_none() {
            return None;
        }
        let Some(function) = function else {
            return Some(format!("this program has no saga function '{}'", info.name));
        };
        if let (Some(input), []) = (&info.start_input, journal) {
            return self.problem_at_start(
                info,
                Execution::of_run(function, &info.id, input.clone(), info.earlier_runs),
            );
        }
        let mut execution = match Execution::replay(function, &info.id, journal) {
            Ok(execution) => execution,
            Err(reason) => return Some(reason.to_string()),
        };
        if let Err(reason) = check_waits(self.events, info, progress) {
            return Some(reason.to_string());
        }
        info.unread_signals().for_each(|(name, value)| execution.signal(name, value.clone()));
        let undecodable = execution.state().undecodable_signals().pop();
        undecodable.map(|it| it.problem).or_else(|| missing_undo(info, progress, Some(&execution)))
    }

    fn problem_at_start(&self, info: &SagaInfo, mut execution: Execution) -> Option<String> {
        match execution.turn(info.started_at) {
            Ok(entry) if execution.has_invalid_input() => {
                Some(entry?.end?.err()?.message().to_owned())
            }
            Ok(_) => {
                check_waits(self.events, info, execution.progress()).err().map(|it| it.to_string())
            }
            Err(reason) => Some(reason.to_string()),
        }
    }
}

fn may_be_undone(info: &SagaInfo, progress: &Progress, step: &StepProgress) -> bool {
    match step.status {
        StepStatus::Compensating => true,
        StepStatus::Running | StepStatus::Completed => can_be_undone(info, progress),
        _ => false,
    }
}

fn missing_undo(
    info: &SagaInfo,
    progress: &Progress,
    execution: Option<&Execution>,
) -> Option<String> {
    let (step, missing) = progress.steps.iter().enumerate().find(|(step, it)| {
        it.request.has_local_undo
            && may_be_undone(info, progress, it)
            && execution.and_then(|it| it.undo_closure(*step)).is_none()
    })?;
    Some(format!(
        "step {step} ({}) could not be undone, because this program does not create its local undo. Keep the function \
         '{}' with that undo until the saga and its parents have ended",
        missing.request.action, info.name
    ))
}
