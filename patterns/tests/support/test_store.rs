use std::{fmt, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use postrider_core::Result;
use postrider_patterns::{
    Store,
    store::{InMemoryStore, Item},
};
use postrider_testkit::hooks::{Call, Claim, HookedStore, Hooks};
use uuid::Uuid;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Point {
    BeforeCommit,
    AfterCommit,
    Read,
}

/// Returns a store that calls `hook` before and after each commit, and before each operation on items and journals.
///
/// As in a database, claims and renewals go on when their futures are dropped.
pub(crate) fn test_store(
    inner: Arc<InMemoryStore>,
    hook: impl Fn(Point) -> BoxFuture<'static, Result<()>> + Send + Sync + 'static,
) -> Arc<dyn Store> {
    HookedStore::new(&(inner as Arc<dyn Store>), Points(Box::new(hook)))
}

struct Points(Box<dyn Fn(Point) -> BoxFuture<'static, Result<()>> + Send + Sync>);

impl fmt::Debug for Points {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Points")
    }
}

/// An instance announces itself and its queues in the background. That would shift the points that tests count.
fn is_announcement(call: Call<'_>) -> bool {
    let kind = call.changes.and_then(|it| it.items.first()).map_or(call.kind, |item| &item.kind);
    matches!(kind, "postrider.task_queue" | "postrider.presence")
}

impl Hooks for Points {
    async fn before(&self, call: Call<'_>) -> Result<()> {
        match call.method {
            _ if is_announcement(call) => Ok(()),
            "commit" => self.0(Point::BeforeCommit).await,
            "journal" | "items" | "item" | "search" | "count_range" => self.0(Point::Read).await,
            _ => Ok(()),
        }
    }

    async fn after(&self, call: Call<'_>, _rows: usize) -> Result<()> {
        if call.method == "commit" && !is_announcement(call) {
            self.0(Point::AfterCommit).await
        } else {
            Ok(())
        }
    }

    async fn claim(&self, store: Arc<dyn Store>, claim: Claim) -> Result<Vec<Item>> {
        let hook = self.0(Point::Read);
        let claim = async move {
            hook.await?;
            claim.on(&*store).await
        };
        tokio::spawn(claim).await.unwrap()
    }

    async fn renew(
        &self,
        store: Arc<dyn Store>,
        kind: &str,
        owner: Uuid,
        lease: Duration,
    ) -> Result<()> {
        let (hook, kind) = (self.0(Point::Read), kind.to_owned());
        let renewal = async move {
            hook.await?;
            store.renew(&kind, owner, lease).await
        };
        tokio::spawn(renewal).await.unwrap()
    }
}
