//! Finds the starts and signals that do not reach their saga.

use chrono::DateTime;
use postrider_core::Result;

use super::{SagaClient, attendance::Attendance};
use crate::{
    saga::format::{InboxMessage, PAGE, SagaInfo, SagaStatus, SignalMessage, UNFINISHED, inbox},
    store::{ABSENT_AFTER, ItemQuery, Tenants, kinds::SAGA_MAIL},
};

const SAMPLED_MESSAGES: usize = 10;

/// A signal that finds no room changes twice in each attempt, and attempts are at least a second apart. Unlike the age of the
/// signal, this depends on no clock, and stays low in a backlog that moves.
const BLOCKED_VERSION: u64 = 40;

impl SagaClient {
    /// Describes a start or a signal that has waited for a minute because no instance runs. Otherwise an instance reports it.
    pub(crate) async fn unattended(&self) -> Result<Option<String>> {
        let (store, long_ago) = (&self.store, self.now() - ABSENT_AFTER);
        for item in store
            .items(&ItemQuery::new(SAGA_MAIL, SAMPLED_MESSAGES).with_prefix(inbox::SIGNALS))
            .await?
        {
            // A claim sets another time.
            if item.due == Some(DateTime::UNIX_EPOCH)
                && let Ok(InboxMessage::Signal(message)) = InboxMessage::from_item(&item)
                && message.sent_at < long_ago
            {
                let SignalMessage { name, saga, .. } = message;
                return Ok(Some(format!(
                    "the signal '{name}' waits for the saga '{saga}', but no running service delivers it"
                )));
            }
        }
        if !Attendance::read(&Tenants::new(store), &self.env()).await?.is_empty() {
            return Ok(None);
        }
        let mut pages = crate::store::Scan::new(ItemQuery::new(UNFINISHED, PAGE), PAGE);
        let first = pages.next(&**store).await?.unwrap_or_default();
        let sagas = first.iter().map(|item| SagaInfo::describe(item, false));
        let mut sagas = sagas.filter(|it| it.status == SagaStatus::Running);
        let unstarted = sagas.find(|it| it.start_input.is_some() && it.started_at < long_ago);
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
            (ItemQuery::new(SAGA_MAIL, 1).with_prefix(inbox::SIGNALS), Vec::new());
        for _ in 0..SAMPLED_MESSAGES {
            // Only the first signal of each saga is tried again and again.
            let Some(item) = self.store.items(&query).await?.pop() else { break };
            let Ok(InboxMessage::Signal(message)) = InboxMessage::from_item(&item) else {
                query.after = item.key;
                continue;
            };
            query.after = format!("{}~", inbox::signal_prefix(&message.saga));
            if item.version >= BLOCKED_VERSION
                && let Some(info) = self.status(&message.saga).await?
                && let Some((oldest, _)) = info.unread_signals().next()
            {
                let problem = format!(
                    "saga '{}' ({}) has no room for the committed signal '{}', because it does not read earlier ones. \
                     The oldest is '{oldest}'. Let its function receive that, or cancel the saga",
                    info.id, info.name, message.name
                );
                found.push((message.saga, problem));
            }
        }
        Ok(found)
    }
}
