//! Repairs the sagas that a query selects.

use std::{collections::HashSet, mem, sync::Mutex};

use chrono::{DateTime, Utc};
use futures_util::future::try_join_all;
use postrider_core::{Error, ErrorKind, Result, sync::lock};
use serde_json::Value;

use super::{
    Attached,
    saga_verdict::Verdict,
    selection::{
        self, CONCURRENCY, NO_LONGER_SELECTED, PAGE, RepairOptions, RepairReport, Skipped, Step,
    },
};
use crate::saga::{SagaClient, SagaInfo, SagaQuery};

/// What to do with each saga of a [`SagaSelection`].
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum SagaRepair {
    /// [`SagaClient::retry`]
    Retry,
    /// [`SagaClient::rerun`]
    Rerun,
    /// [`SagaClient::answer`] with this result, for the running step that the query [names](SagaQuery::step).
    Answer(Value),
    /// [`SagaClient::skip`], for the undo in progress. The query must [name](SagaQuery::step) it.
    Skip,
    /// [`SagaClient::cancel`], with this reason.
    Cancel(String),
    /// [`SagaClient::pause`]
    Pause,
    /// [`SagaClient::resume`]
    Resume,
    /// [`SagaClient::restart`]. It skips sagas that were cancelled or rejected, unless the query names their
    /// [code](SagaQuery::error_code).
    Restart,
    /// [`SagaClient::delete`]
    Delete,
    /// [`SagaClient::dismiss`]
    Dismiss,
}

/// The sagas that a query has selected at one time. [`SagaClient::select`] returns it.
#[derive(Debug, Clone)]
pub struct SagaSelection {
    client: SagaClient,
    query: SagaQuery,
    members: Vec<Member>,
    /// Those that [`changeable`](Self::changeable) has left out, because they would refuse.
    refusing: Vec<Skipped>,
    repairs_children: bool,
}

#[derive(Debug, Clone)]
struct Member {
    id: String,
    /// An ID can be used again.
    started_at: DateTime<Utc>,
    is_awaited_child: bool,
}

impl SagaClient {
    /// Counts the sagas of all pages of a query, so that they can be [repaired](SagaSelection::repair). Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for more than a million sagas. Otherwise see [`SagaClient`].
    pub async fn select(&self, query: &SagaQuery) -> Result<SagaSelection> {
        // In the order of IDs, a saga that changes meanwhile is not found twice.
        let mut query = SagaQuery { newest_first: false, max: PAGE, ..query.clone() };
        let mut members = Vec::new();
        loop {
            let page = self.page(&query).await?;
            members.extend(page.sagas.into_iter().map(|it| Member {
                is_awaited_child: it.awaiting_parent().is_some(),
                started_at: it.started_at,
                id: it.id,
            }));
            selection::check_size(members.len())?;
            let Some(next) = page.next else {
                return Ok(SagaSelection {
                    client: self.clone(),
                    query,
                    members,
                    refusing: Vec::new(),
                    repairs_children: false,
                });
            };
            query.after = next;
        }
    }
}

impl SagaSelection {
    /// The IDs of the sagas, in order.
    pub fn ids(&self) -> impl ExactSizeIterator<Item = &str> {
        self.members.iter().map(|it| it.id.as_str())
    }

    /// Leaves out the children that a parent has awaited. Only a restart of that parent runs them again.
    #[must_use]
    pub fn without_children(mut self) -> Self {
        self.members.retain(|it| !it.is_awaited_child);
        self
    }

    /// Lets a cancellation [also apply](SagaClient::repair_children) to paused and detached descendants. A pause and a resumption always do.
    #[must_use]
    pub const fn with_children(mut self) -> Self {
        self.repairs_children = true;
        self
    }

    /// Counts the unfinished children and tasks of the sagas. Children that are selected themselves do not count. This reads the
    /// state of each unfinished saga, and the journals of the selected ones and their descendants. Cancellation safe.
    ///
    /// # Errors
    ///
    /// See [`SagaClient`].
    pub async fn attached(&self) -> Result<Attached> {
        let descendants = self.client.descendants(&self.ids().collect()).await?;
        self.client.count_attached(self.ids().collect(), &descendants).await
    }

