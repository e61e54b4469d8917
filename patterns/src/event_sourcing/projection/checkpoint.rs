use postrider_core::{Error, ErrorKind, Result};

use crate::store::{Changes, Expected, Item, ItemChange, Known, Store, kinds::PROJECTION};

/// Stands for the position while a rebuild deletes rows.
const REBUILDING: &str = "rebuilding";

/// The position up to which a projection has handled all events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    pub(crate) position: u64,
    pub(super) is_rebuilding: bool,
    expected: Expected,
}

impl Checkpoint {
    pub(crate) async fn read(store: &dyn Store, projection: &str) -> Result<Self> {
        let Some(item) = store.item(PROJECTION, projection).await? else {
            return Ok(Self { position: 0, is_rebuilding: false, expected: Expected::Absent });
        };
        Self::of(&item)
    }

    pub(super) fn of(item: &Item) -> Result<Self> {
        let expected = Expected::Version(item.version);
        if item.data == REBUILDING {
            return Ok(Self { position: 0, is_rebuilding: true, expected });
        }
        let position = serde_json::from_slice(&item.data).map_err(|error| {
            Error::new(ErrorKind::Invalid, "read", "the checkpoint is damaged")
                .with_context("projection", &*item.key)
                .with_source(error)
        })?;
        Ok(Self { position, is_rebuilding: false, expected })
    }

    /// Returns the mark of its item.
    pub(super) const fn mark(self) -> Known {
        let version = if let Expected::Version(version) = self.expected { version } else { 0 };
        version..=version
    }

    pub(super) fn is_stored(self) -> bool {
        self.expected != Expected::Absent
    }

    /// Returns changes after which no handler runs or commits, until the checkpoint is moved.
    pub(super) fn begin_rebuild(projection: &str) -> Changes {
        Changes::new().item(ItemChange::put(PROJECTION, projection, REBUILDING))
    }

    /// Returns the changes that move the checkpoint. They conflict if another process has moved it since it was read.
    pub(super) fn move_to(self, position: u64, projection: &str) -> Changes {
        let item = ItemChange::put(PROJECTION, projection, position.to_string());
        Changes::new().item(item.expect(self.expected))
    }

    /// Gives the changes of [`move_to`](Self::move_to) an earlier position.
    pub(super) fn shorten(changes: &mut Changes, position: u64) {
        let checkpoints = changes.items.iter_mut().filter(|item| item.kind == PROJECTION);
        checkpoints.for_each(|item| item.data = Some(position.to_string().into()));
    }

    /// Returns the changes that delete the checkpoint, unless it has changed since it was read.
    pub(super) fn removal(self, projection: &str) -> Changes {
        Changes::new().item(ItemChange::delete(PROJECTION, projection).expect(self.expected))
    }

    /// Returns what [`read`](Self::read) returns after the commit of [`move_to`](Self::move_to).
    pub(super) const fn moved_to(self, position: u64) -> Self {
        let version = if let Expected::Version(version) = self.expected { version + 1 } else { 1 };
        Self { position, is_rebuilding: false, expected: Expected::Version(version) }
    }

    /// Returns changes after which a running handler can no longer commit. The projection stores its checkpoint before it
    /// reads events, so none is running if there is no checkpoint.
    pub(crate) fn fence(self, projection: &str) -> Changes {
        match self.expected {
            Expected::Absent => self.removal(projection),
            _ if self.is_rebuilding => Changes::new()
                .item(ItemChange::put(PROJECTION, projection, REBUILDING).expect(self.expected)),
            _ => self.move_to(self.position, projection),
        }
    }
}
