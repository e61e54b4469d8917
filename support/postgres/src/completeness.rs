//! Finds what a partial restore has left out of a schema. The scripts define the required objects.

use postrider_core::ErrorKind;
use tokio_postgres::{Client, SimpleQueryMessage, error::SqlState, types::Type};

use crate::{error::Failure, schema::Schema};

/// `$1`, `$2` and `$3` are the names of the tables, functions and triggers.
const MISSING_OBJECT: &str = "with own as (select oid from pg_namespace where nspname = 'postrider'), tables as (
        select name, (select oid from pg_class where relname = name::name and relnamespace = (table own)) from unnest($1) name
    )
    select format('the table %L', name) from tables where oid is null
    union all
    select format('the function %L', name) from unnest($2) name
    where not exists (select from pg_proc where proname = name::name and pronamespace = (table own))
    union all
    select format('the primary key of the table %L', name) from tables
    where not exists (select from pg_index where indrelid = tables.oid and indisunique)
    union all
    select format('the trigger %L', wanted) from unnest($3) wanted group by wanted
    having count(*) > (select count(*) from tables join pg_trigger on tgrelid = tables.oid where tgname = wanted::name)
    union all
    select 'a foreign key, and probably the rows to which it refers'
    where $4 > (select count(*) from tables join pg_constraint on conrelid = tables.oid where contype = 'f')
    limit 1";

/// The tables of `$1` with their sequences, if the user may read both.
const SEQUENCES: &str = "select t.oid::regclass::text, s.oid::regclass::text
    from pg_namespace n join pg_class t on t.relnamespace = n.oid and t.relname = any($1::name[])
    join pg_depend on refclassid = 'pg_class'::regclass and refobjid = t.oid and classid = 'pg_class'::regclass
    join pg_class s on s.oid = objid and s.relkind = 'S'
    where nspname = 'postrider' and has_table_privilege(s.oid, 'select') and has_table_privilege(t.oid, 'select')";

/// The refusal of a schema that lacks something.
pub(crate) fn lacks(schema: &Schema, missing: &str) -> Failure {
    let reason = format!(
        "the schema '{}' lacks {missing}, as after a partial restore; restore a complete dump into an empty database. \
         To begin without its data, drop the schema and run `postrider migrate`",
        schema.name()
    );
    Failure::NotSent(ErrorKind::Unsupported, reason)
}

/// Fails unless the schema has what these scripts have created. `filled` are tables that are never empty.
pub(crate) async fn check(
    client: &Client,
    schema: &Schema,
    scripts: &[&str],
    filled: &[&str],
) -> Result<(), Failure> {
    let sql = |sql: &str| schema.rewrite(&schema.adopt(sql));
    let names = |words: &str| names_after(scripts, &schema.adopt(words));
    let tables =
        [names("create table postrider."), names("create unlogged table postrider.")].concat();
    let (functions, triggers) = (names("create function postrider."), names("create trigger "));
    let foreign_keys = names(" references postrider.").len() as i32;
    let missing = client
        .query_typed(
            &sql(MISSING_OBJECT),
            &[
                (&tables, Type::TEXT_ARRAY),
                (&functions, Type::TEXT_ARRAY),
                (&triggers, Type::TEXT_ARRAY),
                (&foreign_keys, Type::INT4),
            ],
        )
        .await?;
    if let Some(row) = missing.first() {
        return Err(lacks(schema, row.get(0)));
    }

    let empty = |table| {
        let test = sql(&format!("not exists (select from postrider.{table})"));
        (format!("the rows of the table '{table}'"), test)
    };
    let mut tests: Vec<_> = filled.iter().map(empty).collect();
    for row in client.query_typed(&sql(SEQUENCES), &[(&tables, Type::TEXT_ARRAY)]).await? {
        let (table, sequence): (&str, &str) = (row.get(0), row.get(1));
        let test = format!(
            "(select last_value = 1 and not is_called from {sequence}) and exists (select from {table})"
        );
        tests.push((format!("the value of the sequence {sequence}"), test));
    }
    match first_true(client, &tests).await {
        Ok(Some(missing)) => Err(lacks(schema, missing)),
        // A lock or a missing grant is reported by the statements that need the table.
        Err(Failure::Rejected(
            SqlState::LOCK_NOT_AVAILABLE
            | SqlState::QUERY_CANCELED
            | SqlState::INSUFFICIENT_PRIVILEGE,
            _,
        )) => Ok(()),
        other => other.map(drop),
    }
}

/// Each test is a name and a condition in SQL.
async fn first_true<'a>(
    client: &Client,
    tests: &'a [(String, String)],
) -> Result<Option<&'a str>, Failure> {
    let conditions: Vec<_> = tests.iter().map(|(_, condition)| condition.as_str()).collect();
    // The statements of one message are a transaction, also behind a pooler.
    let sql = format!("set local lock_timeout = '100ms'; select {}", conditions.join(", "));
    let answer = client.simple_query(&sql).await?;
    let results = answer.iter().rev().find_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    });
    let is_true = |index: &usize| results.is_some_and(|row| row.get(*index) == Some("t"));
    Ok((0..tests.len()).find(is_true).map(|index| tests[index].0.as_str()))
}

fn names_after<'a>(scripts: &[&'a str], words: &str) -> Vec<&'a str> {
    let rests = scripts.iter().flat_map(|script| script.split(words).skip(1));
    rests.filter_map(|rest| rest.split([' ', '(', ',']).next()).collect()
}
