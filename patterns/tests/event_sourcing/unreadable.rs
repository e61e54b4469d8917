//! Nothing is stored that cannot be read back.

use std::collections::{BTreeMap, HashSet};

use postrider_core::{Error, ErrorKind};
use postrider_patterns::{
    Aggregate, Changes, CodecError, Entity, Event, EventSet, EventVariant, RawEvent, Repository,
    View,
    store::{EventQuery, ItemChange},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Account, deposit, in_memory};

#[derive(Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged {
    Prices { by_size: BTreeMap<u8, u8> },
}

#[derive(Serialize, Deserialize)]
enum Data {
    Number(f64),
    Optional(Option<f32>),
    Tree(Value),
    Grid(BTreeMap<(u8, u8), u8>),
    Tagged(Tagged),
    Secret {
        #[serde(skip_serializing)]
        #[allow(dead_code, reason = "only its absence matters")]
        code: u8,
    },
    #[serde(skip_deserializing)]
    WriteOnly,
}

impl Event for Data {
    const TYPE: &'static str = "data";
}

fn unreadable() -> [Data; 7] {
    [
        Data::Number(f64::NAN),
        Data::Optional(Some(f32::INFINITY)),
        Data::Tree((0..127).fold(json!(1), |tree, _| json!([tree]))),
        Data::Grid(BTreeMap::from([((1, 2), 3)])),
        Data::Tagged(Tagged::Prices { by_size: BTreeMap::from([(1, 2)]) }),
        Data::Secret { code: 7 },
        Data::WriteOnly,
    ]
}

/// Decodes only a version that is no longer written.
struct Outdated(Data);

impl EventSet for Outdated {
    const TYPES: &'static [&'static str] = &[Data::TYPE];

    fn decode(event: &RawEvent) -> Result<Option<Self>, CodecError> {
        (event.version() == 0).then(|| event.data().map(Self)).transpose()
    }

    fn variant(&self) -> EventVariant<'_> {
        EventVariant::of(&self.0)
    }
}

struct Sensor<E>(std::marker::PhantomData<E>);

impl<E> Default for Sensor<E> {
    fn default() -> Self {
        Self(std::marker::PhantomData)
    }
}

impl<E: EventSet> Aggregate for Sensor<E> {
    const TYPE: &'static str = "sensor";
    type Event = E;

    fn apply(&mut self, _: &E) {}
}

async fn refusal<E: EventSet>(event: E) -> Error {
    let (store, _) = in_memory();
    let mut sensor = Entity::<Sensor<E>>::new("7");
    sensor.record(event);
    let error = Repository::new(&store).save(&mut sensor).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert_eq!(store.events(&EventQuery::all(1)).await.unwrap(), []);
    error
}

#[tokio::test]
async fn refuses_events_that_could_not_be_loaded() {
    for event in unreadable() {
        let error = refusal(event).await.to_string();
        assert!(error.contains("type: data"), "{error}");
    }
    let error = refusal(Outdated(Data::Number(1.0))).await.to_string();
    assert!(error.contains("returns None") && error.contains("stream: sensor/7"), "{error}");
}

#[tokio::test]
async fn events_have_times_that_all_stores_keep() {
    let mut account = Entity::<Account>::new("7");
    (0..20).try_for_each(|_| deposit(&mut account, 1).map(drop)).unwrap();
    let events = in_memory().1.changes(&account).unwrap().events;
    assert!(events.iter().all(|event| event.time.timestamp_subsec_nanos() % 1_000 == 0));
}

#[test]
fn refuses_rows_that_could_not_be_read() {
    let view = View::<Data>::new("data", &in_memory().0);
    view.put("7", &Data::Optional(Some(1.5))).unwrap();
    for row in unreadable() {
        let error = view.put("7", &row).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().ends_with("(view: data, key: 7)"), "{error}");
    }
}

#[tokio::test]
async fn a_page_with_an_unreadable_row_fails() {
    let (store, _) = in_memory();
    let rows = [("1", "1.5"), ("2", "null"), ("3", "3.5")];
    let rows = rows.map(|(key, data)| ItemChange::put("view/prices", key, data));
    store.commit(rows.into_iter().fold(Changes::new(), Changes::item)).await.unwrap();
    let error = View::<f64>::new("prices", &store).page(1, 10).await.unwrap_err();
    assert!(error.to_string().contains("the row cannot be decoded"), "{error}");
}

#[derive(Serialize, Deserialize)]
enum Edited {
    Tagged(u8),
    Cleared,
}

impl Event for Edited {
    const TYPE: &'static str = "edited";
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Draft {
    tags: HashSet<u8>,
    /// `Some(None)` if the title was cleared.
    #[allow(clippy::option_option)]
    title: Option<Option<String>>,
}

impl Aggregate for Draft {
    const TYPE: &'static str = "draft";
    type Event = Edited;

    fn apply(&mut self, event: &Edited) {
        match event {
            Edited::Tagged(tag) => drop(self.tags.insert(*tag)),
            Edited::Cleared => self.title = Some(None),
        }
    }
}

#[tokio::test]
async fn stores_only_snapshots_that_restore_the_same_state() {
    let (store, _) = in_memory();
    let drafts = Repository::<Draft>::new(&store).with_snapshots(1);
    let mut draft = Entity::<Draft>::new("7");
    (0..50).for_each(|tag| draft.record(Edited::Tagged(tag)));
    drafts.save(&mut draft).await.unwrap();
    assert_eq!(store.count_items("snapshot").await.unwrap(), 1);

    draft.record(Edited::Cleared);
    drafts.save(&mut draft).await.unwrap();
    let loaded = drafts.load("7").await.unwrap();
    assert_eq!((&loaded.tags, &loaded.title), (&draft.tags, &Some(None)));
}
