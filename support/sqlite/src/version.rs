//! Warns of versions of SQLite with known faults.

/// Logs a warning if the linked SQLite can damage the file.
pub fn check_version() {
    if has_wal_reset_bug(rusqlite::version_number()) {
        tracing::warn!(
            version = rusqlite::version(),
            "this SQLite can, rarely, damage a file that several connections write at the same time; \
            update rusqlite to a version with SQLite 3.51.3 or later"
        );
    }
}

/// See <https://sqlite.org/wal.html#walresetbug>. The fix is in 3.51.3, and was backported to 3.50.7 and 3.44.6.
const fn has_wal_reset_bug(version: i32) -> bool {
    !matches!(version, 3_044_006..3_045_000 | 3_050_007..3_051_000 | 3_051_003..)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn knows_the_fix_and_its_backports() {
        for version in [3_044_005, 3_045_000, 3_046_000, 3_050_006, 3_051_000, 3_051_002] {
            assert!(has_wal_reset_bug(version), "{version}");
        }
        for version in [3_044_006, 3_050_007, 3_051_003, 3_053_000] {
            assert!(!has_wal_reset_bug(version), "{version}");
        }
    }
}
