//! The rules of a router.
//!
//! Rules are data instead of closures, so that they can be sent and stored.

use std::{collections::HashSet, io};

use postrider_core::{Address, Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

use super::{
    condition::Condition,
    inbound::Inbound,
    route::{Route, check_routes},
};
use crate::{
    error::{HandlerError, codes},
    message::Naming,
};

/// Sizes are measured as JSON, because conditions can be nested.
pub(super) const MAX_RULES: usize = 1_000;
const MAX_RULE_BYTES: usize = 64 * 1024;
pub(super) const MAX_TABLE_BYTES: usize = 1024 * 1024;

/// Forwards messages that match a condition.
///
/// # Example
///
/// ```
/// use postrider::routing::{Condition, Field, Route, Rule};
///
/// let rule = Rule::new("large", Condition::at_least(Field::body("total"), 100), [
///     Route::queue("large_orders"),
///     Route::exchange("audit", "order.large"),
/// ]);
/// assert_eq!(rule.to.len(), 2);
/// ```
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    /// Name of the rule, unique in its table.
    pub name: String,
    /// The condition.
    pub when: Condition,
    /// Destinations. Each receives a copy.
    pub to: Vec<Route>,
}

impl Rule {
    /// Creates a rule.
    pub fn new(
        name: impl Into<String>,
        when: Condition,
        to: impl IntoIterator<Item = Route>,
    ) -> Self {
        Self { name: name.into(), when, to: to.into_iter().collect() }
    }
}

/// Which matching rules apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Matching {
    /// Only the first matching rule.
    #[default]
    First,
    /// All matching rules. Each destination receives one copy.
    All,
}

/// What happens to messages without a matching rule.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Otherwise {
    /// They are dead-lettered with the code [`NO_ROUTE`](crate::codes::NO_ROUTE).
    #[default]
    DeadLetter,
    /// They are dropped and counted.
    Drop,
    /// They go to these routes.
    Send(Vec<Route>),
}

/// The rules and options of a router, which can be [changed at run time](super::Router::controlled).
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RoutingTable {
    /// Number of changes. Each [`ChangeRules`](super::ChangeRules) request increases it by one.
    pub version: u64,
    /// Which matching rules apply.
    pub matching: Matching,
    /// The rules, in order.
    pub rules: Vec<Rule>,
    /// What happens to messages without a matching rule.
    pub otherwise: Otherwise,
}

impl RoutingTable {
    /// Checks the table.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for an invalid or duplicate rule, more than 1,000 rules, a rule with more than 100
    /// routes, a rule over 64 KiB, or a table over 1 MiB. Sizes are measured as JSON.
    pub fn check(&self) -> Result<()> {
        let invalid = |why: String| Err(Error::new(ErrorKind::Invalid, "route", why));
        if self.rules.len() > MAX_RULES {
            return invalid(format!("a table has at most {MAX_RULES} rules"));
        }
        let mut names = HashSet::new();
        for rule in &self.rules {
            if rule.name.is_empty() || !names.insert(rule.name.as_str()) {
                return invalid(format!("the rule name '{}' is empty or not unique", rule.name));
            }
            rule.when.check().map_err(|error| error.with_context("rule", rule.name.clone()))?;
            check_routes(&rule.to)
                .map_err(|error| error.with_context("rule", rule.name.clone()))?;
            let bytes = json_bytes(rule)?;
            if bytes > MAX_RULE_BYTES {
                let name: String = rule.name.chars().take(100).collect();
                return invalid(format!(
                    "the rule '{name}' exceeds the maximum of {MAX_RULE_BYTES} bytes"
                ));
            }
        }
        if let Otherwise::Send(routes) = &self.otherwise {
            check_routes(routes)?;
        }
        let bytes = json_bytes(self)?;
        if bytes > MAX_TABLE_BYTES {
            return invalid(format!("the table exceeds the maximum of {MAX_TABLE_BYTES} bytes"));
        }
        Ok(())
    }

    /// Returns whether the table was never changed and has no destinations.
    pub(super) fn is_blank(&self) -> bool {
        self.version == 0 && self.rules.is_empty() && self.otherwise == Otherwise::DeadLetter
    }

    /// The list is empty if the message is dropped.
    pub(super) fn choose(
        &self,
        inbound: &Inbound,
        naming: &Naming,
    ) -> std::result::Result<Vec<Address>, HandlerError> {
        let mut chosen = Vec::new();
        let mut found = false;
        for rule in &self.rules {
            if rule.when.holds(inbound)? {
                found = true;
                add(&mut chosen, &rule.to, inbound, naming)?;
                if self.matching == Matching::First {
                    break;
                }
            }
        }
        if !found {
            self.otherwise.choose(&mut chosen, inbound, naming)?;
        }
        Ok(chosen)
    }
}

