//! Adapts statements to a file whose text is UTF-16.
//!
//! SQLite sorts text by its bytes in the file, whereas patterns expect the order of UTF-8.

use rusqlite::{Connection, Result};

/// The encoding of the text in a file. It never changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    Utf8,
    Utf16,
}

impl Encoding {
    pub(crate) fn of(connection: &Connection) -> Result<Self> {
        let name: String = connection.query_row("pragma encoding", [], |row| row.get(0))?;
        Ok(if name == "UTF-8" { Self::Utf8 } else { Self::Utf16 })
    }

    /// Whether the keys of a kind are sorted without an index. That reads all of them for each page, so it is limited to the
    /// keys that users choose and list.
    pub(crate) fn must_sort(self, kind: &str) -> bool {
        self == Self::Utf16
            && (matches!(kind, "saga" | "finished_saga") || kind.starts_with("view/"))
    }

    /// Returns an expression by which `key` sorts among the keys of a kind.
    pub(crate) fn sortable(self, kind: &str, key: &str) -> String {
        // SQLite has this collation only for UTF-8, so it converts the text. The added character protects trailing spaces.
        if self.must_sort(kind) { format!("({key} || char(1)) collate rtrim") } else { key.into() }
    }
}
