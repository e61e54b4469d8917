use std::{borrow::Cow, cmp::Ordering};

use postrider_core::HeaderValue;

use super::Value;
use crate::{codec::compact, message::format_time};

#[derive(Debug, Clone, PartialEq)]
pub(super) enum FieldValue<'a> {
    Null,
    Bool(bool),
    Int(i128),
    Float(f64),
    Text(Cow<'a, str>),
    /// Bytes, lists, maps and extensions, which cannot be compared.
    Opaque,
}

impl<'a> FieldValue<'a> {
    pub(super) fn text(text: &'a str) -> Self {
        Self::Text(Cow::Borrowed(text))
    }

    /// UUIDs and addresses are text, so that a message takes the same route in both codecs.
    pub(super) fn in_body(value: &'a Value) -> Self {
        let text = compact::uuid(value).or_else(|| compact::tagged_address(value));
        text.map_or_else(|| value.into(), |text| Self::Text(text.into()))
    }

    pub(super) fn as_text(&self) -> Option<&str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    /// Returns `None` if the types differ, except for integers and floats.
    pub(super) fn compare(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Null, Self::Null) => Some(Ordering::Equal),
            (Self::Bool(one), Self::Bool(other)) => Some(one.cmp(other)),
            (Self::Int(one), Self::Int(other)) => Some(one.cmp(other)),
            (Self::Text(one), Self::Text(other)) => Some(one.cmp(other)),
            (Self::Float(one), Self::Float(other)) => one.partial_cmp(other),
            (Self::Int(one), Self::Float(other)) => compare_mixed(*one, *other),
            (Self::Float(one), Self::Int(other)) => {
                compare_mixed(*other, *one).map(Ordering::reverse)
            }
            _ => None,
        }
    }
}

/// Does not convert the integer to a float, which could round it.
fn compare_mixed(whole: i128, float: f64) -> Option<Ordering> {
    if float.is_nan() {
        return None;
    }
    // The saturating cast stays correct for 64-bit integers.
    #[expect(clippy::cast_possible_truncation, reason = "it saturates")]
    let below = float.floor() as i128;
    Some(whole.cmp(&below).then(if float.fract() == 0.0 {
        Ordering::Equal
    } else {
        Ordering::Less
    }))
}

impl<'a> From<&'a Value> for FieldValue<'a> {
    fn from(value: &'a Value) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Bool(value) => Self::Bool(*value),
            Value::Int(number) => Self::Int((*number).into()),
            Value::Large(number) => Self::Int((*number).into()),
            Value::Float(number) => Self::Float(*number),
            Value::Text(text) => Self::text(text),
            Value::Bytes(_) | Value::List(_) | Value::Map(_) | Value::Extension(..) => Self::Opaque,
        }
    }
}

impl<'a> From<&'a HeaderValue> for FieldValue<'a> {
    fn from(value: &'a HeaderValue) -> Self {
        match value {
            HeaderValue::Bool(value) => Self::Bool(*value),
            HeaderValue::Int(number) => Self::Int((*number).into()),
            HeaderValue::Float(number) => Self::Float(*number),
            HeaderValue::Text(text) => Self::text(text),
            HeaderValue::Timestamp(moment) => Self::Text(format_time(*moment).into()),
            _ => Self::Opaque,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compares_integers_and_floats_exactly() {
        let compare =
            |one: Value, other: Value| FieldValue::from(&one).compare(&FieldValue::from(&other));
        assert_eq!(compare(1.into(), 1.0.into()), Some(Ordering::Equal));
        assert_eq!(compare(1.into(), 1.5.into()), Some(Ordering::Less));
        assert_eq!(compare(2.into(), 1.5.into()), Some(Ordering::Greater));
        assert_eq!(compare((-2).into(), (-1.5).into()), Some(Ordering::Less));
        assert_eq!(compare((-1).into(), (-1.5).into()), Some(Ordering::Greater));
        assert_eq!(compare(Value::Large(u64::MAX), (-1).into()), Some(Ordering::Greater));
        let (odd, even) = ((1_i64 << 53) + 1, ((1_i64 << 53) as f64).into());
        assert_eq!(compare(odd.into(), even), Some(Ordering::Greater));
        assert_eq!(compare(1.into(), f64::INFINITY.into()), Some(Ordering::Less));
        assert_eq!(compare(1.into(), f64::NAN.into()), None);
        assert_eq!(compare(1.into(), "1".into()), None);
    }
}
