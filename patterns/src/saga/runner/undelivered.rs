//! Finds the starts and signals that do not reach their saga.

use chrono::DateTime;
use postrider_core::Result;

use super::{
    attendance::Attendance,
    client::SagaClient,
    info::{SagaInfo, SagaStatus},
    mail::{self, Letter, SignalLetter},
    storage::{PAGE, UNFINISHED},
};
use crate::store::{ABSENT_AFTER, ItemQuery, Tenants, kinds::SAGA_MAIL};

const SAMPLED_LETTERS: usize = 10;

/// A letter that finds no room changes twice in each attempt, and attempts are at least a second apart. Unlike the age of the
/// letter, this depends on no clock, and stays low in a backlog that moves.
const BLOCKED_VERSION: u64 = 40;

impl SagaClient {
    /// Describes a start or a signal that has waited for a minute because no instance runs. Otherwise an instance reports it.
    pub(crate) async fn unattended(&self) -> Result<Option<String>> {
        let (store, long_ago) = (&self.store, self.now() - ABSENT_AFTER);
        for item in store
            .items(&ItemQuery::new(SAGA_MAIL, SAMPLED_LETTERS).with_prefix(mail::SIGNALS))
            .await?
        {
            // A claim sets another time.
            if item.due == Some(DateTime::UNIX_EPOCH)
                && let Ok(Letter::Signal(letter)) = Letter::from_item(&item)
                && letter.sent_at < long_ago
            {
                let SignalLetter { name, saga, .. } = letter;
                return Ok(Some(format!(
                    "the signal '{name}' waits for the saga '{saga}', but no running service delivers it"
                )));
            }
        }
        if !Attendance::read(&Tenants::new(store), &self.env()).await?.is_empty() {
            return Ok(None);
        }
        let first = store.items(&ItemQuery::new(UNFINISHED, PAGE)).await?;
        let sagas = first.iter().map(|item| SagaInfo::describe(item, false));
        let mut sagas = sagas.filter(|it| it.status == SagaStatus::Running);
        let unstarted = sagas.find(|it| it.input.is_some() && it.started_at < long_ago);
        Ok(unstarted.map(|it| {
            format!(
                "saga '{}' ({}) waits for its start, but no running service has sagas",
                it.id, it.name
            )
        }))
    }

    /// Returns the IDs of the first sagas whose committed signals have long found no room, each with a description.
    pub(crate) async fn full_inboxes(&self) -> Result<Vec<(String, String)>> {
        let (mut query, mut found) =
            (ItemQuery::new(SAGA_MAIL, 1).with_prefix(mail::SIGNALS), Vec::new());
        for _ in 0..SAMPLED_LETTERS {
            // Only the first letter of each saga is tried again and again.
            let Some(item) = self.store.items(&query).await?.pop() else { break };
            let Ok(Letter::Signal(letter)) = Letter::from_item(&item) else {
                query.after = item.key;
                continue;
            };
            query.after = format!("{}~", mail::signal_prefix(&letter.saga));
            if item.version >= BLOCKED_VERSION
                && let Some(info) = self.status(&letter.saga).await?
                && let Some((oldest, _)) = info.unread_signals().next()
            {
                let problem = format!(
                    "saga '{}' ({}) has no room for the committed signal '{}', because it does not read earlier ones. \
                     The oldest is '{oldest}'. Let its function receive that, or cancel the saga",
                    info.id, info.name, letter.name
                );
                found.push((letter.saga, problem));
            }
        }
        Ok(found)
    }
}
