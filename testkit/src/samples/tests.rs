use postrider_patterns::Earlier;
use serde::Deserialize;
use serde_json::json;

use super::*;

macro_rules! event {
    ($type:ident $fields:tt, $name:literal $(, { $($item:tt)* })?) => {
        #[derive(Default, Serialize, Deserialize)]
        struct $type $fields
        impl Event for $type { const TYPE: &'static str = $name; $($($item)*)? }
    };
}

event!(First { euros: u64, note: String }, "a/price");

/// Returns the problems of `E` after a release with `First`, and the number of files.
fn after_first<E: Event + Default>(dropped: &str, may_save: bool) -> (String, usize) {
    let folder = tempfile::tempdir().unwrap();
    let first = Samples::new(folder.path()).event(&First { euros: 5, note: "sale".into() });
    assert!(first.problems(true).is_empty());
    let today = Samples::new(folder.path()).event(&E::default()).dropping(dropped);
    (today.problems(may_save).concat(), files_below(folder.path()).unwrap().len())
}

#[test]
fn compatible_changes_pass_and_add_a_sample() {
    event!(Aliased { euros: u64, #[serde(alias = "note")] remark: String, sku: Option<u8> }, "a/price");
    event!(Converted { cents: u64 }, "cost", {
        const VERSION: u32 = 2;
        const FORMER_NAMES: &'static [&'static str] = &["a/price"];
        fn earlier() -> Earlier<Self> {
            Earlier::event(|old: First| Self { cents: old.euros * 100 })
        }
    });
    assert_eq!(after_first::<First>("", false), (String::new(), 1));
    assert_eq!(after_first::<Aliased>("", true), (String::new(), 2));
    assert_eq!(after_first::<Converted>("note", true), (String::new(), 2));
    assert!(after_first::<Converted>("", true).0.contains(r#"loses {"note"}"#));
    assert!(after_first::<Aliased>("", false).0.contains("has no sample"));
}

#[test]
fn breaking_changes_fail_and_add_no_sample() {
    event!(Required { euros: u64, note: String, sku: u8 }, "a/price");
    event!(Optional { euros: u64, remark: Option<String> }, "a/price");
    event!(Unconverted { euros: u64, note: String }, "a/price", {
        const VERSION: u32 = 2;
    });
    event!(Renamed { euros: u64, note: String }, "cost");
    for ((problem, files), expected) in [
        (after_first::<Required>("", true), "missing field `sku`"),
        (after_first::<Optional>("", true), r#"loses {"note"}"#),
        (after_first::<Unconverted>("", true), "no handler for version 1"),
        (after_first::<Renamed>("", true), "no example has this name"),
    ] {
        assert!(problem.contains(expected) && problem.contains("v1-1.json"), "{problem}");
        assert_eq!(files, 1);
    }
}

#[test]
fn finds_a_lost_field_of_protobuf() {
    let message = |bytes| json!({"$encoding": "application/protobuf", "$base64": bytes});
    // 1: { 1: 1, 2: 2 }, and the same without the last field.
    let (both, first) = (message("CgQIARAC"), message("CgIIAQ=="));
    let reread = |it: &Value| Ok(if it.is_null() { Value::Null } else { first.clone() });
    assert_eq!(Vec::from_iter(fields::lost(&both, true, reread).unwrap()), ["1.2"]);
}

#[test]
fn neither_a_varying_default_nor_a_panic_hides_a_loss() {
    let clock = std::cell::Cell::new(0);
    let reread = |it: &Value| {
        let number: u8 = it["number"].as_str().unwrap().parse().unwrap();
        Ok(json!({"number": number, "time": clock.replace(clock.get() + 1)}))
    };
    let lost = fields::lost(&json!({"number": "42", "note": "a"}), false, reread);
    assert_eq!(Vec::from_iter(lost.unwrap()), ["note"]);
}

#[test]
fn a_change_that_only_messagepack_shows_fails() {
    event!(Compact { id: uuid::Uuid }, "user");
    event!(Text { id: String }, "user");
    let folder = tempfile::tempdir().unwrap();
    assert!(
        Samples::new(folder.path())
            .event(&Compact { id: uuid::Uuid::max() })
            .problems(true)
            .is_empty()
    );
    let problem = Samples::new(folder.path()).event(&Text::default()).problems(true).concat();
    assert!(problem.contains("as msgpack"), "{problem}");
}

#[test]
fn checks_the_content_of_a_sealed_field_with_its_own_example() {
    #[derive(Default, Serialize, Deserialize)]
    struct AnySealed(Value);
    impl<T> postrider_patterns::codec::SealedContent<T> for AnySealed {}
    event!(Moved { address: AnySealed }, "moved");
    event!(Address { street: String }, "");
    event!(Optional { street: String, zip: Option<u32> }, "");
    event!(Required { street: String, zip: u32 }, "");
    for (encoding, is_readable) in [("sealed", false), ("plain", true)] {
        let encoding = format!("application/vnd.postrider.{encoding}");
        // `{"street":"a"}`
        let address = AnySealed(json!({"$encoding": encoding, "$base64": "eyJzdHJlZXQiOiJhIn0="}));
        let (folder, moved) = (tempfile::tempdir().unwrap(), Moved { address });
        let samples = || Samples::new(folder.path()).event(&moved);
        let required =
            || samples().sealed(&moved.address, &Required::default()).problems(false).concat();
        assert!(samples().problems(true).concat().contains(r#"field "address""#));
        // A sample from before its field had an example.
        samples().examples[0].save(&mut BTreeSet::new(), true).unwrap();
        assert_eq!(required().contains("missing field `zip`"), is_readable);

        let first = samples().sealed(&moved.address, &Address::default());
        assert!(first.problems(true).is_empty());
        assert!(samples().sealed(&moved.address, &Optional::default()).problems(true).is_empty());
        assert!(required().contains("missing field `zip`"));
    }
}
