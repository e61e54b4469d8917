//! The list of tests that do not apply to a broker; see [`Suite::on`](super::Suite::on).

use std::collections::BTreeMap;

/// What each test needs, by its module and name.
#[derive(Debug)]
pub(super) struct Exceptions<'a>(BTreeMap<(&'a str, &'a str), &'a str>);

impl<'a> Exceptions<'a> {
    /// `known` has the module and name of each test. Other modules belong to other targets or features.
    pub(super) fn parse(text: &'a str, known: &[(&str, &str)]) -> Result<Self, String> {
        let lines = text.lines().map(str::trim);
        let entries = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| {
            let malformed = || format!("write `target::module::test needs …`, not `{line}`");
            let (path, need) = line.split_once(" needs ").ok_or_else(malformed)?;
            let test = path.trim_end().rsplit_once("::").ok_or_else(malformed)?;
            if known.iter().any(|(module, _)| *module == test.0) && !known.contains(&test) {
                return Err(format!("the test `{path}` does not exist; remove its exception"));
            }
            Ok((test, need))
        });
        entries.collect::<Result<_, _>>().map(Self)
    }

    pub(super) fn need_of(&self, module: &'a str, name: &'a str) -> Option<&'a str> {
        self.0.get(&(module, name)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: &[(&str, &str)] = &[("messaging::tasks", "first"), ("messaging::tasks", "second")];

    #[test]
    fn applies_only_to_the_named_test() {
        let text =
            "# Comment\n\nmessaging::tasks::first needs delays\nservice::tasks::second needs more";
        let exceptions = Exceptions::parse(text, KNOWN).unwrap();
        assert_eq!(exceptions.need_of("messaging::tasks", "first"), Some("delays"));
        assert_eq!(exceptions.need_of("messaging::tasks", "second"), None);
    }

    #[test]
    fn refuses_missing_tests_and_reasons() {
        let error = |text| Exceptions::parse(text, KNOWN).unwrap_err();
        assert!(error("messaging::tasks::third needs delays").contains("does not exist"));
        assert!(error("messaging::tasks::first").contains("needs"));
        assert!(error("first needs delays").contains("target::module::test"));
    }
}
