//! What a build without features does instead.

#![cfg(not(feature = "tls"))]

use postrider_amqp::{Encryption, Tls};
use postrider_core::ErrorKind;

#[test]
fn refuses_encryption_and_names_the_feature() {
    let error = Encryption::new(&Tls::default(), "localhost").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
    assert!(error.to_string().contains("enable the feature 'tls'"), "{error}");
}
