//! Data that a process derives from sealed values, after another process has erased their subject.

use std::sync::Arc;

use postrider_core::ErrorKind;
use postrider_patterns::{
    Aggregate, Changes, Event, HandlerError, Projection, QueryCache, Recorded, Repository, Request,
    Store, View,
    sealed::{KeyStore, Keyring, Keys, Sealed},
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{MINUTE, keyring, line, seal, store};
use crate::support::SECOND;

#[derive(Serialize, Deserialize)]
struct Named(Sealed<String>);

impl Event for Named {
    const TYPE: &'static str = "named";
}

#[derive(Default)]
struct Customer;

impl Aggregate for Customer {
    const TYPE: &'static str = "customer";
    type Event = Named;

    fn apply(&mut self, _: &Named) {}
}

async fn record(store: &Arc<dyn Store>, name: &Sealed<String>) {
    let customers = Repository::<Customer>::new(store);
    let mut customer = customers.load("7").await.unwrap();
    customer.record(Named(name.clone()));
    customers.save(&mut customer).await.unwrap();
}

/// Keeps the last name in the row `name`. It unseals in a task of its own, as parallel code does.
fn names(store: &Arc<dyn Store>, keyring: &Keyring) -> (Projection, View<Option<String>>) {
    let view = View::new("names", store);
    let state = (Arc::clone(store), view.clone(), keyring.clone());
    let handle = move |mut events: Vec<Recorded<Named>>, checkpoint: Changes| {
        let (store, view, keyring) = state.clone();
        let Named(name) = events.pop().unwrap().event;
        async move {
            let name = tokio::spawn(async move { keyring.unseal(&name).await }).await.unwrap()?;
            Ok(store.commit(checkpoint.item(view.put("name", &name)?)).await?)
        }
    };
    (Projection::new("names", store).on(handle), view)
}

#[tokio::test(start_paused = true)]
async fn a_projection_uses_no_key_that_was_cached_before_an_erasure() {
    for is_rebuilt in [true, false] {
        let store = store();
        let keyring = keyring(&line("a"), &store);
        let name = seal(&keyring, 7).await;
        let (projection, view) = names(&store, &keyring);
        let _running = projection.start().await.unwrap();
        record(&store, &name).await;
        sleep(SECOND).await;
        assert_eq!(view.get("name").await.unwrap(), Some(Some("ann".to_owned())));

        KeyStore::new(&store).erase(&["7"]).await.unwrap();
        if is_rebuilt {
            Projection::rebuild(&store, "names", &[]).await.unwrap();
        } else {
            record(&store, &name).await;
        }
        sleep(5 * SECOND).await;
        assert_eq!(view.get("name").await.unwrap(), Some(None), "rebuilt: {is_rebuilt}");
    }
}

#[derive(Serialize, Deserialize)]
struct GetName(String);

#[derive(Clone, Serialize, Deserialize)]
struct Answer {
    name: Option<String>,
    /// Counts the copies in memory.
    #[serde(skip)]
    copies: Arc<()>,
}

impl Request for GetName {
    const METHOD: &'static str = "get_name";
    type Reply = Answer;
}

#[tokio::test(start_paused = true)]
async fn a_query_cache_drops_unsealed_answers_within_a_minute() {
    let store = store();
    let keyring = keyring(&line("a"), &store);
    let (name, cache) = (seal(&keyring, 7).await, QueryCache::new(&store).await.unwrap());
    let answer = |name| Ok::<_, HandlerError>(Answer { name, copies: Arc::default() });
    let unseal = async |_| answer(keyring.unseal(&name).await?);
    let direct = async |_| cache.get(&GetName("direct".into()), ["customer/7"], unseal).await;
    let nested = async || cache.get(&GetName("nested".into()), ["customer/7"], direct).await;
    let plain = async |name: &str| {
        let load = async |_| answer(Some(name.to_owned()));
        cache.get(&GetName("plain".into()), ["customer/7"], load).await.unwrap().name
    };
    sleep(MINUTE / 2).await;
    let copies = direct(0).await.unwrap().copies;
    plain("first").await;
    KeyStore::new(&store).erase(&["7"]).await.unwrap();
    sleep(MINUTE / 4).await;
    nested().await.unwrap();

    sleep(MINUTE * 3 / 4 + SECOND).await;
    assert_eq!(Arc::strong_count(&copies), 1);
    assert_eq!((direct(0).await.unwrap().name, nested().await.unwrap().name), (None, None));
    assert_eq!(plain("second").await.as_deref(), Some("first"));
}

#[tokio::test(start_paused = true)]
async fn an_erasure_in_a_commit_applies_from_that_commit() {
    let (store, root) = (store(), line("a"));
    let keyring = keyring(&root, &store);
    let name = seal(&keyring, 7).await;
    let erasure = keyring.subject(7).erase_on_commit().await.unwrap();
    assert!(keyring.unseal(&name).await.unwrap().is_some());
    store.commit(erasure).await.unwrap();
    assert_eq!(keyring.unseal(&name).await.unwrap(), None);

    let keys = Keys::from_text(&root).unwrap().in_store(&super::store());
    let error = Keyring::new(&keys, &store).subject(7).erase_on_commit().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
}

#[tokio::test]
async fn a_subject_without_a_key_is_erased_only_on_request() {
    let subject = keyring(&line("a"), &store()).subject(1);
    assert_eq!(subject.erase().await.unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(subject.erase_on_commit().await.unwrap_err().kind(), ErrorKind::NotFound);
    subject.clone().even_if_unknown().erase().await.unwrap();
    subject.erase().await.unwrap();
    assert_eq!(subject.seal(&1).await.unwrap_err().kind(), ErrorKind::NotFound);
}
