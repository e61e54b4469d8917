//! Tests that frequent queries do not become slower with the size of the tables.

use postrider_patterns::store::{EventQuery, INDEXES, ItemQuery, ItemSearch, Mark, Position};
use rusqlite::Connection;

use crate::{
    clock, encoding::Encoding::Utf8, events, items, lanes, migrations::TABLES, outbox, outlook,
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
fn a_category_is_read_without_the_other_events() {
    let query = EventQuery::all(1).in_categories(["user/".to_owned()]);
    for query in [query.clone(), query.newest_first()] {
        assert_searches(&events::statement(&query), &["(<expr>=? AND position>?)"]);
    }
    let mark = plan(&outlook::mark_statement("user/", &Mark::NewestEvent));
    assert!(mark.last().unwrap().contains("(<expr>=?)"), "{mark:#?}");
}

#[test]
fn searches_begin_at_their_position() {
    for index in 0..INDEXES {
        let column = format!("key{}", index + 1);
        for (is_descending, after, range) in [
            (false, None, format!("{column}>? AND {column}<?")),
            (false, Some(Position::default()), format!("({column},key)>(?,?) AND {column}<?")),
            (true, Some(Position::default()), format!("{column}>? AND ({column},key)<(?,?)")),
        ] {
            let mut search = ItemSearch::new("kind", index, b"", 1);
            (search.is_descending, search.after) = (is_descending, after);
            assert_searches(&search::statement(&search, Utf8, "data"), &[&range]);
        }
    }
    let due = ItemQuery::new("kind", 1).by_due_time();
    assert_searches(&items::statement(Utf8, &due), &["(kind=? AND (due,key)>(?,?))"]);
    let [next_lane, first_lane, ..] = search::counting_statements();
    assert_searches(&next_lane, &["(kind=? AND tenant=? AND lane>?)"]);
    assert_searches(&first_lane, &["(kind=? AND tenant>?)"]);
}
