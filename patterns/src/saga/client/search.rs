//! Finds sagas for operators.

use std::{collections::BTreeSet, fmt, str::FromStr};

use chrono::{DateTime, Utc};
use futures_util::{StreamExt, TryStreamExt, stream};
use postrider_core::{Error, ErrorKind, Result};

use super::{SagaClient, list_plan};
use crate::{
    message::{abbreviates, selects_tag},
    saga::format::{
        FINISHED, FailedAttempts, FailureRecord, JournalEntry, PAGE, SagaInfo, SagaStatus,
        read_attempts,
    },
    store::{ItemQuery, Scan, kinds::FAILING_SAGA},
};

/// The number of IDs in the error for an ambiguous prefix.
const MAX_CANDIDATES: usize = 10;

/// The number of sagas that are compared with their marks at the same time.
const CONCURRENT_READS: usize = 8;

/// Selects sagas by their state. As text, it is `unfinished`, `all`, `failing`, `held`, `paused` or the name of a status.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum SagaFilter {
    /// Sagas that are running, compensating or stuck.
    #[default]
    Unfinished,
    /// Unfinished and finished sagas.
    All,
    /// Sagas with a step that [keeps failing](SagaInfo::failing), or with unread signals that no operator has [dismissed](SagaClient::dismiss).
    Failing,
    /// Sagas with this status.
    Status(SagaStatus),
    /// Stuck sagas with a [held](crate::saga::Sagas::hold_failures) failure that are not paused.
    Held,
    /// Stuck sagas that an operator has [paused](SagaClient::pause).
    Paused,
}

impl SagaFilter {
    /// It cannot see whether a step is failing.
    fn admits(self, info: &SagaInfo) -> bool {
        match self {
            Self::All => true,
            Self::Unfinished => !info.status.is_final(),
            Self::Failing => !info.status.is_final() || info.missed_signals().is_some(),
            Self::Status(status) => info.status == status,
            Self::Held => {
                info.status == SagaStatus::Stuck && info.holds.is_holding() && !info.is_paused()
            }
            Self::Paused => info.is_paused(),
        }
    }
}

const FILTERS: [(&str, SagaFilter); 10] = [
    ("unfinished", SagaFilter::Unfinished),
    ("all", SagaFilter::All),
    ("failing", SagaFilter::Failing),
    ("held", SagaFilter::Held),
    ("paused", SagaFilter::Paused),
    ("running", SagaFilter::Status(SagaStatus::Running)),
    ("compensating", SagaFilter::Status(SagaStatus::Compensating)),
    ("stuck", SagaFilter::Status(SagaStatus::Stuck)),
    ("completed", SagaFilter::Status(SagaStatus::Completed)),
    ("compensated", SagaFilter::Status(SagaStatus::Compensated)),
];

impl fmt::Display for SagaFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(FILTERS.iter().find(|(_, filter)| filter == self).map_or("", |(name, _)| name))
    }
}

impl FromStr for SagaFilter {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        FILTERS.iter().find(|(name, _)| *name == text).map(|(_, filter)| *filter).ok_or_else(|| {
            let names = FILTERS.map(|(name, _)| name).join(", ");
            Error::new(ErrorKind::Invalid, "parse", format!("unknown status; use one of {names}"))
        })
    }
}

