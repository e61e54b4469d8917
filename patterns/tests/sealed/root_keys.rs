//! Root keys that are retired or wrong, and the store of the subjects.

use std::{
    future::ready,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};

use futures_util::FutureExt;
use postrider_core::{Error, ErrorKind};
use postrider_patterns::{
    HandlerError, RunningService, Service,
    sealed::{KeyState, KeyStore, Keyring, Keys},
};
use tokio::time::sleep;

use super::{MINUTE, keyring, line, seal, store};
use crate::support::{
    HOUR, SECOND, record_warnings,
    test_store::{Point, test_store},
};

/// The text behind a callback, which fails while there is none.
#[derive(Clone, Default)]
struct Source(Arc<Mutex<Option<String>>>);

impl Source {
    fn set(&self, text: Option<&str>) {
        *self.0.lock().unwrap() = text.map(str::to_owned);
    }

    fn keys(&self) -> Keys {
        let source = self.clone();
        Keys::from_callback(move || ready(source.0.lock().unwrap().clone().ok_or("down".into())))
    }
}

async fn start(keyring: &Keyring) -> RunningService {
    let transport = postrider::connect("memory://").await.unwrap();
    Service::new("shop", &transport).keyring(keyring).start().await.unwrap()
}

/// Waits for the time in which each problem shows.
async fn problems(service: &RunningService) -> String {
    sleep(15 * SECOND).await;
    service.monitor().health().problems.into_iter().map(|problem| problem.message).collect()
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_asks_for_its_root_keys_before_it_wraps() {
    let (source, store) = (Source::default(), store());
    let (keys, subjects) = (source.keys(), KeyStore::new(&store));
    let web = Keyring::new(&keys, &store);
    let mut subject = 0;
    for (idle, answer, expected) in [
        (SECOND, Some("a"), "a"),
        (MINUTE - SECOND, Some("b"), "a"),
        (SECOND, Some("b"), "b"),
        (HOUR, None, "b"),
        // One failure must not keep an old answer in use for another minute.
        (SECOND, Some("c"), "c"),
    ] {
        source.set(answer.map(line).as_deref());
        sleep(idle).await;
        subject += 1;
        seal(&web, subject).await;
        let state = subjects.state(&subject.to_string()).await.unwrap();
        assert_eq!(state, KeyState::Wrapped(expected.to_owned()), "subject {subject}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_whose_callback_fails_wraps_with_no_key_that_was_retired() {
    let (store, old, new) = (store(), line("old"), line("new"));
    let (source, subjects) = (Source::default(), KeyStore::new(&store));
    let [outdated, prepared] = [(); 2].map(|()| Keyring::new(&source.keys(), &store));
    for (client, text) in [(&outdated, old.clone()), (&prepared, format!("{old}\n{new}"))] {
        source.set(Some(&text));
        seal(client, 1).await;
    }
    subjects.rewrap(&Keys::from_text(&format!("{new}\n{old}")).unwrap()).await.unwrap();
    source.set(None);
    sleep(HOUR).await;
    assert!(HandlerError::from(outdated.subject(2).seal(&1).await.unwrap_err()).is_outage());
    seal(&prepared, 2).await;
    assert_eq!(subjects.state("2").await.unwrap(), KeyState::Wrapped("new".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn an_idle_operator_rewraps_with_the_current_root_key() {
    let (source, store, old) = (Source::default(), store(), line("old"));
    seal(&keyring(&old, &store), 7).await;
    source.set(Some(&old));
    let keys = source.keys();
    keys.ids().await.unwrap();
    source.set(Some(&format!("{}\n{old}", line("new"))));
    sleep(HOUR).await;
    assert_eq!(KeyStore::new(&store).rewrap(&keys).await.unwrap(), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn root_keys_that_do_not_open_the_subjects_are_a_problem_until_they_are_repaired() {
    let (source, store, right, wrong) = (Source::default(), store(), line("right"), line("wrong"));
    let others = keyring(&right, &store);
    for subject in 0..50 {
        seal(&others, subject).await;
    }
    source.set(Some(&wrong));
    let own = Keyring::new(&source.keys(), &store);
    let [wrong_service, right_service] = [start(&own).await, start(&others).await];
    assert!(problems(&wrong_service).await.contains("the root key 'right' is missing"));
    assert!(wrong_service.monitor().health().is_ready());
    assert_eq!(problems(&right_service).await, "");

    // A client without a service has only its log.
    let (warnings, _guard) = record_warnings();
    seal(&keyring(&wrong, &store), 50).await;
    assert!(warnings.items().concat().contains("'right' is missing"), "{warnings:?}");
    assert!(problems(&right_service).await.contains("the root key 'wrong' is missing"));

    let both = format!("{right}\n{wrong}");
    source.set(Some(&both));
    KeyStore::new(&store).rewrap(&Keys::from_text(&both).unwrap()).await.unwrap();
    sleep(MINUTE).await;
    assert_eq!(problems(&wrong_service).await + &problems(&right_service).await, "");
}

#[tokio::test(start_paused = true)]
async fn the_health_includes_the_store_of_the_subjects_which_may_be_read_only() {
    let is_closed = Arc::new(AtomicBool::new(false));
    let closed = Arc::clone(&is_closed);
    let hook = move |point| {
        let error = |kind| Err(Error::new(kind, "call", "refused"));
        let result = match point {
            Point::Read if closed.load(SeqCst) => error(ErrorKind::Closed),
            Point::Read => Ok(()),
            _ => error(ErrorKind::Unauthorized),
        };
        ready(result).boxed()
    };
    let subjects = test_store(Arc::default(), hook);
    let keys = Keys::from_text(&line("a")).unwrap().in_store(&subjects);
    let service = start(&Keyring::new(&keys, &store())).await;
    assert_eq!(problems(&service).await, "");

    is_closed.store(true, SeqCst);
    assert!(problems(&service).await.contains("the store is unavailable"));
    let health = service.monitor().health();
    assert!(!health.is_ready() && !health.is_live());
}
