//! Sealed values in JSON and in MessagePack, and the keys of their subjects.

use postrider::{
    Codec, ErrorKind,
    prelude::*,
    sealed::{KeyState, KeyStore, Keys, Sealed},
    store::ItemChange,
};

/// It protects only the fixtures.
const ROOT_KEY: &str = "fixture.check-acbac2de:YSBwdWJsaWMga2V5IG9ubHkgZm9yIHRoZXNlIHRlc3Q=";

const KIND: &str = "addresses";
const CODECS: [(&str, Codec); 2] = [("json", Codec::Json), ("msgpack", Codec::MessagePack)];

fn keys() -> Keys {
    Keys::from_text(ROOT_KEY).unwrap()
}

pub(crate) async fn write(post: &Postrider) {
    let post = post.clone().with_keys(keys());
    let addresses = [
        post.subject("customer/ann").seal(&"1 High Street".to_owned()).await.unwrap(),
        post.subject("customer/erased").seal(&"2 Low Road".to_owned()).await.unwrap(),
        Sealed::from_plain(&"3 Open Lane".to_owned()).unwrap(),
    ];
    for (key, codec) in CODECS {
        let item = ItemChange::put(
            KIND,
            key,
            postrider::codec::keeping_plain(|| codec.encode(&addresses)).unwrap(),
        );
        post.commit(Changes::new().item(item)).await.unwrap();
    }
    for subject in ["customer/erased", "customer/marked"] {
        post.subject(subject).even_if_unknown().erase().await.unwrap();
    }
}

pub(crate) async fn resume(post: &Postrider) {
    let (post, store) = (post.clone().with_keys(keys()), post.store().unwrap());
    for (key, codec) in CODECS {
        let item = store.item(KIND, key).await.unwrap().expect(key);
        let addresses: [Sealed<String>; 3] =
            Codec::decode(Some(codec.content_type()), &item.data).unwrap();
        let expected = [Some("1 High Street"), None, Some("3 Open Lane")];
        for (address, expected) in addresses.iter().zip(expected) {
            assert_eq!(post.unseal(address).await.unwrap().as_deref(), expected, "{key}");
        }
    }

    // Only these find a subject by its ID. A value contains the hash.
    let subjects = KeyStore::new(store);
    let state = async |subject| subjects.state(subject).await.unwrap();
    let root = keys().ids().await.unwrap().remove(0);
    assert_eq!(state("customer/ann").await, KeyState::Wrapped(root));
    assert!(matches!(state("customer/erased").await, KeyState::Erased(_)));
    assert!(matches!(state("customer/marked").await, KeyState::Marked(_)));
    let refused = post.subject("customer/erased").seal(&7).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::NotFound);

    let rotated = format!("{}\n{ROOT_KEY}", Keys::new_line().unwrap());
    assert_eq!(subjects.rewrap(&Keys::from_text(&rotated).unwrap()).await.unwrap(), (1, 0));
}
