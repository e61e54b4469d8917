//! JSON for edits, which keeps the order of fields and the digits of numbers.

use std::borrow::Cow;

use serde::{Serialize, Serializer};
use serde_json::{Result, value::RawValue};

use super::json_text::{JsonText, Tokens, unquote};

/// A value within [`MAX_DEPTH`](super::MAX_DEPTH), so recursion over it is bounded.
pub(crate) enum JsonTree<'a> {
    Scalar(&'a RawValue),
    List(Vec<Self>),
    Object(Vec<(Cow<'a, str>, Self)>),
}

impl<'a> JsonTree<'a> {
    pub(crate) fn new(raw: &'a RawValue) -> Result<Self> {
        let tokens = JsonText::new(raw)?.tokens;
        Self::read(tokens.next().unwrap_or_default(), &tokens)
    }

    fn read(first: &'a str, rest: &Tokens<'a>) -> Result<Self> {
        // Room for four values, as by default, would multiply the memory of nested lists.
        match first {
            "[" => {
                let mut items = Vec::with_capacity(1);
                while let Some(item) = rest.next() {
                    items.push(Self::read(item, rest)?);
                }
                Ok(Self::List(items))
            }
            "{" => {
                let mut fields = Vec::with_capacity(1);
                while let Some(name) = rest.next() {
                    fields
                        .push((unquote(name)?, Self::read(rest.next().unwrap_or_default(), rest)?));
                }
                Ok(Self::Object(fields))
            }
            _ => serde_json::from_str(first).map(Self::Scalar),
        }
    }

    /// Returns the items of a list that has two.
    pub(crate) fn as_pair(&self) -> Option<&[Self; 2]> {
        if let Self::List(items) = self { items[..].try_into().ok() } else { None }
    }
}

impl Serialize for JsonTree<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> std::result::Result<S::Ok, S::Error> {
        match self {
            Self::Scalar(raw) => raw.serialize(to),
            Self::List(items) => to.collect_seq(items),
            Self::Object(fields) => {
                to.collect_map(fields.iter().map(|(name, value)| (name, value)))
            }
        }
    }
}
