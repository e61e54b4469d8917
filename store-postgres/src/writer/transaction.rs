//! Runs the transaction of a group.

use std::{
    collections::{BTreeSet, HashMap},
    sync::atomic::Ordering::Relaxed,
};

use postrider_core::Env;
use postrider_postgres::{Failure, Value};
use serde_json::json;
use tokio_postgres::error::SqlState;

use super::{
    columns::Columns,
    commit::{Commit, Group, LOCK_TIMEOUT, MAX_LOCKING, MAX_LOCKS, Outcome, Track},
};
use crate::{changes, database::Database};

const COMMIT_GROUP: &str =
    "select postrider.commit_group($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14,
    $15, $16, $17, $18, $19, $20, $21, $22, $23, $24, $25, $26, $27, $28, $29, $30, $31, $32, $33, $34, $35, $36, $37, $38, $39, $40)";

/// As [`COMMIT_GROUP`], without the events that no queue wants. Also returns whether those are all messages.
///
/// The others pass the outbox, because their consumers need a notification, which would let only one commit run at a time.
const COMMIT_WANTED: &str =
    "with unwanted as materialized (select unnest(postrider.unwanted_events($37, $41, $42)) as n)
    select postrider.commit_group($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14,
        $15, $16, $17, $18, $19, $20, $21, $22, $23, $24, $25, $26, $27, $28, $29, $30, $31, $32, $33, $34, $35, $36,
        array_agg(key order by n), array_agg(data order by n), array_agg(tenant order by n), $40), count(*) = 0
    from unnest($37, $38, $39) with ordinality as message (key, data, tenant, n) where n not in (table unwanted)";

/// `commit_all` adds the messages, because only it can lock so many keys. Its time for other changes grows with their square,
/// so `commit_group` applies those. If that does not succeed, the cast fails, which also takes back the messages.
const COMMIT_LARGE: &str =
    "select (case postrider.commit_group($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14,
        $15, $16, $17, $18, $19, $20, $21, $22, $23, $24, $25, $26, $27, $28, $29, $30, $31, $32, $33, $34, $35, $36, $37, $38, $39, $40)
        when '{}' then '0' else 'a conflict; the commit is repeated in another way' end)::int
    from postrider.commit_all(case when set_config('lock_timeout', $2::int::text, true) <> '' then $41::jsonb end)";

const COMMIT_EACH: &str =
    "select held, codes, messages from postrider.commit_each($1, $2, $3, $4, $5, $6::jsonb)";

/// Returns an outcome for each commit.
pub(super) async fn run(database: &Database, group: &Group) -> Vec<Outcome> {
    let started = Env::system().now();
    let outcomes = match together(database, group).await {
        Ok(Some(outcomes)) => Ok(outcomes),
        Ok(None) => first_one_by_one(database, group).await,
        Err(failure) if may_concern_one_commit(&failure) => first_one_by_one(database, group).await,
        Err(failure) => Err(failure),
    };
    outcomes.unwrap_or_else(|failure| {
        // If a lock is granted just as its timeout ends, the server reports that later: outside the block that catches it,
        // and perhaps as a cancellation. The timeout of a statement has the same code, but takes longer.
        let is_late_timeout = failure.is_rejection(&SqlState::LOCK_NOT_AVAILABLE)
            || (failure.is_rejection(&SqlState::QUERY_CANCELED)
                && Env::system().now() < started + LOCK_TIMEOUT);
        let outcome = if is_late_timeout {
            Outcome::Locked(Track::Retry)
        } else {
            Outcome::Ended(Err(failure))
        };
        vec![outcome; group.commits.len()]
    })
}

fn may_concern_one_commit(failure: &Failure) -> bool {
    matches!(failure, Failure::Rejected(..))
        && !failure.is_rejection(&SqlState::READ_ONLY_SQL_TRANSACTION)
        && !failure.is_rejection(&SqlState::QUERY_CANCELED)
}

/// Returns `None`, without any effect, unless all commits can be applied with few statements.
async fn together(database: &Database, group: &Group) -> Result<Option<Vec<Outcome>>, Failure> {
    let columns = Columns::of(group.commits.iter().map(|commit| &**commit));
    let Some(columns) = columns else { return Ok(None) };
    // Items need no advisory locks here. They prevent deadlocks, and this transaction gives up long before one is detected.
    let locks = lock_names(columns.message_keys.iter().map(|key| ("", *key)));
    match (locks.len() > MAX_LOCKS, group.track == Track::ManyKeys) {
        (true, true) => return with_many_messages(database, group, columns).await.map(Some),
        (false, false) => {}
        _ => return Ok(None),
    }

    let (awaited, wait) = (awaited(group), wait_ms(group));
    let mut values = [&[&awaited as &dyn Value, &wait, &locks][..], &columns.values()].concat();
    // A transaction that waits for a lock must not hold up the bindings of the broker.
    let addresses = columns.event_addresses().filter(|_| awaited.is_none());
    values.extend(addresses.into_iter().flatten());
    let sql = if addresses.is_some() { COMMIT_WANTED } else { COMMIT_GROUP };
    let rows = database.query(sql, &values).await?;
    let held = rows.first().and_then(|row| row.get::<_, Option<Vec<&str>>>(0));
    Ok(held.map(|held| match held[..] {
        [] => {
            if addresses.is_some() && rows[0].get(1) {
                group.commits.iter().for_each(|it| it.has_skipped_outbox.store(true, Relaxed));
            }
            vec![Outcome::Ended(Ok(())); group.commits.len()]
        }
        _ => locked_out(group, &held),
    }))
}

