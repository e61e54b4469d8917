//! Names of the differences that the comparison ignores.

pub(super) const CLASSIC_ATTEMPTS: &str = "classic-attempts";
pub(super) const CONSUMER_COUNT: &str = "consumer-count";
pub(super) const COUNTED_RELEASE: &str = "counted-release";
pub(super) const DEAD_LETTER_ATTEMPTS: &str = "dead-letter-attempts";
pub(super) const DELETED_QUEUE: &str = "deleted-queue";
pub(super) const REJECT_REASON: &str = "reject-reason";

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn code_and_documentation_name_the_same_differences() {
        let documentation = include_str!("README.md");
        let documented: BTreeSet<_> = documentation
            .lines()
            .filter_map(|line| line.strip_prefix("| `")?.split('`').next())
            .collect();
        let code = [
            include_str!("mod.rs"),
            include_str!("generate.rs"),
            include_str!("executor.rs"),
            include_str!("executor/skip.rs"),
        ]
        .concat()
        .to_lowercase();
        let avoided = code.split("difference `").skip(1).filter_map(|rest| rest.split('`').next());
        let ignored = [
            CLASSIC_ATTEMPTS,
            CONSUMER_COUNT,
            COUNTED_RELEASE,
            DEAD_LETTER_ATTEMPTS,
            DELETED_QUEUE,
            REJECT_REASON,
        ];
        assert_eq!(avoided.chain(ignored).collect::<BTreeSet<_>>(), documented);
    }
}