/// Selects sagas, for [`SagaClient::page`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SagaQuery {
    /// The state of the sagas.
    pub filter: SagaFilter,
    /// The IDs must begin with this text. Default: empty.
    pub prefix: String,
    /// Whether the prefix must end where a word of the ID does, so that `order-1` selects `order-1/7`, but not `order-17`. Default: false.
    pub has_whole_words: bool,
    /// The name of the function. Default: any.
    pub name: Option<String>,
    /// The whole [tag](SagaInfo::tag). Default: any or none.
    pub tag: Option<String>,
    /// A step at which the saga stands or has failed, or its undo: `service.method`, a method, or the name of a local step,
    /// task, child, signal or event. Default: any. This reads the journal of each saga.
    pub step: Option<String>,
    /// The code of the error with which the saga is held, is stuck, keeps failing or has failed. With a
    /// [`step`](Self::step), it must be the error of that one. Default: any. This reads the journal of each saga.
    pub error_code: Option<String>,
    /// The earliest time at which the saga has ended, or else has become stuck, or else has started. Default: any.
    pub since: Option<DateTime<Utc>>,
    /// That time must be before this one. Default: any.
    pub before: Option<DateTime<Utc>>,
    /// The IDs must sort after this one: the [`next`](SagaPage::next) of the previous page. Default: empty.
    pub after: String,
    /// Whether to begin with the latest [time](Self::since). Default: false.
    ///
    /// [`after`](Self::after) is then no ID, and can only be the `next` of a page. It has no effect on [`SagaFilter::Failing`].
    /// A saga that ends between two pages can be missed.
    /// With a [`prefix`](Self::prefix) of more than 5,000 sagas, a page can read all others too.
    pub newest_first: bool,
    /// The maximum number of sagas.
    pub max: usize,
}

impl SagaQuery {
    /// Selects the first `max` sagas.
    #[must_use]
    pub const fn new(filter: SagaFilter, max: usize) -> Self {
        Self {
            filter,
            prefix: String::new(),
            has_whole_words: false,
            name: None,
            tag: None,
            step: None,
            error_code: None,
            since: None,
            before: None,
            after: String::new(),
            newest_first: false,
            max,
        }
    }

    /// Sets [`prefix`](Self::prefix).
    #[must_use]
    pub fn with_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.prefix = prefix.into();
        self
    }

    /// Sets [`name`](Self::name).
    #[must_use]
    pub fn with_name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets [`tag`](Self::tag).
    #[must_use]
    pub fn with_tag(mut self, tag: impl Into<String>) -> Self {
        self.tag = Some(tag.into());
        self
    }

    /// Sets [`step`](Self::step).
    #[must_use]
    pub fn with_step(mut self, step: impl Into<String>) -> Self {
        self.step = Some(step.into());
        self
    }

    /// Sets [`error_code`](Self::error_code).
    #[must_use]
    pub fn with_error_code(mut self, code: impl Into<String>) -> Self {
        self.error_code = Some(code.into());
        self
    }

    /// Sets [`since`](Self::since).
    #[must_use]
    pub const fn with_since(mut self, time: DateTime<Utc>) -> Self {
        self.since = Some(time);
        self
    }

    /// Sets [`before`](Self::before).
    #[must_use]
    pub const fn with_before(mut self, time: DateTime<Utc>) -> Self {
        self.before = Some(time);
        self
    }

    /// Sets [`after`](Self::after).
    #[must_use]
    pub fn with_after(mut self, id: impl Into<String>) -> Self {
        self.after = id.into();
        self
    }

    /// Sets [`newest_first`](Self::newest_first).
    #[must_use]
    pub const fn with_newest_first(mut self) -> Self {
        self.newest_first = true;
        self
    }

    fn items(&self, kind: &str) -> ItemQuery {
        // One more shows whether there is a next page.
        let max = if self.name.is_some() { PAGE } else { self.max.saturating_add(1).min(PAGE) };
        ItemQuery::new(kind, max).with_prefix(&*self.prefix).with_after(&*self.after)
    }

    fn selects_name(&self, name: &str) -> bool {
        self.name.as_ref().is_none_or(|selected| selected == name)
    }

    /// Checks the conditions that need nothing but the state.
    pub(super) fn selects_state(&self, info: &SagaInfo) -> bool {
        let splits_word = |rest: &str| {
            self.prefix.ends_with(char::is_alphanumeric) && rest.starts_with(char::is_alphanumeric)
        };
        let rest = info.id.strip_prefix(&self.prefix);
        rest.is_some_and(|rest| !(self.has_whole_words && splits_word(rest)))
            && self.selects_name(&info.name)
            && selects_tag(self.tag.as_deref(), info.tag.as_deref())
            && self.filter.admits(info)
            && self.since.is_none_or(|since| info.listed_at() >= since)
            && self.before.is_none_or(|before| info.listed_at() < before)
    }
}

