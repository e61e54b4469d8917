use std::fs;

use postrider::{
    Postrider,
    sealed::{Keys, Sealed},
    sqlite::rusqlite::Connection,
};
use postrider_testkit::wait::eventually;
use serde_json::Value;
use tempfile::TempDir;

use crate::{fail, output, run};

struct Shop {
    folder: TempDir,
    store: String,
    root_key: String,
    /// Those of the subjects 7, 8 and 9.
    values: Vec<Sealed<u32>>,
}

impl Shop {
    async fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let store = format!("sqlite:{}", folder.path().join("shop.db").display());
        let mut shop = Self { folder, store, root_key: run(&["keys", "new"]), values: Vec::new() };
        let post = shop.client(&shop.root_key).await;
        for subject in 7..10 {
            shop.values.push(post.subject(subject).seal(&subject).await.unwrap());
        }
        shop
    }

    async fn client(&self, keys: &str) -> Postrider {
        Postrider::open(&self.store).await.unwrap().with_keys(Keys::from_text(keys).unwrap())
    }

    async fn read(&self, keys: &str) -> Vec<Option<u32>> {
        let (post, mut read) = (self.client(keys).await, Vec::new());
        for value in &self.values {
            read.push(post.unseal(value).await.unwrap());
        }
        read
    }

    fn file(&self, name: &str, text: &str) -> String {
        let path = self.folder.path().join(name);
        fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    }

    fn keys<'a>(&'a self, arguments: &[&'a str]) -> Vec<&'a str> {
        [&["keys", "--store", &self.store], arguments].concat()
    }

    fn database(&self) -> Connection {
        Connection::open(self.folder.path().join("shop.db")).unwrap()
    }
}

#[tokio::test]
async fn a_rotation_fails_until_no_subject_needs_another_key() {
    let shop = Shop::new().await;
    let new = run(&["keys", "new"]);
    let only_new = shop.file("new", &new);
    let both = shop.file("both", &(new.clone() + &shop.root_key));
    let status = output(&shop.keys(&["status", "--keys", &only_new]));
    assert_eq!(status.status.code(), Some(1));
    assert!(String::from_utf8(status.stdout).unwrap().contains("missing"));
    assert!(fail(1, &shop.keys(&["rewrap", "--keys", &only_new])).contains("3 are left"));

    assert!(run(&shop.keys(&["rewrap", "--keys", &both])).starts_with("3 rewrapped"));
    let status: Value =
        run(&shop.keys(&["status", "--keys", &only_new, "--json"])).parse().unwrap();
    assert_eq!(status["root_keys"][0]["subjects"], 3, "{status}");
    assert_eq!(shop.read(&new).await, [Some(7), Some(8), Some(9)]);
}

#[tokio::test]
async fn erases_only_what_is_confirmed_and_known() {
    let shop = Shop::new().await;
    assert!(fail(1, &shop.keys(&["erase", "7"])).contains("--yes"));
    let mistyped = output(&shop.keys(&["erase", "7", "88", "--yes"]));
    assert_eq!((mistyped.status.code(), &*mistyped.stdout), (Some(1), &b"no key: 88\n"[..]));
    assert_eq!(shop.read(&shop.root_key).await, [Some(7), Some(8), Some(9)]);

    assert!(run(&shop.keys(&["erase", "7", "--yes"])).starts_with("1 erased, 0 marked"));
    let list = shop.file("list", "\u{feff}7\r\n8 \r\n\r\nann@example.org\r\n8");
    let erased = run(&shop.keys(&["erase", "--list", &list, "--unknown-too", "--yes"]));
    assert!(erased.starts_with("1 erased, 1 marked without a key, 1 erased before"), "{erased}");
    assert_eq!(shop.read(&shop.root_key).await, [None, None, Some(9)]);
    assert!(run(&shop.keys(&["status", "--subject", "8"])).starts_with("it was erased at"));
    assert!(
        run(&shop.keys(&["status", "--subject", "ann@example.org"])).starts_with("it had no key")
    );
    run(&shop.keys(&["erase", "ann@example.org"]));
    assert!(!run(&["changes", "--store", &shop.store, "--json"]).contains("example.org"));
}

#[tokio::test]
async fn refuses_a_store_without_subjects() {
    let mut shop = Shop::new().await;
    let keys = shop.file("keys", &shop.root_key);
    shop.store += "-other";
    run(&["migrate", "--store", &shop.store]);
    for command in
        [&["status"][..], &["rewrap", "--keys", &keys], &["erase", "7", "--unknown-too", "--yes"]]
    {
        assert!(fail(1, &shop.keys(command)).contains("this store has no subjects"));
    }
}

#[tokio::test]
async fn a_service_reports_a_key_file_that_would_fail_its_next_start() {
    let shop = Shop::new().await;
    let keys = Keys::from_file(shop.file("keys", &shop.root_key)).unwrap();
    shop.file("keys", "cut of");
    let service =
        shop.client(&shop.root_key).await.with_keys(keys).service("shop").start().await.unwrap();
    eventually(
        || format!("{:?}", service.monitor().health().problems),
        |it| it.contains("line 1 is not"),
    )
    .await;
    service.stop().await;
}

#[tokio::test]
async fn an_erased_key_leaves_no_trace_in_the_files() {
    let shop = Shop::new().await;
    let post = shop.client(&shop.root_key).await;
    post.subject(10).seal(&10).await.unwrap();
    let database = shop.database();
    let sql =
        "select cast(data as text) from postrider_store_items where kind = 'postrider.subject_key'";
    let records: Vec<String> = database
        .prepare(sql)
        .unwrap()
        .query_map([], |row| row.get(0))
        .unwrap()
        .map(Result::unwrap)
        .collect();
    assert_eq!(records.len(), 4);
    run(&shop.keys(&["erase", "7", "8", "9", "10", "--yes"]));
    let files = super::marker::files_in(shop.folder.path());
    assert!(records.iter().all(|record| !files.contains(record)));
}

#[tokio::test]
async fn a_new_subject_within_a_transaction_says_to_join_it() {
    let shop = Shop::new().await;
    let post = shop.client(&shop.root_key).await;
    let database = shop.database();
    database.execute_batch("begin immediate").unwrap();
    post.subject(7).seal(&7).await.unwrap();
    let error = post.subject(10).seal(&10).await.unwrap_err();
    assert!(error.message().contains("seal with `in_transaction`"), "{error}");
    database.execute_batch("rollback").unwrap();
    post.subject(10).seal(&10).await.unwrap();
}

#[test]
fn writes_a_new_key_to_a_private_file_and_overwrites_none() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("keys");
    let new = ["keys", "new", "--out", path.to_str().unwrap()];
    let printed = run(&new);
    let line = fs::read_to_string(&path).unwrap();
    assert!(Keys::from_text(&line).is_ok() && !printed.contains(line.trim()), "{printed}");
    #[cfg(unix)]
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&fs::metadata(&path).unwrap()) & 0o777, 0o600);
    assert!(fail(1, &new).contains("exists"));
    assert_eq!(fs::read_to_string(&path).unwrap(), line);
}
