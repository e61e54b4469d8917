//! The list of behaviours that do not apply to a harness. [`main_with_list`](super::main_with_list) describes the format.

use std::{collections::BTreeMap, fmt::Write};

use super::Need;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Unsupported,
    Optional,
    Skipped,
}

#[derive(Debug)]
struct Entry<'a> {
    kind: Kind,
    reason: &'a str,
    /// A name, or its beginning and `*`.
    pattern: &'a str,
}

impl Entry<'_> {
    fn matches(&self, name: &str) -> bool {
        self.pattern.strip_suffix('*').map_or(self.pattern == name, |it| name.starts_with(it))
    }
}

/// The entries of one harness.
#[derive(Debug)]
pub(crate) struct Exceptions<'a>(Vec<Entry<'a>>);

impl<'a> Exceptions<'a> {
    /// Fails for a malformed line, also in the section of another harness.
    pub(crate) fn parse(list: &'a str, harness: &str) -> Result<Self, String> {
        let (mut entries, mut is_own, mut group) = (Vec::new(), None::<bool>, None);
        for (number, line) in (1..).zip(list.lines()) {
            let (invalid, text) = (|why| format!("line {number} of the list {why}"), line.trim());
            if text.is_empty() || text.starts_with('#') {
                continue;
            }
            if line.starts_with(char::is_whitespace) {
                let (Some(is_own), Some((kind, reason))) = (is_own, group) else {
                    return Err(invalid("names a behaviour without a harness and a reason"));
                };
                entries.extend(is_own.then_some(Entry { kind, reason, pattern: text }));
            } else if let Some(names) = text.strip_prefix('[').and_then(|it| it.strip_suffix(']')) {
                (is_own, group) = (Some(names.split_whitespace().any(|it| it == harness)), None);
            } else {
                let (kind, reason) = text.split_once(':').unwrap_or((text, ""));
                let kind = match kind {
                    "unsupported" => Kind::Unsupported,
                    "optional" => Kind::Optional,
                    "skipped" => Kind::Skipped,
                    _ => {
                        return Err(invalid("must begin with unsupported, optional or skipped"));
                    }
                };
                if reason.is_empty() {
                    return Err(invalid("has no reason"));
                }
                group = Some((kind, reason.trim()));
            }
        }
        Ok(Self(entries))
    }

    fn find(&self, kind: Kind, name: &str) -> Option<&Entry<'a>> {
        self.0.iter().find(|entry| entry.kind == kind && entry.matches(name))
    }

    pub(crate) fn reason_not_to_run(&self, name: &str) -> Option<&'a str> {
        let entry = self.find(Kind::Skipped, name).or_else(|| self.find(Kind::Unsupported, name));
        entry.map(|entry| entry.reason)
    }

    /// Compares the list with all behaviours, each with its unmet needs. Returns the differences.
    pub(crate) fn compare(&self, behaviours: &[(&str, Vec<Need>)]) -> Result<(), String> {
        let mut report = String::new();
        for entry in self.0.iter().filter(|it| !behaviours.iter().any(|(name, _)| it.matches(name)))
        {
            let _ = writeln!(report, "{} is listed, but does not exist", entry.pattern);
        }
        let mut unlisted = BTreeMap::<_, Vec<_>>::new();
        for (name, missing) in behaviours {
            let is = |kind| self.find(kind, name).is_some();
            // Capabilities do not depend on the servers that run.
            let is_optional =
                is(Kind::Optional) && missing.iter().all(|need| matches!(need, Need::Fault(_)));
            let listed = self.find(Kind::Unsupported, name);
            if missing.is_empty() && listed.is_some() {
                let _ = writeln!(report, "{name} is listed as unsupported, but applies");
            } else if !(is_optional || is(Kind::Unsupported) || is(Kind::Skipped))
                && let Some(need) = missing.first()
            {
                unlisted.entry(need.to_string()).or_default().push(*name);
            }
        }
        if !unlisted.is_empty() {
            report += "these behaviours do not apply; restore what they need, or list them:\n";
        }
        for (need, names) in unlisted {
            let _ = writeln!(report, "unsupported: needs {need}\n    {}", names.join("\n    "));
        }
        if report.is_empty() { Ok(()) } else { Err(report) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Fault;

    const LIST: &str = "# A comment.
[one two]
unsupported: no direct replies
    direct::*
[one]
optional: only with a cluster
    node::stops
skipped: too slow
    load::million
";

    const NODE: Need = Need::Fault(Fault::NodeOutage);

    fn compare(harness: &str, direct: &[Need], node: &[Need]) -> Result<(), String> {
        Exceptions::parse(LIST, harness)?.compare(&[
            ("direct::first", vec![Need::DirectReplies]),
            ("direct::second", direct.to_vec()),
            ("node::stops", node.to_vec()),
            ("load::million", Vec::new()),
        ])
    }

    #[test]
    fn optional_behaviours_may_lack_faults_but_no_capabilities() {
        assert_eq!(compare("one", &[Need::DirectReplies], &[]), Ok(()));
        assert_eq!(compare("one", &[Need::DirectReplies], &[NODE]), Ok(()));
        let report = compare("one", &[Need::DirectReplies], &[Need::Topology, NODE]).unwrap_err();
        assert!(report.ends_with("unsupported: needs Topology\n    node::stops\n"), "{report}");
    }

    #[test]
    fn reports_unlisted_applicable_and_unknown_behaviours() {
        let report = compare("two", &[], &[NODE]).unwrap_err();
        assert!(
            report.contains("direct::second is listed as unsupported, but applies"),
            "{report}"
        );
        assert!(report.contains("needs fault NodeOutage\n    node::stops"), "{report}");
        assert!(compare("three", &[], &[]).unwrap_err().contains("direct::first"));
        let report = Exceptions::parse(LIST, "two").unwrap().compare(&[]).unwrap_err();
        assert_eq!(report, "direct::* is listed, but does not exist\n");
    }

    #[test]
    fn skips_only_for_the_named_harness() {
        let reason =
            |harness, name| Exceptions::parse(LIST, harness).unwrap().reason_not_to_run(name);
        assert_eq!(reason("one", "load::million"), Some("too slow"));
        assert_eq!((reason("two", "load::million"), reason("one", "node::stops")), (None, None));
    }

    #[test]
    fn refuses_malformed_lines() {
        for list in ["[a]\n  name", "[a]\nskipped: ", "[a]\nslow: why", "skipped: why\n  name"] {
            assert!(Exceptions::parse(list, "b").unwrap_err().starts_with("line 2"), "{list}");
        }
    }
}