/// Sagas in the order of their IDs, or the newest first.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct SagaPage {
    /// The sagas.
    pub sagas: Vec<SagaInfo>,
    /// The [`after`](SagaQuery::after) of the next page. `None` on the last one.
    pub next: Option<String>,
}

/// Everything that is stored about a saga.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct SagaDetails {
    /// The state.
    pub info: SagaInfo,
    /// The journal.
    pub journal: Vec<JournalEntry>,
    /// The failed attempts in the order of their steps, also of steps that have succeeded since.
    pub attempts: Vec<FailedAttempts>,
    /// The ID of its [restart](SagaClient::restart), if it has one.
    pub restarted_as: Option<String>,
    /// Its unfinished children, and theirs, that [need attention](SagaInfo::trouble). Only the first 200 are examined.
    pub children: Vec<SagaInfo>,
}

impl SagaClient {
    /// Returns the selected sagas, with their [failing](SagaInfo::failing) steps. Cancellation safe.
    ///
    /// An undecodable state is reported as the saga's [problem](SagaInfo::problem).
    ///
    /// # Errors
    ///
    /// See [`SagaClient`].
    pub async fn page(&self, query: &SagaQuery) -> Result<SagaPage> {
        // No ID has a NUL character, and PostgreSQL refuses to look for one.
        if query.prefix.contains('\0') || query.after.contains('\0') {
            return Ok(SagaPage::default());
        }
        let SagaPage { sagas, next } = match query.filter {
            SagaFilter::Failing => self.failing_page(query).await?,
            _ => self.indexed_page(query).await?,
        };
        if self.store.items(&ItemQuery::new(FAILING_SAGA, 1)).await?.is_empty() {
            return Ok(SagaPage { sagas, next });
        }
        let sagas = stream::iter(sagas).map(|info| self.with_failing(info));
        Ok(SagaPage { sagas: sagas.buffered(CONCURRENT_READS).try_collect().await?, next })
    }

    async fn selects(&self, query: &SagaQuery, info: &SagaInfo) -> Result<bool> {
        let is_candidate = query.selects_state(info) && self.sees(info).await?;
        match (query.step.as_deref(), query.error_code.as_deref()) {
            (None, None) => Ok(is_candidate),
            (step, code) => {
                Ok(is_candidate && Box::pin(self.has_failed_step(info, step, code)).await?)
            }
        }
    }

    pub(crate) async fn sees(&self, info: &SagaInfo) -> Result<bool> {
        let kind = info.status.kind();
        Ok(!self.hides_others || self.store.lane(kind, &info.id).await?.tenant == self.tenant)
    }

    /// Returns a saga if a query still selects it.
    pub(crate) async fn selected(
        &self,
        query: &SagaQuery,
        saga_id: &str,
    ) -> Result<Option<SagaInfo>> {
        let Some(mut info) = self.status(saga_id).await? else { return Ok(None) };
        if query.filter == SagaFilter::Failing {
            info = self.with_failing(info).await?;
            if info.failing.is_none() {
                return Ok(None);
            }
        }
        Ok(self.selects(query, &info).await?.then_some(info))
    }

    async fn indexed_page(&self, query: &SagaQuery) -> Result<SagaPage> {
        let mut finder = list_plan::finder(&*self.store, query).await?;
        let mut page = SagaPage::default();
        let mut cursor = None;
        // A saga that ends meanwhile is found twice, first with its last state.
        let mut listed = BTreeSet::new();
        while let Some(entry) = finder.next(&*self.store).await? {
            let info = SagaInfo::describe(&entry.item, entry.kind == FINISHED);
            if self.selects(query, &info).await? && listed.insert(entry.item.key) {
                if page.sagas.len() == query.max {
                    return Ok(SagaPage { next: cursor, ..page });
                }
                page.sagas.push(info);
                cursor = Some(finder.cursor());
            }
        }
        Ok(page)
    }