async fn with_many_messages(
    database: &Database,
    group: &Group,
    columns: Columns<'_>,
) -> Result<Vec<Outcome>, Failure> {
    let messages =
        group.commits.iter().flat_map(|it| changes::messages(&it.changes, &it.envelopes));
    let messages = json!([{ "messages": messages.collect::<Vec<_>>() }]).to_string();
    let (columns, wait, no_locks) =
        (columns.without_messages(), wait_ms(group), Vec::<String>::new());
    let values =
        [&[&None::<&str> as &dyn Value, &wait, &no_locks][..], &columns.values(), &[&messages]]
            .concat();
    let outcome = match database.query(COMMIT_LARGE, &values).await {
        Ok(_) => Outcome::Ended(Ok(())),
        Err(failure) if failure.is_rejection(&SqlState::LOCK_NOT_AVAILABLE) => {
            Outcome::Locked(Track::ManyKeys)
        }
        Err(failure) => return Err(failure),
    };
    Ok(vec![outcome; group.commits.len()])
}

/// Here items need locks too, so the rest of a large group is left for the next transaction.
async fn first_one_by_one(database: &Database, group: &Group) -> Result<Vec<Outcome>, Failure> {
    let commits = group.commits.iter().take(MAX_LOCKING).cloned().collect();
    let first = Group { track: group.track.clone(), wait: group.wait, commits };
    let mut outcomes = one_by_one(database, &first).await?;
    outcomes.resize(group.commits.len(), Outcome::Skipped);
    Ok(outcomes)
}

async fn one_by_one(database: &Database, group: &Group) -> Result<Vec<Outcome>, Failure> {
    let mut locks = lock_names(group.commits.iter().flat_map(|commit| commit.locks()));
    let mut locks_events = group.commits.iter().any(|commit| commit.locks_events());
    let mut row_wait = 1;
    if group.track == Track::ManyKeys {
        // `postrider.commit_all` takes the locks, and waits for them.
        (locks, locks_events, row_wait) = (Vec::new(), false, wait_ms(group));
    } else if locks.len() > MAX_LOCKS {
        return Ok(vec![Outcome::Locked(Track::ManyKeys); group.commits.len()]);
    }
    let values: [&dyn Value; 6] =
        [&awaited(group), &wait_ms(group), &locks, &locks_events, &row_wait, &sets(group)];
    let rows = database.query(COMMIT_EACH, &values).await?;
    let row = rows
        .first()
        .ok_or_else(|| Failure::Lost("the answer of PostgreSQL is empty".to_owned()))?;
    let held: Vec<&str> = row.get(0);
    if !held.is_empty() {
        return Ok(locked_out(group, &held));
    }
    let (codes, messages): (Vec<Option<&str>>, Vec<Option<String>>) = (row.get(1), row.get(2));
    let outcome = |(code, message): (_, Option<String>)| match code {
        None => Outcome::Ended(Ok(())),
        Some("55P03") if group.track == Track::ManyKeys => Outcome::Locked(Track::ManyKeys),
        Some("55P03") => Outcome::Locked(Track::Retry),
        Some("PR425") => Outcome::Skipped,
        Some(code) => {
            let (code, message) = (SqlState::from_code(code), message.unwrap_or_default());
            Outcome::Ended(Err(Failure::Rejected(code, message)))
        }
    };
    Ok(codes.into_iter().zip(messages).map(outcome).collect())
}

/// Returns the JSON of the commits, each with the earlier ones that it must not overtake.
fn sets(group: &Group) -> String {
    let mut last_with_key = HashMap::new();
    let sets = group.commits.iter().zip(1..).map(|(commit, number): (_, u32)| {
        let earlier = commit.keys().iter().filter_map(|key| last_with_key.insert(key, number));
        let mut set = changes::encode(&commit.changes, &commit.envelopes);
        set["after"] = json!(earlier.collect::<BTreeSet<_>>());
        set
    });
    sets.collect::<serde_json::Value>().to_string()
}

fn lock_names<'a>(locks: impl Iterator<Item = (&'a str, &'a str)>) -> Vec<String> {
    let distinct: BTreeSet<_> = locks.collect();
    distinct.into_iter().map(|(kind, key)| [kind, "/", key].concat()).collect()
}

/// Returns the outcomes if other transactions hold these locks.
fn locked_out(group: &Group, held: &[&str]) -> Vec<Outcome> {
    let outcome = |commit: &Commit| match held.iter().find(|lock| commit.needs(lock)) {
        Some(lock) => Outcome::Locked(Track::Lock((*lock).to_owned())),
        None => Outcome::Skipped,
    };
    group.commits.iter().map(|commit| outcome(commit)).collect()
}

fn awaited(group: &Group) -> Option<&str> {
    match &group.track {
        Track::Lock(name) => Some(name),
        _ => None,
    }
}

/// For the server, 0 would mean no limit.
fn wait_ms(group: &Group) -> i32 {
    i32::try_from(group.wait.as_millis() + 1).unwrap_or(i32::MAX)
}
