//! Each method of sealed values and their keys.

use std::{collections::BTreeMap, error, fmt, hash::Hash, path::Path, sync::Arc};

use postrider::{
    Error, Postrider, Service, Store,
    sealed::{KeyCounts, KeyState, KeyStore, Keyring, Keys, Sealed, Subject},
};
use serde::{Serialize, de::DeserializeOwned};

use super::{Time, yields};

fn values(post: &Postrider, keyring: &Keyring, sealed: &Sealed<u32>, id: impl fmt::Display) {
    let _: Result<Sealed<u32>, Error> = Sealed::from_plain(&7);
    let [subject, _]: [Subject; 2] = [post.subject(&id), keyring.subject(id)];
    yields::<Result<Sealed<u32>, Error>>(subject.seal(&7));
    yields::<Result<(), Error>>(subject.erase());
    yields::<Result<Option<u32>, Error>>(post.unseal(sealed));
    yields::<Result<Option<u32>, Error>>(keyring.unseal(sealed));
}

/// None of these depends on `T`.
fn traits<T>(
    sealed: Sealed<T>,
) -> impl Serialize + DeserializeOwned + Clone + Eq + Hash + fmt::Debug + Send + Sync {
    sealed
}

fn keys(keys: Keys, store: &Arc<dyn Store>, post: Postrider, service: Service) {
    let _: [Result<Keys, Error>; 3] =
        [Keys::from_file("keys"), Keys::from_file(Path::new("keys")), Keys::from_text("")];
    let _: Keys =
        Keys::from_callback(async || Ok::<_, Box<dyn error::Error + Send + Sync>>(String::new()));
    let _: Result<String, Error> = Keys::new_line();
    yields::<Result<Vec<String>, Error>>(keys.ids());
    let _: Option<Keyring> = Keyring::with_any_store(&keys, Some(store));
    let _: Service = service.keyring(&Keyring::new(&keys, store));
    let _: Postrider = post.with_keys(keys.in_store(store));
}

fn key_store(store: &Arc<dyn Store>, keys: &Keys, ids: &[String]) {
    let subjects = KeyStore::new(store);
    yields::<Result<KeyState, Error>>(subjects.state("7"));
    yields::<Result<bool, Error>>(subjects.is_empty());
    yields::<Result<KeyCounts, Error>>(subjects.count(Some(keys)));
    yields::<Result<(), Error>>(subjects.erase(ids));
    yields::<Result<(), Error>>(subjects.erase(&["7"]));
    yields::<Result<(u64, u64), Error>>(subjects.rewrap(keys));
}

fn states(counts: KeyCounts, root: String, time: Time) -> [KeyState; 4] {
    let _: [u64; 2] = [counts.erased, counts.unreadable];
    let _: [BTreeMap<String, u64>; 2] = [counts.by_root_key, counts.unopened];
    [KeyState::Unknown, KeyState::Wrapped(root), KeyState::Erased(time), KeyState::Marked(time)]
}