    async fn failing_page(&self, query: &SagaQuery) -> Result<SagaPage> {
        let mut sagas = self.find_failing(query).await?;
        let has_more = sagas.len() > query.max;
        sagas.truncate(query.max);
        let next = sagas.last().filter(|_| has_more).map(|last| last.id.clone());
        Ok(SagaPage { sagas, next })
    }

    /// Returns the selected sagas with a mark: more than the maximum, unless there are no more.
    async fn find_failing(&self, query: &SagaQuery) -> Result<Vec<SagaInfo>> {
        let mut marks = Scan::new(query.items(FAILING_SAGA), PAGE);
        let mut sagas = Vec::new();
        while let Some(page) = marks.next(&*self.store).await? {
            let records: Vec<_> = page.iter().filter_map(FailureRecord::from_item).collect();
            for record in records.into_iter().filter(|record| query.selects_name(&record.name)) {
                if let Some(info) = record.failing_saga(&*self.store).await?
                    && self.selects(query, &info).await?
                {
                    sagas.push(info);
                }
                if sagas.len() > query.max {
                    return Ok(sagas);
                }
            }
        }
        Ok(sagas)
    }

    pub(super) async fn with_failing(&self, mut info: SagaInfo) -> Result<SagaInfo> {
        if info.failing.is_none()
            && (!info.has_outcome() || info.missed_signals().is_some())
            && let Some(mark) = self.store.item(FAILING_SAGA, &info.id).await?
            && let Some(record) = FailureRecord::from_item(&mark)
        {
            info.failing = record.confirm(&*self.store, &info).await?;
        }
        Ok(info)
    }

    /// Returns the saga ID that equals `prefix`, or else the only one that begins with `prefix`. Cancellation safe.
    ///
    /// Use it for reading. A mistyped ID can be the beginning of another one, so do not change a saga that was found this way.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::NotFound`] if there is no such saga
    /// - [`ErrorKind::Invalid`] with the first 10 IDs, if there are several
    /// - the errors of the store
    pub async fn resolve(&self, prefix: &str) -> Result<String> {
        let query = SagaQuery::new(SagaFilter::All, MAX_CANDIDATES).with_prefix(prefix);
        let SagaPage { sagas, next } = self.page(&query).await?;
        let (kind, reason) = match sagas.as_slice() {
            // An ID sorts before longer ones that begin with it.
            [first, ..] if first.id == prefix => return Ok(first.id.clone()),
            // An empty prefix is more likely an unset variable than a choice.
            _ if prefix.is_empty() => (ErrorKind::NotFound, "the ID is empty".to_owned()),
            [only] if abbreviates(prefix, &only.id) => return Ok(only.id.clone()),
            [] | [_] => (ErrorKind::NotFound, format!("there is no saga '{prefix}'")),
            _ => {
                let ids: Vec<_> = sagas.iter().map(|info| format!("'{}'", info.id)).collect();
                let (ids, more) = (ids.join(", "), if next.is_some() { " and more" } else { "" });
                (ErrorKind::Invalid, format!("several IDs begin with '{prefix}': {ids}{more}"))
            }
        };
        Err(Error::new(kind, "find", reason))
    }

    /// Returns the state, journal and failed attempts of a saga. `None` if there is no such saga. Cancellation safe.
    ///
    /// Failed attempts remain after their step has succeeded. They are deleted within a day after the saga.
    ///
    /// # Errors
    ///
    /// See [`SagaClient`].
    pub async fn details(&self, saga_id: &str) -> Result<Option<SagaDetails>> {
        let Some(info) = self.status(saga_id).await? else { return Ok(None) };
        let (journal, attempts) =
            tokio::try_join!(self.history(saga_id), read_attempts(&*self.store, &info))?;
        let restarted_as = self.restarted_as(&info).await?;
        let children = Box::pin(self.troubled_children(&info)).await?;
        Ok(Some(SagaDetails {
            info: self.with_failing(info).await?,
            journal,
            attempts,
            restarted_as,
            children,
        }))
    }
}
