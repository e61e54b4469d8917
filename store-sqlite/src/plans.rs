//! Tests that frequent queries do not become slower with the size of the tables.

use postrider_patterns::store::{ItemSearch, Position, SagaGroup, Selection};
use rusqlite::Connection;
use uuid::Uuid;

use crate::{
    clock, encoding::Encoding::Utf8, lanes, migrations::TABLES, outbox, outlook, saga_groups,
    search,
};

/// Returns the steps of a query that read the store's tables or sort.
fn plan(sql: &str) -> Vec<String> {
    let connection = Connection::open_in_memory().unwrap();
    TABLES.apply(&connection).unwrap();
    let mut statement = connection.prepare(&format!("explain query plan {sql}")).unwrap();
    let steps = statement.raw_query().mapped(|row| row.get::<_, String>(3)).map(Result::unwrap);
    let reads = |step: &String| ["SEARCH", "SCAN", "USE"].iter().any(|it| step.starts_with(it));
    steps.filter(|step| reads(step) && !step.contains("json_each")).collect()
}

#[track_caller]
fn assert_searches(sql: &str, ranges: &[&str]) {
    let plan = plan(sql);
    assert_eq!(plan.len(), ranges.len(), "{plan:#?}");
    for (step, range) in plan.iter().zip(ranges) {
        assert!(step.starts_with("SEARCH") && step.contains(range), "{plan:#?}");
    }
}

#[test]
fn claims_read_only_due_items() {
    assert_searches(lanes::DUE, &["(kind=? AND due"]);
    assert_searches(lanes::DUE_SAGAS_IN_LANE, &["(tenant=? AND lane=? AND due"]);
}

#[test]
fn a_poll_reads_one_item_of_each_kind() {
    let mut plan = plan(outlook::ITEMS);
    plan.retain(|step| step != "SCAN CONSTANT ROW");
    assert!(plan.iter().all(|step| step.starts_with("SEARCH")), "{plan:#?}");
    assert!(plan[1].contains("(kind=? AND due"), "{plan:#?}");
}

#[test]
fn the_check_of_leases_reads_only_the_kinds_that_have_them() {
    let plan = plan(clock::SHORTEN);
    assert!(plan.iter().all(|step| step.starts_with("SEARCH")), "{plan:#?}");
    assert!(plan[0].contains("(kind=? AND owner>?)"), "{plan:#?}");
}

#[test]
fn the_outbox_is_read_without_the_messages_of_other_tenants() {
    assert_searches(outbox::OF_ALL_KEYS, &["(tenant=? AND id>?)"]);
    assert_searches(outbox::OF_ONE_KEY, &["(tenant=? AND key=? AND id>?)"]);
    assert_searches(outbox::PREVIOUS, &["(tenant=? AND key=? AND id<?)"]);
    assert_searches(outbox::NEXT_TENANT, &["(tenant>?)"]);
}

#[test]
fn stuck_and_undone_sagas_are_found_without_reading_the_others() {
    for group in [SagaGroup::Stuck, SagaGroup::Undone] {
        let source = saga_groups::source(Some(group), Utf8);
        let page = format!("select * from {source} kind = ?1 and key >= ?2 order by key");
        assert_searches(&page, &["(kind=? AND <expr>=? AND key>?)"]);
        assert!(plan(&saga_groups::count_sql(group, Utf8))[0].contains("(kind=? AND <expr>=?)"));
    }
}

#[test]
fn searches_begin_at_their_position_and_sort_only_running_work() {
    let connection = Connection::open_in_memory().unwrap();
    TABLES.apply(&connection).unwrap();
    let owned = "insert into postrider_store_items (kind, key, version, data, owner) values ('postrider.task', '', 1, x'', x'01')";
    connection.execute(owned, []).unwrap();
    let due = |owner| Selection::Due { owner, is_descending: false };
    let task = "postrider.task";
    for (kind, selection, range) in [
        (task, Selection::Status(b"fail"), "(<expr>=? AND key>?)"),
        (task, Selection::Newest(b"fail"), "(<expr>=? AND <expr><?)"),
        (task, Selection::Open { is_descending: true }, "(kind=? AND owner=? AND key<?)"),
        (task, Selection::Undated(Uuid::nil()), "(owner=? AND due=? AND key>?)"),
        (task, due(Some(Uuid::nil())), "(owner=? AND (due,key)>(?,?))"),
        (task, due(None), "(kind=? AND (due,key)>(?,?))"),
        ("saga", Selection::Newest(b"f"), "(kind=? AND <expr>=? AND <expr><?)"),
    ] {
        let mut search = ItemSearch::new(kind, selection, 1);
        search.after = Some(Position::default());
        assert_searches(&search::parts(&connection, Utf8, &search).unwrap()[0].sql, &[range]);
    }
    let [next_lane, first_lane, ..] = search::counting_statements();
    assert_searches(&next_lane, &["(kind=? AND tenant=? AND lane>?)"]);
    assert_searches(&first_lane, &["(kind=? AND tenant>?)"]);
}
