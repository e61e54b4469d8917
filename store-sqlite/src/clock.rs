//! Lets no lease outlive a clock that was set back. A lease is an item with an owner and a due time.
//!
//! Each write of a lease, and each poll, records the time in the file. If that time is in the future, the clock was set back
//! since, and the leases move back too. Otherwise the work of a process that has ended would wait until that time comes again.
//!
//! Processes with different clocks take turns, so a lease can also be from the right clock. The file therefore records the
//! longest lease of each kind, and no lease is shortened to less than that.
//!
//! A commit can write a wrong lease back as it has read it. So a regular check also shortens each lease that exceeds the longest one.

use postrider_core::Result;
use postrider_patterns::store::ItemChange;
use rusqlite::{
    Connection,
    types::ValueRef::{Blob, Integer},
};
use uuid::Uuid;

use crate::changes::{Statements, text};

/// All times and lengths are in microseconds.
const SECOND: i64 = 1_000_000;

/// The recorded time may be this old, so that few calls write it.
const PRECISION: i64 = 15 * SECOND;

/// The owners of shortened leases have at least this long to renew them.
const GRACE: i64 = 15 * SECOND;

// The records are items of the kind `postrider.clock`, with their value as the due time. No pattern claims them.
const LATEST: &str = "";
const AHEAD: &str = "ahead";

const RECORD: &str = "insert into postrider_store_items (kind, key, version, data, due)
    values ('postrider.clock', ?1, 1, x'', ?2) on conflict (kind, key) do update set due = excluded.due";

const TIMES: &str = "select
    ifnull((select due from postrider_store_items where kind = 'postrider.clock' and key = ''), 0),
    ifnull((select due from postrider_store_items where kind = 'postrider.clock' and key = 'ahead'), 0), 0, 0";

/// The latest end of a lease that is taken now (`?1`), given the grace (`?2`).
macro_rules! latest_end {
    () => {
        "(?1 + max(?2, ifnull((select due from postrider_store_items longest
            where longest.kind = 'postrider.clock' and longest.key = 'lease/' || lease.kind), 0)))"
    };
}

/// Moves leases back by the step of the clock (`?3`).
const MOVE_BACK: &str = concat!(
    "update postrider_store_items as lease indexed by postrider_items_owner set due = max(due - ?3, ",
    latest_end!(),
    ") where owner is not null and due > ",
    latest_end!()
);

/// Shortens leases that are too long by more than `?3`.
pub(crate) const SHORTEN: &str = concat!(
    "update postrider_store_items as lease indexed by postrider_items_owner set due = ",
    latest_end!(),
    " where kind in (select substr(key, 7) from postrider_store_items where kind = 'postrider.clock' and key glob 'lease/*')
    and owner is not null and due - ?3 > ",
    latest_end!()
);

/// The recorded times. Each is 0 before its first record.
#[derive(Clone, Copy)]
struct Times {
    /// Of the last call.
    latest: i64,
    /// Of the last clock that was found to be ahead.
    ahead: i64,
}

impl Times {
    const fn of([latest, ahead, ..]: [i64; 4]) -> Self {
        Self { latest, ahead }
    }

    const fn are_recent(self, now: i64) -> bool {
        (now - self.latest).abs() <= PRECISION
    }

    /// The clock that was ahead can have written the leases that end from then on.
    const fn suspect_from(self, now: i64) -> i64 {
        if self.ahead > now { self.ahead - PRECISION } else { i64::MAX }
    }
}

/// Whether [`observe`] has nothing to do.
pub(crate) fn is_recorded(connection: &Connection, now: i64) -> rusqlite::Result<bool> {
    let times: (i64, i64, i64, i64) =
        connection.prepare_cached(TIMES)?.query_row([], |row| row.try_into())?;
    Ok(Times::of(times.into()).are_recent(now))
}

/// Records the time, and shortens the leases of a clock that was ahead.
pub(crate) async fn observe(db: &mut impl Statements, now: i64) -> Result<()> {
    let times = read_times(db).await?;
    if times.are_recent(now) {
        return Ok(());
    }
    let step = times.latest - now;
    if step > PRECISION {
        db.write(MOVE_BACK, &[Integer(now), Integer(GRACE), Integer(step)]).await?;
        record(db, AHEAD, times.latest).await?;
    }
    db.write(SHORTEN, &[now, GRACE, PRECISION].map(Integer)).await?;
    record(db, LATEST, now).await
}

/// Call it before a claim of leases that last until `end`.
pub(crate) async fn before_claim(
    db: &mut impl Statements,
    kind: &str,
    now: i64,
    end: i64,
) -> Result<()> {
    if longest(db, kind).await? < Some(end - now) {
        record(db, &key_of(kind), end - now).await?;
    }
    observe(db, now).await
}

/// Call it before all leases of an owner are renewed until `end`.
pub(crate) async fn before_renewal(
    db: &mut impl Statements,
    kind: &str,
    owner: Uuid,
    now: i64,
    end: i64,
) -> Result<()> {
    let sql = "select exists (select 1 from postrider_store_items where kind = ?1 and owner < ?2)
        or exists (select 1 from postrider_store_items where kind = ?1 and owner > ?2), 0, 0, 0";
    // Without other owners, no longer lease remains. Its record would only delay a recovery.
    if longest(db, kind).await? > Some(end - now)
        && !is_true(db.find(sql, &[text(kind), Blob(owner.as_bytes())]).await?)
    {
        record(db, &key_of(kind), end - now).await?;
    }
    before_claim(db, kind, now, end).await
}

/// Call it before a commit changes an item.
pub(crate) async fn before_change(
    db: &mut impl Statements,
    change: &ItemChange,
    now: i64,
) -> Result<()> {
    let ItemChange { kind, key, .. } = change;
    let Some((owner, end)) = change.owner.zip(change.due) else {
        return Ok(());
    };
    let end = end.timestamp_micros();
    if end - now > GRACE && longest(db, kind).await? < Some(end - now) {
        let sql =
            "select owner is ?3, 0, 0, 0 from postrider_store_items where kind = ?1 and key = ?2";
        // A signal to a saga, for example, writes the lease as it has read it.
        let may_be_copied = end >= read_times(db).await?.suspect_from(now)
            && is_true(db.find(sql, &[text(kind), text(key), Blob(owner.as_bytes())]).await?);
        if !may_be_copied {
            record(db, &key_of(kind), end - now).await?;
        }
    }
    observe(db, now).await
}

async fn read_times(db: &mut impl Statements) -> Result<Times> {
    Ok(Times::of(db.find(TIMES, &[]).await?.unwrap_or_default()))
}

/// Returns the length of the longest lease of a kind.
async fn longest(db: &mut impl Statements, kind: &str) -> Result<Option<i64>> {
    let sql = "select due, 0, 0, 0 from postrider_store_items where kind = 'postrider.clock' and key = ?1";
    Ok(db.find(sql, &[text(&key_of(kind))]).await?.map(|[length, ..]| length))
}

fn key_of(kind: &str) -> String {
    format!("lease/{kind}")
}

async fn record(db: &mut impl Statements, key: &str, value: i64) -> Result<()> {
    db.write(RECORD, &[text(key), Integer(value)]).await
}

const fn is_true(row: Option<[i64; 4]>) -> bool {
    matches!(row, Some([1, ..]))
}
