//! Remembers what the workers of a long queue have handled, so that only a release which drops a handler reads all its tasks.

use std::collections::BTreeSet;

use postrider_core::{ErrorKind, Result};

use crate::{
    store::{Changes, Expected, ItemChange, Store, decode, encode, kinds::TASK_HANDLERS},
    version::Known,
};

/// Types with a version, or with `None` for any.
type Forms = BTreeSet<(String, Option<u32>)>;

pub(super) struct EarlierHandlers {
    key: String,
    version: Option<u64>,
    forms: Forms,
}

impl EarlierHandlers {
    pub(super) async fn read(store: &dyn Store, key: String) -> Result<Self> {
        let item = store.item(TASK_HANDLERS, &key).await?;
        let forms = item.as_ref().and_then(|it| decode(&it.data).ok()).unwrap_or_default();
        Ok(Self { key, version: item.map(|it| it.version), forms })
    }

    pub(super) fn any(&self, is_lacking: impl Fn(&str, Option<u32>) -> bool) -> bool {
        self.forms.iter().any(|(name, version)| is_lacking(name, *version))
    }

    /// Adds the handlers of this release, and forgets those for which no task waits.
    pub(super) async fn update(
        self,
        store: &dyn Store,
        own: &Known,
        is_unused: impl Fn(&str, Option<u32>) -> bool,
    ) -> Result<()> {
        let mut forms = self.forms.clone();
        forms.retain(|(name, version)| !is_unused(name, *version));
        forms.extend(own.forms().map(|(name, version)| (name.to_owned(), version)));
        if forms == self.forms {
            return Ok(());
        }
        let expected = self.version.map_or(Expected::Absent, Expected::Version);
        let put = ItemChange::put(TASK_HANDLERS, self.key, encode(&forms)?).expect(expected);
        match store.commit(Changes::new().item(put)).await {
            Err(error) if error.kind() == ErrorKind::Conflict => Ok(()),
            committed => committed,
        }
    }
}