    /// Leaves out the sagas that a repair cannot change, so that a question does not count them. Those that would refuse it are
    /// [skipped](RepairReport::skipped) in its report. This reads the journal of each saga. Cancellation safe.
    ///
    /// # Errors
    ///
    /// See [`SagaClient`].
    #[doc(hidden)]
    pub async fn changeable(mut self, repair: &SagaRepair) -> Result<Self> {
        for members in mem::take(&mut self.members).chunks(CONCURRENCY) {
            let reads: Vec<_> =
                members.iter().map(|it| self.client.verdict(&self.query, &it.id, repair)).collect();
            let verdicts = try_join_all(reads).await?;
            for (member, verdict) in members.iter().cloned().zip(verdicts) {
                match verdict {
                    Verdict::Refused(reason) => {
                        self.refusing.push(Skipped { id: member.id, reason });
                    }
                    Verdict::Needless if !self.repairs_children => {}
                    Verdict::Needless | Verdict::Applies => self.members.push(member),
                }
            }
        }
        Ok(self)
    }

    /// The sagas that [`changeable`](Self::changeable) has left out, because they would refuse the repair.
    #[doc(hidden)]
    #[must_use]
    pub fn refusing(&self) -> &[Skipped] {
        &self.refusing
    }

    /// Keeps only the first `count` sagas.
    #[must_use]
    pub fn first(mut self, count: usize) -> Self {
        if let Some(next) = self.members.get(count) {
            self.refusing.retain(|it| it.id < next.id);
        }
        self.members.truncate(count);
        self
    }

    /// Repairs each saga that the query still selects. Sagas that have joined it since are not changed.
    ///
    /// Not cancellation safe. To end it early, use [`RepairOptions::stop`].
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if the rate is 0, or if the repair needs a step and the query names none. An error of the store is
    /// in the report.
    pub async fn repair(
        &self,
        repair: &SagaRepair,
        options: &RepairOptions,
    ) -> Result<RepairReport> {
        if matches!(repair, SagaRepair::Answer(_) | SagaRepair::Skip) && self.query.step.is_none() {
            return Err(Error::new(
                ErrorKind::Invalid,
                "repair",
                "to answer or skip a step, select the sagas by its name",
            ));
        }
        let ids: Vec<_> = self.ids().collect();
        let parents = Mutex::new(HashSet::new());
        let repair_one = |index: usize| {
            let (parents, id) = (&parents, ids[index]);
            async move {
                let step = self.repair_one(index, repair).await;
                // The detached children of a saga that has just ended must pause too. One that refuses a cancellation needs its children.
                if matches!(step, Ok(Step::Done(_))) || !matches!(repair, SagaRepair::Cancel(_)) {
                    lock(parents).insert(id);
                }
                step
            }
        };
        let mut report = selection::apply(self.client.store(), &ids, options, repair_one).await?;
        report.skipped.extend_from_slice(&self.refusing);
        let has_children =
            self.repairs_children || matches!(repair, SagaRepair::Pause | SagaRepair::Resume);
        if has_children && report.failure.is_none() {
            let parents = lock(&parents).clone();
            let roots = parents.iter().map(|id| &**id).collect();
            let options = options.without_progress();
            match self.client.repair_descendants(&roots, repair, &options).await {
                Ok(children) => {
                    report.children = children.done;
                    report.left += children.left;
                    report.failure = children.failure;
                }
                Err(error) => report.failure = Some(error),
            }
        }
        Ok(report)
    }

    async fn repair_one(&self, index: usize, repair: &SagaRepair) -> Result<Step> {
        let (client, Member { id, started_at, .. }) = (&self.client, &self.members[index]);
        let found = client.selected(&self.query, id).await?;
        let Some(info) = found.filter(|it| it.started_at == *started_at) else {
            return Ok(Step::Skipped(NO_LONGER_SELECTED.to_owned()));
        };
        match repair {
            SagaRepair::Retry => client.retry(id).await?,
            SagaRepair::Rerun => client.rerun(id).await?,
            SagaRepair::Answer(result) => {
                client.answer(id, client.named_step(&self.query, id, false).await?, result).await?;
            }
            SagaRepair::Skip => {
                client.skip(id, client.named_step(&self.query, id, true).await?).await?;
            }
            SagaRepair::Cancel(reason) => client.cancel(id, reason).await?,
            SagaRepair::Pause => client.pause_alone(id).await?,
            SagaRepair::Resume => client.resume_alone(id).await?,
            SagaRepair::Restart => return self.restart(&info).await,
            SagaRepair::Delete => client.delete(id).await?,
            SagaRepair::Dismiss => client.dismiss(id).await?,
        }
        Ok(Step::Done("stored".to_owned()))
    }

    async fn restart(&self, info: &SagaInfo) -> Result<Step> {
        if let Some(reason) = self.client.restart_refusal(&self.query, info).await? {
            return Ok(Step::Skipped(reason));
        }
        Ok(Step::Done(format!("restarted as {}", self.client.restart(&info.id).await?)))
    }
}
