use std::cmp::Ordering;

use postrider_core::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

use super::{Value, field::Field, field_value::FieldValue, inbound::Inbound};
use crate::{error::HandlerError, pubsub::matches_pattern};

/// Maximum number and depth of nested conditions. Each value of [`Condition::OneOf`] counts as a condition.
const MAX_CONDITIONS: usize = 1_000;
const MAX_DEPTH: usize = 32;

/// A condition for messages. It is serialized as a map with the name of the condition as its key.
///
/// Conditions on a missing field are false, except [`Not`](Self::Not). Values of different types are never equal,
/// greater or less; all numbers have the same type. Conditions are evaluated from left to right as far as necessary.
///
/// # Example: a condition as data
///
/// ```
/// use postrider::routing::{Condition, Field};
///
/// let large = Condition::equals(Field::Type, "order.placed")
///     .and(Condition::at_least(Field::body("order.total"), 100));
/// let json = r#"{"all":[{"equals":["type","order.placed"]},{"at_least":["body.order.total",100]}]}"#;
/// assert_eq!(serde_json::to_string(&large)?, json);
/// assert_eq!(serde_json::from_str::<Condition>(json)?, large);
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Condition {
    /// Matches all messages.
    Always,
    /// The field exists and is not null.
    Exists(Field),
    /// The field equals the value.
    Equals(Field, Value),
    /// The field equals one of the values.
    OneOf(Field, Vec<Value>),
    /// The field is at most the value.
    AtMost(Field, Value),
    /// The field is less than the value.
    Below(Field, Value),
    /// The field is at least the value.
    AtLeast(Field, Value),
    /// The field is greater than the value.
    Above(Field, Value),
    /// The field starts with this.
    StartsWith(Field, String),
    /// The field ends with this.
    EndsWith(Field, String),
    /// The field contains this.
    Contains(Field, String),
    /// The field matches this pattern of a topic exchange: `*` is one word, `#` any number of words.
    Matches(Field, String),
    /// All conditions hold.
    All(Vec<Self>),
    /// At least one condition holds.
    Any(Vec<Self>),
    /// The condition does not hold.
    Not(Box<Self>),
}

impl Condition {
    /// Tests whether a field equals a value.
    pub fn equals(field: Field, value: impl Into<Value>) -> Self {
        Self::Equals(field, value.into())
    }

    /// Tests whether a field is at least a value.
    pub fn at_least(field: Field, value: impl Into<Value>) -> Self {
        Self::AtLeast(field, value.into())
    }

    /// Tests whether a field is less than a value.
    pub fn below(field: Field, value: impl Into<Value>) -> Self {
        Self::Below(field, value.into())
    }

    /// Tests the message type.
    pub fn is_type(message_type: impl Into<String>) -> Self {
        Self::equals(Field::Type, message_type.into())
    }

    /// Tests whether a header has this value.
    pub fn has_header(name: impl Into<String>, value: impl Into<Value>) -> Self {
        Self::equals(Field::header(name), value)
    }

