//! Root keys rotate, reach the services late, and subjects are erased, while sagas carry sealed values.

use std::{
    future::ready,
    sync::{Arc, Mutex},
};

use futures_util::future::{join, join_all};
use postrider::{
    ErrorKind,
    core::Env,
    prelude::*,
    sealed::{KeyStore, Keyring, Keys, Sealed},
};
use postrider_testkit::simulation::Site;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{DURATION, client, dawdle, insist, observer, run};
use crate::{applied::note_if, plan::SECOND};

const MISSING_KEY: &str = "a handler lacks the root key";
const ERASED: &str = "a handler reads an erased value";

const CUSTOMERS: u64 = 6;

/// Longer than an instance keeps a key.
const REMINDER_DELAY: Duration = Duration::from_secs(100);

#[derive(Serialize, Deserialize, Task)]
#[task("letter", output = Option<u64>)]
struct Letter(Sealed<u64>);

#[derive(Serialize, Deserialize, Saga)]
#[saga("welcome", output = [Option<u64>; 2])]
struct Welcome {
    address: Sealed<u64>,
}

async fn welcome(
    saga: Saga,
    Welcome { address }: Welcome,
) -> Result<[Option<u64>; 2], HandlerError> {
    let greeting = saga.task(&Letter(address.clone())).await?;
    saga.sleep(REMINDER_DELAY).await;
    Ok([greeting, saga.step("remind", read, address).await?])
}

async fn read(post: Postrider, address: Sealed<u64>) -> Result<Option<u64>, HandlerError> {
    let unsealed = post.unseal(&address).await;
    note_if(unsealed.as_ref().is_err_and(|it| it.to_string().contains("is missing")), MISSING_KEY);
    note_if(matches!(unsealed, Ok(None)), ERASED);
    Ok(unsealed?)
}

#[derive(Clone)]
pub(super) struct KeyFile(Arc<Mutex<String>>);

impl KeyFile {
    pub(super) fn new(text: &str) -> Self {
        Self(Arc::new(Mutex::new(text.to_owned())))
    }

    pub(super) fn write(&self, text: &str) {
        text.clone_into(&mut self.0.lock().unwrap());
    }

    pub(super) fn keys(&self) -> Keys {
        let file = self.clone();
        Keys::from_callback(move || ready(Ok(file.0.lock().unwrap().clone())))
    }
}

async fn welcome_and_check(site: &Site, remote: &Postrider, customer: u64) {
    let dice = Env::simulated(site.seed() * 100 + customer);
    dawdle(&dice, DURATION / 2).await;
    let id = customer.to_string();
    // Each repeat seals the input again.
    for _ in 0..2 {
        insist(async || {
            let address = remote.subject(customer).seal(&customer).await?;
            remote.saga(&*id).start(&Welcome { address }).await
        })
        .await;
    }
    let corrected = insist(async || {
        let address = remote.subject(customer).seal(&CUSTOMERS).await?;
        match remote.saga(&*id).start(&Welcome { address }).await {
            Err(error) if error.kind() != ErrorKind::Conflict => Err(error),
            started => Ok(started),
        }
    });
    assert!(corrected.await.is_err(), "a start with another address has succeeded");
    let is_erased = customer.is_multiple_of(2);
    if is_erased {
        dawdle(&dice, DURATION / 2).await;
        KeyStore::new(site.store()).erase(&[&id]).await.unwrap();
    }
    let saga = observer(site).saga::<Welcome>(id);
    let [greeting, reminder] = timeout(10 * REMINDER_DELAY, saga.result()).await.unwrap().unwrap();
    assert!(greeting == Some(customer) || (is_erased && greeting.is_none()), "{greeting:?}");
    assert_eq!(reminder, Some(customer).filter(|_| !is_erased));
}

#[test]
fn sealed_sagas_survive_a_careless_rotation_and_erasures() {
    run(&[0], &[MISSING_KEY, ERASED], async |site| {
        let [old, new] = ["old", "new"]
            .map(|id| format!("{id}:{}", Keys::new_line().unwrap().split_once(':').unwrap().1));
        let both = format!("{new}\n{old}");
        let of_services = KeyFile::new(&old);
        let file = of_services.clone();
        site.services("mail", 2, move |process| {
            let service = client(&process).with_keys(file.keys()).service("mail");
            let letter = async |post: Postrider, Letter(address): Letter| read(post, address).await;
            // A failure that counted would fail the saga.
            service
                .saga_fn(welcome)
                .task(letter)
                .worker("letter", |it| it.retry(RetryPolicy::never()))
                .start()
        })
        .await;
        let of_client = Keys::from_text(&format!("{old}\n{new}")).unwrap();
        let remote = client(&site.client("web").await).with_keys(of_client);
        let operator = client(&site.client("operator").await);
        let rewrap = async || {
            let keys = Keys::from_text(&both).unwrap();
            insist(async || KeyStore::new(operator.store()?).rewrap(&keys).await).await;
        };
        let rotation = async {
            dawdle(&Env::simulated(site.seed()), DURATION).await;
            rewrap().await;
            sleep(30 * SECOND).await;
            of_services.write(&both);
        };
        let customers = (0..CUSTOMERS).map(|it| Box::pin(welcome_and_check(&site, &remote, it)));
        join(rotation, join_all(customers)).await;

        rewrap().await;
        let counts = KeyStore::new(site.store()).count(None).await.unwrap();
        assert_eq!(counts.by_root_key, [("new".to_owned(), CUSTOMERS / 2)].into());
        assert_eq!(counts.erased, CUSTOMERS / 2);
        let last = Keyring::new(&Keys::from_text(&new).unwrap(), site.store());
        last.subject(1).seal(&1).await.unwrap();
    });
}
