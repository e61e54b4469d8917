//! Uses the photo service over HTTP.
#![allow(dead_code)] // Each test binary uses only some of it.

use std::{
    io::{BufRead, BufReader, Cursor, Read},
    process::{Child, ChildStdout, Command, Stdio},
    thread::sleep,
    time::Duration,
};

use image::{DynamicImage, ImageFormat};
use serde_json::{Value, json};

/// A process that is killed at the end of its test.
pub(crate) struct Photos {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl Photos {
    pub(crate) fn start(arguments: &[&str]) -> Self {
        let mut process = Command::new(env!("CARGO_BIN_EXE_photos"))
            .args(arguments)
            .args(["--listen=127.0.0.1:0", "--admin=127.0.0.1:0"])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(process.stdout.take().unwrap());
        Self { process, output }
    }

    /// Returns the URL in the next log line that has one.
    pub(crate) fn url(&mut self) -> String {
        let lines = self.output.by_ref().lines();
        let line = lines.map(Result::unwrap).find(|line| line.contains("http://")).unwrap();
        line[line.find("http://").unwrap()..].to_owned()
    }
}

impl Drop for Photos {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

fn get(url: &str) -> (u16, Vec<u8>) {
    let mut response = ureq::get(url).call().unwrap();
    (response.status().as_u16(), response.body_mut().read_to_vec().unwrap())
}

pub(crate) fn get_json(url: &str) -> Value {
    serde_json::from_slice(&get(url).1).unwrap()
}

/// Tries for a minute, because events and tasks are handled after the upload has returned.
pub(crate) fn wait_for<T>(what: &str, mut find: impl FnMut() -> Option<T>) -> T {
    for _ in 0..3_000 {
        if let Some(found) = find() {
            return found;
        }
        sleep(Duration::from_millis(20));
    }
    panic!("no {what} in time");
}

/// Uploads 12 photos, the first one twice.
pub(crate) fn use_photos(api: &str) {
    let mut png = Cursor::new(Vec::new());
    DynamicImage::new_rgb8(640, 320).write_to(&mut png, ImageFormat::Png).unwrap();
    for number in [0, 0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11] {
        let url = format!("{api}/photos?id={number:02}&owner=ann&title=Cat%20{number}");
        assert_eq!(ureq::put(&url).send(png.get_ref()).unwrap().status(), 201);
    }
    let thumbnail = wait_for("thumbnail", || {
        let (status, body) = get(&format!("{api}/photos/11/thumbnail"));
        (status == 200).then_some(body)
    });
    let thumbnail = image::load_from_memory(&thumbnail).unwrap();
    assert_eq!((thumbnail.width(), thumbnail.height()), (160, 80));
    wait_for("index", || {
        (get_json(&format!("{api}/photos?word=cat&page=1"))["total"] == 12).then_some(())
    });
    let page = get_json(&format!("{api}/photos?word=cat&page=2"));
    let items = json!([
        { "id": "10", "owner": "ann", "title": "Cat 10" },
        { "id": "11", "owner": "ann", "title": "Cat 11" },
    ]);
    assert_eq!(page, json!({ "items": items, "page": 2, "page_size": 10, "total": 12 }));
    // Each photo costs 5 cents.
    wait_for("bill", || (get_json(&format!("{api}/bills/ann")) == 60).then_some(()));
}