impl Otherwise {
    pub(super) fn choose(
        &self,
        chosen: &mut Vec<Address>,
        inbound: &Inbound,
        naming: &Naming,
    ) -> std::result::Result<(), HandlerError> {
        match self {
            Self::Drop => Ok(()),
            Self::Send(routes) => add(chosen, routes, inbound, naming),
            Self::DeadLetter => {
                Err(HandlerError::unsupported("no rule matches the message")
                    .with_code(codes::NO_ROUTE))
            }
        }
    }
}

fn add(
    chosen: &mut Vec<Address>,
    routes: &[Route],
    inbound: &Inbound,
    naming: &Naming,
) -> std::result::Result<(), HandlerError> {
    for route in routes {
        let address = route.address(inbound, naming)?;
        if !chosen.contains(&address) {
            chosen.push(address);
        }
    }
    Ok(())
}

fn json_bytes<T: Serialize>(value: &T) -> Result<usize> {
    let mut bytes = ByteCounter(0);
    match serde_json::to_writer(&mut bytes, value) {
        Ok(()) => Ok(bytes.0),
        Err(error) => Err(Error::new(ErrorKind::Invalid, "route", error.to_string())),
    }
}

struct ByteCounter(usize);

impl io::Write for ByteCounter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::{Field, Partitioner, route::MAX_ROUTES};

    fn table(rules: Vec<Rule>) -> RoutingTable {
        RoutingTable { rules, ..Default::default() }
    }

    fn rule(name: &str, when: Condition) -> Rule {
        Rule::new(name, when, [Route::queue("q")])
    }

    #[test]
    fn limits_the_number_of_rules_and_routes() {
        let rules = |number: usize| {
            let names = 0..number;
            table(names.map(|name| rule(&name.to_string(), Condition::Always)).collect())
        };
        rules(MAX_RULES).check().unwrap();
        assert!(rules(MAX_RULES + 1).check().is_err());
        let routes = vec![Route::queue("q"); MAX_ROUTES + 1];
        assert!(table(vec![Rule::new("wide", Condition::Always, routes)]).check().is_err());
    }

    #[test]
    fn limits_the_size_of_a_rule() {
        let long = || "x".repeat(MAX_RULE_BYTES);
        let text = |length| Condition::equals(Field::Type, "x".repeat(length));
        table(vec![rule("fits", text(MAX_RULE_BYTES - 100))]).check().unwrap();
        let lanes = Partitioner::new("lanes", 2).unwrap();
        let far = Route::partition(lanes, Field::header("x".repeat(MAX_RULE_BYTES / 50)));
        for heavy in [
            rule("long text", text(MAX_RULE_BYTES)),
            rule("long name of a header", Condition::Exists(Field::header(long()))),
            rule("long path", Condition::Exists(Field::Body(vec!["x".to_owned(); 40_000]))),
            rule("many texts", Condition::Any(vec![text(100); 900])),
            rule("many values", Condition::OneOf(Field::Type, vec!["x".repeat(99).into(); 900])),
            rule("nested", (0..9).fold(text(60_000), |inner, _| inner.or(text(1_000)).negated())),
            Rule::new("many routes", Condition::Always, vec![far; MAX_ROUTES]),
            rule(&long(), Condition::Always),
        ] {
            let name = heavy.name.chars().take(30).collect::<String>();
            let error = table(vec![heavy]).check().unwrap_err();
            assert!(error.to_string().contains("65536 bytes"), "{name}: {error}");
        }
    }

    #[test]
    fn limits_the_size_of_a_table() {
        let text = || Condition::equals(Field::Type, "x".repeat(61_000));
        let rules = |number: usize| {
            let names = 0..number;
            table(names.map(|name| rule(&name.to_string(), text())).collect())
        };
        rules(17).check().unwrap();
        assert!(rules(18).check().unwrap_err().to_string().contains("1048576 bytes"));
        let far = Route::exchange("e", "k".repeat(200));
        let otherwise = Otherwise::Send(vec![far; MAX_ROUTES]);
        assert!(RoutingTable { otherwise, ..rules(17) }.check().is_err());
    }

    #[test]
    fn rejects_fields_without_a_text_form() {
        let empty = || Field::Body(vec!["a".to_owned(), String::new()]);
        let lanes = Partitioner::new("lanes", 2).unwrap();
        for wrong in [
            rule("a", Condition::Exists(empty())),
            rule("b", Condition::below(Field::header(""), 1).negated()),
            Rule::new("c", Condition::Always, [Route::partition(lanes, Field::body("a..b"))]),
        ] {
            assert!(table(vec![wrong.clone()]).check().is_err(), "{wrong:?}");
        }
    }
}
