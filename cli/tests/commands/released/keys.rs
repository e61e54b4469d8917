//! Collects the keys of JSON, and compares them with those of the last release.

use std::{collections::BTreeSet, env, fs, path::Path};

use serde_json::Value;

use super::lists::assert_kept;

/// Lines such as `sagas list: [].id`.
#[derive(Default)]
pub(super) struct Keys(BTreeSet<String>);

impl Keys {
    /// Adds the keys of what `source` has printed, and returns its value.
    #[track_caller]
    pub(super) fn add(&mut self, source: &str, json: &str) -> Value {
        let value = serde_json::from_str(json).expect(source);
        self.add_below(&format!("{source}: "), &value);
        value
    }

    fn add_below(&mut self, path: &str, value: &Value) {
        match value {
            Value::Object(fields) => {
                for (name, value) in fields {
                    let path = format!("{path}.{name}");
                    self.add_below(&path, value);
                    self.0.insert(path);
                }
            }
            Value::Array(items) => {
                items.iter().for_each(|item| self.add_below(&format!("{path}[]"), item));
            }
            _ => {}
        }
    }

    /// Saves the keys instead if `dev/releases/interfaces/write` runs the test.
    pub(super) fn assert_include(self, list: &str) {
        if let Some(folder) = env::var_os("POSTRIDER_RECORD_KEYS") {
            let lines: String = self.0.into_iter().map(|line| line + "\n").collect();
            return fs::write(Path::new(&folder).join(list), lines).unwrap();
        }
        assert_kept("json_key", list, |key| self.0.contains(key));
    }
}
