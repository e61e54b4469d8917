//! Values from the time before their field was sealed.

use postrider_patterns::{
    Codec, View,
    sealed::{KeyStore, Sealed},
};
use tokio::time::sleep;

use super::{MINUTE, keyring, line, seal, store};
use crate::support::record_warnings;

#[tokio::test(start_paused = true)]
async fn a_message_refuses_a_plain_value_and_a_row_warns_once_a_minute() {
    let (warnings, _guard) = record_warnings();
    let keyring = keyring(&line("a"), &store());
    let plain = Sealed::from_plain(&"ann".to_owned()).unwrap();
    keyring.unseal(&plain).await.unwrap();
    Codec::Json.encode(&seal(&keyring, 7).await).unwrap();
    assert_eq!(warnings.len(), 0);
    for minute in 1..=2 {
        for codec in [Codec::Json, Codec::MessagePack] {
            let error = format!("{:?}", codec.encode(&plain).unwrap_err());
            assert!(error.contains("seal_if_plain"), "{error}");
            View::new("names", &store()).put("7", &plain).unwrap();
        }
        assert_eq!(warnings.len(), minute);
        sleep(MINUTE).await;
    }
    let warning = &warnings.items()[0];
    assert!(warning.contains("seal_if_plain") && !warning.contains("ann"), "{warning}");
}

#[tokio::test(start_paused = true)]
async fn an_erasure_reaches_a_plain_value_that_was_sealed_before_or_after_it() {
    let store = store();
    let keyring = keyring(&line("a"), &store);
    let (subject, plain) = (keyring.subject(7), Sealed::from_plain(&"ann".to_owned()).unwrap());
    let before = subject.seal_if_plain(&plain).await.unwrap();
    assert!(plain.is_plain() && !before.is_plain());
    assert_eq!(subject.seal_if_plain(&before).await.unwrap(), before);
    assert_eq!(keyring.unseal(&before).await.unwrap().as_deref(), Some("ann"));

    KeyStore::new(&store).erase(&["7"]).await.unwrap();
    sleep(MINUTE).await;
    for sealed in [before, subject.seal_if_plain(&plain).await.unwrap()] {
        assert_eq!(keyring.unseal(&sealed).await.unwrap(), None);
    }
}
