//! A store that leaves work half done, as a killed instance does.

use std::sync::Arc;

use postrider::{
    Result, Store,
    store::{Item, OutboxQuery, QueuedMessage},
};
use postrider_testkit::hooks::{Claim, Hooks};

pub(super) const MAIL: &str = "postrider.saga_mail";

/// Hides the outbox, and the mail of sagas.
#[derive(Debug)]
pub(super) struct Stalled {
    /// Mail with this text is delivered. The other mail is then claimed, and stays leased.
    pub(super) exception: Option<&'static str>,
}

impl Hooks for Stalled {
    async fn outbox(&self, _: Arc<dyn Store>, _: &OutboxQuery) -> Result<Vec<QueuedMessage>> {
        Ok(Vec::new())
    }

    async fn claim(&self, store: Arc<dyn Store>, claim: Claim) -> Result<Vec<Item>> {
        if claim.kind != MAIL {
            return claim.on(&*store).await;
        }
        let Some(text) = self.exception else { return Ok(Vec::new()) };
        let mut mail = claim.on(&*store).await?;
        mail.retain(|item| String::from_utf8_lossy(&item.data).contains(text));
        Ok(mail)
    }
}
