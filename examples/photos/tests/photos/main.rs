//! Runs the photo service in one process.

#[path = "../../../tests/common/mod.rs"]
mod common;
mod processes;
mod support;

use support::{Photos, use_photos, wait_for};

#[test]
fn runs_in_one_process() {
    use_photos(&Photos::start(&[]).url());
}

#[test]
fn an_invalid_image_has_no_thumbnail() {
    let mut photos = Photos::start(&[]);
    let api = photos.url();
    ureq::put(format!("{api}/photos?id=7&owner=ann&title=Noise")).send("noise").unwrap();
    let thumbnail = format!("{api}/photos/7/thumbnail");
    let error = wait_for("error", || ureq::get(&thumbnail).call().err());
    assert!(matches!(error, ureq::Error::StatusCode(400)), "{error}");
}
