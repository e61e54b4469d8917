use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use postrider_core::Env;
use postrider_patterns::{
    Changes, HandlerError, QueryCache, Request, Store,
    store::{EventRecord, InMemoryStore},
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{
    cqrs::GetUser,
    support::{Log, SECOND, World, tests},
};

tests! {
    in_memory:
        an_event_outdates_the_answers_that_depend_on_its_stream,
        an_answer_is_loaded_again_after_five_minutes,
        concurrent_queries_wait_for_one_load,
        an_answer_is_not_stored_if_an_event_arrives_while_it_is_loaded,
        an_interrupted_load_is_continued_by_another_query,
        errors_are_not_stored,
        queries_with_different_fields_have_different_answers,
        queries_that_look_alike_in_a_message_have_different_answers;
}

/// A cache of users, and the log of their loads.
struct Users {
    store: Arc<dyn Store>,
    cache: QueryCache,
    loads: Log<String>,
}

impl Users {
    async fn new() -> Self {
        let store: Arc<dyn Store> = Arc::new(InMemoryStore::new(Env::simulated(7)));
        append(&store, "user/1", 1).await;
        let cache = QueryCache::new(&store).await.unwrap();
        Self { store, cache, loads: Log::default() }
    }

    /// Returns the number of loads before this answer was loaded.
    async fn get(&self, id: &str, streams: &[&str], duration: Duration) -> String {
        let load = |_position| async {
            let number = self.loads.len().to_string();
            self.loads.push(id.to_owned());
            sleep(duration).await;
            Ok(number)
        };
        self.cache.get(&GetUser { id: id.to_owned() }, streams, load).await.unwrap()
    }

    async fn append(&self, stream: &str, version: u64) {
        append(&self.store, stream, version).await;
        // The cache reads the event.
        sleep(Duration::from_millis(1)).await;
    }
}

async fn append(store: &Arc<dyn Store>, stream: &str, version: u64) {
    let env = Env::system();
    let event = EventRecord {
        stream: stream.to_owned(),
        version,
        id: env.new_id(),
        event_type: "changed".to_owned(),
        type_version: 1,
        time: env.timestamp(),
        data: Bytes::new(),
        origin: None,
    };
    store.commit(Changes::new().event(event)).await.unwrap();
}

const MOMENT: Duration = Duration::from_millis(1);

async fn an_event_outdates_the_answers_that_depend_on_its_stream(_: &World) {
    let users = Users::new().await;
    let get = async || {
        let one = users.get("1", &["user/1", "order/9"], MOMENT).await;
        let two = users.get("2", &["user/2"], MOMENT).await;
        [one, two, users.get("all", &["user/"], MOMENT).await]
    };
    assert_eq!(get().await, ["0", "1", "2"]);
    assert_eq!(get().await, ["0", "1", "2"]);
    users.append("user/1", 2).await;
    assert_eq!(get().await, ["3", "1", "4"]);
    users.append("order/9", 1).await;
    assert_eq!(get().await, ["5", "1", "4"]);
    users.append("order/8", 1).await;
    assert_eq!(get().await, ["5", "1", "4"]);
}

async fn an_answer_is_loaded_again_after_five_minutes(_: &World) {
    let users = Users::new().await;
    for (pause, expected) in [(0, "0"), (299, "0"), (1, "1"), (200, "1")] {
        sleep(pause * SECOND).await;
        assert_eq!(users.get("1", &[], Duration::ZERO).await, expected, "{pause}");
    }
}

async fn concurrent_queries_wait_for_one_load(_: &World) {
    let users = Users::new().await;
    let answers = join_all((0..100).map(|_| users.get("1", &["user/1"], SECOND))).await;
    assert_eq!((answers, users.loads.len()), (vec!["0".to_owned(); 100], 1));
}

async fn an_answer_is_not_stored_if_an_event_arrives_while_it_is_loaded(_: &World) {
    let users = Users::new().await;
    let event = async {
        sleep(SECOND / 2).await;
        users.append("user/1", 2).await;
        // This query must not receive the earlier answer.
        users.get("1", &["user/1"], MOMENT).await
    };
    let answers = tokio::join!(users.get("1", &["user/1"], SECOND), event);
    assert_eq!(answers, ("0".to_owned(), "1".to_owned()));
    assert_eq!(users.get("1", &["user/1"], MOMENT).await, "1");
}

async fn an_interrupted_load_is_continued_by_another_query(_: &World) {
    let users = Users::new().await;
    let interrupted = async {
        tokio::select! {
            answer = users.get("1", &[], SECOND) => panic!("{answer}"),
            () = sleep(SECOND / 2) => {}
        }
    };
    let later = async {
        sleep(MOMENT).await;
        users.get("1", &[], MOMENT).await
    };
    let ((), answer) = tokio::join!(interrupted, later);
    assert_eq!((answer.as_str(), users.loads.len()), ("1", 2));
}

async fn errors_are_not_stored(_: &World) {
    let users = Users::new().await;
    let query = GetUser { id: "1".to_owned() };
    let fail = || {
        let load = |_| async {
            users.loads.push(String::new());
            sleep(SECOND).await;
            Err(HandlerError::transient("the database is down"))
        };
        users.cache.get(&query, ["user/1"], load)
    };
    let failed = join_all((0..10).map(|_| fail())).await;
    assert!(failed.iter().all(Result::is_err));
    assert_eq!(users.loads.len(), 1, "they share the error");
    assert_eq!(users.get("1", &["user/1"], MOMENT).await, "1");
}

#[derive(Serialize, Deserialize)]
struct Find {
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    city: Option<String>,
}

impl Request for Find {
    const METHOD: &'static str = "find";
    type Reply = u64;
}

async fn queries_with_different_fields_have_different_answers(_: &World) {
    let users = Users::new().await;
    let find = async |name: Option<&str>, city: Option<&str>, answer| {
        let query = Find { name: name.map(str::to_owned), city: city.map(str::to_owned) };
        users.cache.get(&query, ["user/"], |_| async { Ok(answer) }).await.unwrap()
    };
    assert_eq!(find(Some("Ulm"), None, 1).await, 1);
    assert_eq!(find(None, Some("Ulm"), 2).await, 2);
}

/// `None` selects all users, and `Some(None)` those without a team.
#[derive(Serialize, Deserialize)]
#[allow(clippy::option_option)]
struct CountInTeam(Option<Option<String>>);

impl Request for CountInTeam {
    const METHOD: &'static str = "count_in_team";
    type Reply = u64;
}

async fn queries_that_look_alike_in_a_message_have_different_answers(_: &World) {
    let cache = Users::new().await.cache;
    for (team, count) in [(None, 9), (Some(None), 2)] {
        let answer = cache.get(&CountInTeam(team), ["user/"], |_| async { Ok(count) }).await;
        assert_eq!(answer.unwrap(), count);
    }
}
