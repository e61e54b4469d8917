//! Replays the unfinished sagas of a store, without effects.

use std::{collections::BTreeMap, sync::Arc};

use postrider_core::{ErrorKind, Result, Transport};

use super::{
    attendance::Attendance,
    client::SagaClient,
    info::SagaInfo,
    lanes::{Lanes, function_lane},
    storage::{PAGE, UNFINISHED},
};
use crate::{
    saga::{Execution, SagaFunction},
    store::{Lane, Store, Tenant, Tenants, with_clock_of},
};

struct Verifier<'a> {
    client: SagaClient,
    functions: &'a BTreeMap<String, SagaFunction>,
    lanes: Lanes,
    attendance: Attendance,
}

/// Returns the sagas that would be stuck, with their problems.
pub(super) async fn verify(
    transport: &Arc<dyn Transport>,
    store: &Arc<dyn Store>,
    functions: &BTreeMap<String, SagaFunction>,
) -> Result<Vec<SagaInfo>> {
    let verifier = Verifier {
        client: SagaClient::new(store),
        functions,
        lanes: Lanes::new(Tenant::of(transport), functions.keys()),
        attendance: Attendance::read(&Tenants::new(store), &with_clock_of(store, transport.env()))
            .await?,
    };
    let (mut stuck, mut after) = (Vec::new(), String::new());
    loop {
        let sagas = verifier.client.list(None, &after, PAGE).await?;
        let Some(last) = sagas.last() else { return Ok(stuck) };
        after.clone_from(&last.id);
        for mut info in sagas {
            info.problem = match verifier.find_problem(&info).await {
                Err(error) if error.kind() == ErrorKind::Unsupported => Some(format!("{error:?}")),
                problem => problem?,
            };
            if info.problem.is_some() {
                stuck.push(info);
            }
        }
    }
}

impl Verifier<'_> {
    async fn find_problem(&self, info: &SagaInfo) -> Result<Option<String>> {
        let tenant = self.client.store.lane(UNFINISHED, &info.id).await?.tenant;
        let lane = Lane::new(tenant, function_lane(&info.name));
        let function = self.functions.get(&info.name);
        if self.lanes.is_foreign(&lane)
            || (function.is_none() && self.attendance.is_of_other_service(&lane, &self.lanes))
        {
            return Ok(None);
        }
        if info.is_unreadable() {
            return Ok(info.problem.clone());
        }
        let journal = self.client.history(&info.id).await?;
        // The saga may have ended.
        if journal.iter().any(|entry| entry.end.is_some())
            || (journal.is_empty() && info.input.is_none())
        {
            return Ok(None);
        }
        let Some(function) = function else {
            return Ok(Some(format!("this program has no saga function '{}'", info.name)));
        };
        if let (Some(input), []) = (&info.input, &*journal) {
            let mut execution =
                Execution::of_run(function, &info.id, input.clone(), info.earlier_runs);
            return Ok(match execution.turn(info.started_at) {
                Ok(entry) => entry
                    .and_then(|it| it.end?.err())
                    .filter(|_| execution.has_invalid_input())
                    .map(|it| it.message().to_owned()),
                Err(reason) => Some(reason.to_string()),
            });
        }
        let replayed = Execution::replay(function, &info.id, &journal);
        Ok(replayed.err().map(|reason| reason.to_string()))
    }
}
