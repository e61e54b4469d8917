//! What the readers of one type of rows share in a process.

use std::{
    any::TypeId,
    sync::{Arc, Mutex, Weak},
};

use postrider_core::{Error, ErrorKind, Result, sync::lock};

use super::{ViewRow, projection_name, watch::Follower};
use crate::{
    event_sourcing::Aggregate,
    store::{
        OutlookQuery, Store, category_of,
        kinds::{ERASURE, LAST_REBUILD, PROJECTION, PROJECTION_DEFINITION},
    },
};

type Entry = (Weak<dyn Store>, TypeId, Arc<Local>);

static ALL: Mutex<Vec<Entry>> = Mutex::new(Vec::new());

#[derive(Default)]
pub(super) struct Local {
    /// Marks at which the rows are known to be complete.
    pub(super) complete_at: Mutex<Option<Marks>>,
    pub(super) follower: Mutex<Weak<Follower>>,
}

impl Local {
    pub(super) fn of<R: ViewRow>(store: &Arc<dyn Store>) -> Arc<Self> {
        let (store, rows) = (Arc::downgrade(store), TypeId::of::<R>());
        let mut all = lock(&ALL);
        if let Some((.., local)) = all.iter().find(|it| it.1 == rows && it.0.ptr_eq(&store)) {
            return Arc::clone(local);
        }
        all.retain(|it| it.0.strong_count() > 0);
        let local = Arc::<Self>::default();
        all.push((store, rows, Arc::clone(&local)));
        local
    }
}

/// The numbers that change with all that can change the rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Marks {
    /// The position of the last event of their entities, and of the last erasure.
    pub(super) event: u64,
    pub(super) erasure: u64,
    pub(super) rebuild: u64,
    checkpoint: u64,
    definition: u64,
}

impl Marks {
    /// In the order of the fields.
    pub(super) fn queries<R: ViewRow>() -> [OutlookQuery; 5] {
        let name = projection_name::<R>();
        [
            OutlookQuery::newest_event(category_of(&R::Entity::stream(""))),
            OutlookQuery::newest_event(format!("{ERASURE}/")),
            OutlookQuery::item(LAST_REBUILD, ""),
            OutlookQuery::item(PROJECTION, &*name),
            OutlookQuery::item(PROJECTION_DEFINITION, name),
        ]
    }

    pub(super) async fn read<R: ViewRow>(store: &dyn Store) -> Result<Self> {
        let answers = store.outlook(&Self::queries::<R>()).await?;
        let marks: Vec<_> = answers.iter().filter_map(|answer| answer.mark).collect();
        let [event, erasure, rebuild, checkpoint, definition] = marks[..] else {
            return Err(Error::new(
                ErrorKind::Unavailable,
                "query",
                "the store has not returned its marks",
            ));
        };
        Ok(Self { event, erasure, rebuild, checkpoint, definition })
    }
}