    /// Requires both conditions.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        match self {
            Self::All(mut all) => {
                all.push(other);
                Self::All(all)
            }
            one => Self::All(vec![one, other]),
        }
    }

    /// Requires one of the conditions.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        match self {
            Self::Any(mut any) => {
                any.push(other);
                Self::Any(any)
            }
            one => Self::Any(vec![one, other]),
        }
    }

    /// Negates the condition.
    #[must_use]
    pub fn negated(self) -> Self {
        Self::Not(Box::new(self))
    }

    /// Returns whether a message matches.
    ///
    /// # Errors
    ///
    /// If the body is needed and cannot be decoded, or the evaluation exceeds the limit of a router.
    pub fn holds(&self, inbound: &Inbound) -> std::result::Result<bool, HandlerError> {
        let ordering = |field: &Field, value| {
            let found_value = field.read_field(inbound)?;
            Ok::<_, HandlerError>(
                found_value.and_then(|found_value| found_value.compare(&FieldValue::from(value))),
            )
        };
        let text = |field: &Field, predicate: &dyn Fn(&str) -> bool| {
            let found_value = field.read_field(inbound)?;
            Ok::<_, HandlerError>(
                found_value.as_ref().and_then(FieldValue::as_text).is_some_and(predicate),
            )
        };
        // For conditions that search the whole text, `times` times.
        let searched = |field: &Field, times: usize, predicate: &dyn Fn(&str) -> bool| {
            let found_value = field.read_field(inbound)?;
            let Some(text) = found_value.as_ref().and_then(FieldValue::as_text) else {
                return Ok(false);
            };
            inbound.spend(text.len().saturating_mul(times))?;
            Ok(predicate(text))
        };
        inbound.spend(1)?;
        match self {
            Self::Always => Ok(true),
            Self::Exists(field) => Ok(field
                .read_field(inbound)?
                .is_some_and(|found_value| found_value != FieldValue::Null)),
            Self::Equals(field, value) => Ok(ordering(field, value)?.is_some_and(Ordering::is_eq)),
            Self::OneOf(field, values) => {
                let Some(found_value) = field.read_field(inbound)? else { return Ok(false) };
                inbound.spend(values.len())?;
                let equals = |value| {
                    found_value.compare(&FieldValue::from(value)).is_some_and(Ordering::is_eq)
                };
                Ok(values.iter().any(equals))
            }
            Self::AtMost(field, value) => Ok(ordering(field, value)?.is_some_and(Ordering::is_le)),
            Self::Below(field, value) => Ok(ordering(field, value)?.is_some_and(Ordering::is_lt)),
            Self::AtLeast(field, value) => Ok(ordering(field, value)?.is_some_and(Ordering::is_ge)),
            Self::Above(field, value) => Ok(ordering(field, value)?.is_some_and(Ordering::is_gt)),
            Self::StartsWith(field, with) => text(field, &|text| text.starts_with(with)),
            Self::EndsWith(field, with) => text(field, &|text| text.ends_with(with)),
            Self::Contains(field, part) => searched(field, 1, &|text| text.contains(part)),
            Self::Matches(field, pattern) => {
                let words = pattern.split('.').count();
                searched(field, words, &|text| matches_pattern(pattern, text))
            }
            Self::All(all) => {
                for condition in all {
                    if !condition.holds(inbound)? {
                        return Ok(false);
                    }
                }
                Ok(true)
            }
            Self::Any(any) => {
                for condition in any {
                    if condition.holds(inbound)? {
                        return Ok(true);
                    }
                }
                Ok(false)
            }
            Self::Not(condition) => Ok(!condition.holds(inbound)?),
        }
    }

    const fn field(&self) -> Option<&Field> {
        match self {
            Self::Exists(field)
            | Self::Equals(field, _)
            | Self::OneOf(field, _)
            | Self::AtMost(field, _)
            | Self::Below(field, _)
            | Self::AtLeast(field, _)
            | Self::Above(field, _)
            | Self::StartsWith(field, _)
            | Self::EndsWith(field, _)
            | Self::Contains(field, _)
            | Self::Matches(field, _) => Some(field),
            Self::Always | Self::All(_) | Self::Any(_) | Self::Not(_) => None,
        }
    }

    /// Rejects conditions that are too large or can never match.
    pub(super) fn check(&self) -> Result<()> {
        let mut left = MAX_CONDITIONS;
        self.check_within(&mut left, MAX_DEPTH)
    }

    fn check_within(&self, left: &mut usize, depth: usize) -> Result<()> {
        let invalid = |why: String| Err(Error::new(ErrorKind::Invalid, "condition", why));
        let Some(deeper) = depth.checked_sub(1) else {
            return invalid(format!("conditions are nested more than {MAX_DEPTH} levels deep"));
        };
        let weight = if let Self::OneOf(_, values) = self { values.len().max(1) } else { 1 };
        let Some(rest) = left.checked_sub(weight) else {
            return invalid(format!("a rule has at most {MAX_CONDITIONS} conditions and values"));
        };
        *left = rest;
        self.field().map_or(Ok(()), Field::check)?;
        let scalar = |value| match FieldValue::from(value) {
            FieldValue::Opaque => {
                invalid("conditions cannot compare bytes, lists and maps".to_owned())
            }
            FieldValue::Float(number) if number.is_nan() => {
                invalid("no value equals NaN".to_owned())
            }
            _ => Ok(()),
        };
        match self {
            Self::Equals(_, value)
            | Self::AtMost(_, value)
            | Self::Below(_, value)
            | Self::AtLeast(_, value)
            | Self::Above(_, value) => scalar(value),
            Self::OneOf(_, values) => values.iter().try_for_each(scalar),
            Self::All(several) | Self::Any(several) => {
                several.iter().try_for_each(|one| one.check_within(left, deeper))
            }
            Self::Not(one) => one.check_within(left, deeper),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use postrider_core::{Address, DeliveryInfo, Envelope, Message};

    use super::*;
    use crate::{codec::Limits, error::codes};

    fn inbound(message: Message) -> Inbound {
        let envelope = Envelope::new(Address::exchange("shop", "order.placed.eu"), message);
        let info = DeliveryInfo::first("orders".into());
        Inbound::new(&Arc::new(envelope), &info, Limits::default())
    }

    fn order() -> Inbound {
        let body = r#"{"order":{"total":1177,"note":null,"lines":[{"sku":"cd-1"}]},"rate":0.5}"#;
        let message = Message::new(body).with_content_type("application/json");
        let message = message.with_type("order.placed").with_priority(7).with_key("customer-4");
        let message = message.with_header("note", postrider_core::HeaderValue::Null);
        inbound(message.with_header("tenant", "north").with_header("tries", 3))
    }

    #[test]
    fn evaluates_each_condition() {
        let order = order();
        for (json, expected) in [
            (r#""always""#, true),
            (r#"{"equals":["type","order.placed"]}"#, true),
            (r#"{"equals":["type","order.paid"]}"#, false),
            (r#"{"equals":["id","x"]}"#, false),
            (r#"{"equals":["body.order.total",1177]}"#, true),
            (r#"{"equals":["body.order.total",1177.0]}"#, true),
            (r#"{"equals":["body.order.total","1177"]}"#, false),
            (r#"{"equals":["body.order.note",null]}"#, true),
            (r#"{"equals":["body.order.lines.0.sku","cd-1"]}"#, true),
            (r#"{"equals":["priority",7]}"#, true),
            (r#"{"equals":["key","customer-4"]}"#, true),
            (r#"{"equals":["exchange","shop"]}"#, true),
            (r#"{"equals":["queue","orders"]}"#, true),
            (r#"{"equals":["header.tenant","north"]}"#, true),
            (r#"{"equals":["header.tries",3]}"#, true),
            (r#"{"exists":"header.tenant"}"#, true),
            (r#"{"exists":"header.other"}"#, false),
            (r#"{"exists":"header.note"}"#, false),
            (r#"{"exists":"body.order"}"#, true),
            (r#"{"exists":"body.order.note"}"#, false),
            (r#"{"one_of":["header.tenant",["south","north"]]}"#, true),
            (r#"{"one_of":["header.tenant",[]]}"#, false),
            (r#"{"at_least":["body.order.total",1177]}"#, true),
            (r#"{"above":["body.order.total",1177]}"#, false),
            (r#"{"below":["body.rate",1]}"#, true),
            (r#"{"at_most":["body.rate",0.49]}"#, false),
            (r#"{"below":["header.tenant",5]}"#, false),
            (r#"{"starts_with":["key","customer-"]}"#, true),
            (r#"{"ends_with":["key","-5"]}"#, false),
            (r#"{"contains":["key","mer-4"]}"#, true),
            (r#"{"contains":["priority","7"]}"#, false),
            (r#"{"matches":["routing_key","order.*.eu"]}"#, true),
            (r#"{"matches":["routing_key","order.*"]}"#, false),
            (r#"{"all":[]}"#, true),
            (r#"{"any":[]}"#, false),
            (r#"{"any":[{"equals":["type","x"]},{"exists":"key"}]}"#, true),
            (r#"{"not":{"exists":"reply_to"}}"#, true),
        ] {
            let condition: Condition = serde_json::from_str(json).unwrap();
            condition.check().unwrap();
            assert_eq!(condition.holds(&order).unwrap(), expected, "{json}");
        }
    }

    #[test]
    fn decodes_the_body_only_when_it_is_needed() {
        let opaque =
            inbound(Message::new("\u{1}").with_content_type("image/png").with_type("cover"));
        let total = Condition::at_least(Field::body("total"), 5);
        assert!(!Condition::is_type("order").and(total.clone()).holds(&opaque).unwrap());
        assert!(Condition::is_type("cover").or(total.clone()).holds(&opaque).unwrap());
        // An undecodable body satisfies neither the condition nor its negation.
        let error = total.negated().holds(&opaque).unwrap_err();
        assert_eq!(error.code(), codes::UNDECODABLE);
    }

    #[test]
    fn stops_at_the_evaluation_limit() {
        let list = |number: usize| {
            let body = format!("{{\"texts\":[\"{}\"]}}", "a.".repeat(number));
            inbound(Message::new(body).with_content_type("application/json"))
        };
        let contains = Condition::Contains(Field::body("texts.0"), "b".to_owned());
        let matches = Condition::Matches(Field::body("texts.0"), "#.b".to_owned());
        for (condition, times) in [(contains, 2), (matches, 3)] {
            let long = list(10_000);
            long.allow(times * 20_000 + 50);
            assert!(!condition.holds(&long).unwrap(), "the body once, and the text");
            assert_eq!(condition.holds(&long).unwrap_err().code(), codes::TOO_COSTLY);
        }
        let never = inbound(Message::new("").with_type("cover"));
        never.allow(500);
        let always = Condition::All(vec![Condition::Always; 600]);
        assert_eq!(always.holds(&never).unwrap_err().code(), codes::TOO_COSTLY);
        never.allow(500);
        let values = Condition::OneOf(Field::Type, vec![Value::Null; 600]);
        assert_eq!(values.holds(&never).unwrap_err().code(), codes::TOO_COSTLY);
    }

    #[test]
    fn rejects_large_conditions_and_values_that_never_match() {
        let nested = |depth| (1..depth).fold(Condition::Always, |inner, _| inner.negated());
        nested(MAX_DEPTH).check().unwrap();
        assert!(nested(MAX_DEPTH + 1).check().is_err());
        let many = |number| Condition::All(vec![Condition::Always; number]);
        many(MAX_CONDITIONS - 1).check().unwrap();
        assert!(many(MAX_CONDITIONS).check().is_err());
        let list = Condition::Equals(Field::Type, Value::List(Vec::new()));
        assert!(list.check().is_err());
        let values = Condition::OneOf(Field::Type, vec![Value::Null; MAX_CONDITIONS + 1]);
        assert!(values.check().is_err());
    }
}
