use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Own;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Record<'a> {
    name: &'a str,
    id: Uuid,
    data: Bytes,
    list: Vec<u8>,
    wait: Option<Duration>,
    states: Vec<State>,
    counts: BTreeMap<u32, (i8, f32, bool)>,
    marker: Marker,
    #[serde(default)]
    json: serde_json::Value,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Marker;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Count(u64);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum State {
    Queued,
    Running(Count),
    Failed(u16, String),
    Done { at: i64 },
}

fn record() -> Record<'static> {
    Record {
        name: "ada",
        id: Uuid::from_u128(7),
        data: Bytes::from_static(&[0, 255]),
        list: vec![1, 200],
        wait: Some(Duration::from_millis(1_500)),
        states: vec![
            State::Queued,
            State::Running(Count(u64::MAX)),
            State::Failed(300, "no".to_owned()),
            State::Done { at: -1 },
        ],
        counts: BTreeMap::from([(70_000, (-3, 0.1, true))]),
        marker: Marker,
        json: serde_json::json!({ "a": [null, 1.5] }),
    }
}

/// With the names of the fields, and without.
fn encodings() -> [Vec<u8>; 2] {
    [rmp_serde::to_vec_named(&record()).unwrap(), rmp_serde::to_vec(&record()).unwrap()]
}

#[test]
fn reads_each_kind_of_value() {
    for bytes in encodings() {
        assert_eq!(rmp_serde::from_slice::<Own<Record<'_>>>(&bytes).unwrap().0, record());
    }
}

#[test]
fn an_error_keeps_its_text() {
    let bytes =
        rmp_serde::to_vec_named(&serde_json::json!({ "states": [{ "Done": true }] })).unwrap();
    let direct = rmp_serde::from_slice::<Record<'_>>(&bytes).unwrap_err();
    let own = rmp_serde::from_slice::<Own<Record<'_>>>(&bytes).err().unwrap();
    assert_eq!(own.to_string(), direct.to_string());
}

#[test]
fn agrees_with_the_reader_on_each_damaged_byte() {
    for bytes in encodings() {
        for (place, byte) in
            (0..bytes.len()).flat_map(|place| (0..=255).map(move |byte| (place, byte)))
        {
            let mut damaged = bytes.clone();
            damaged[place] = byte;
            let direct = rmp_serde::from_slice::<Record<'_>>(&damaged).ok();
            let own = rmp_serde::from_slice::<Own<Record<'_>>>(&damaged).ok().map(|own| own.0);
            // As text, because a damaged float can be NaN.
            assert_eq!(format!("{own:?}"), format!("{direct:?}"), "{byte} at {place}");
        }
    }
}
