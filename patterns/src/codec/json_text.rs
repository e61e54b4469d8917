//! Reformats JSON in linear time.
//!
//! `serde_json` validates and prints it. Its `Value` would sort the fields and round large numbers, and its `RawValue` reads a
//! value again at each level. So [`Tokens`] walks the valid text.

use std::{borrow::Cow, cell::Cell, fmt};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{MapAccess, Visitor},
    ser::{Error, SerializeMap, SerializeSeq},
};
use serde_json::value::{RawValue, to_raw_value};

use super::MAX_DEPTH;

/// The spaces of indentation for each byte of compact JSON, and those that any text may have.
const SPACES_PER_BYTE: usize = 3;
const FREE_SPACES: usize = 16 * 1024;

/// The brackets, strings and other scalars of valid JSON.
#[derive(Clone)]
pub(super) struct Tokens<'a>(Cell<&'a str>);

impl<'a> Tokens<'a> {
    /// Returns `None` at the end of a list, an object or the text.
    pub(super) fn next(&self) -> Option<&'a str> {
        let is_gap = |byte: &u8| matches!(byte, b',' | b':' | ..=b' ');
        let text = self.0.take();
        let text = &text[text.as_bytes().iter().position(|byte| !is_gap(byte))?..];
        let bytes = text.as_bytes();
        let length = match bytes[0] {
            b'[' | b']' | b'{' | b'}' => 1,
            b'"' => {
                let mut end = 1;
                while bytes[end] != b'"' {
                    end += if bytes[end] == b'\\' { 2 } else { 1 };
                }
                end + 1
            }
            _ => bytes
                .iter()
                .position(|it| is_gap(it) || matches!(it, b']' | b'}'))
                .unwrap_or(bytes.len()),
        };
        self.0.set(&text[length..]);
        (!matches!(bytes[0], b']' | b'}')).then(|| &text[..length])
    }
}

/// Returns the text of a string token.
pub(super) fn unquote(token: &str) -> serde_json::Result<Cow<'_, str>> {
    if token.contains('\\') {
        serde_json::from_str(token)
    } else {
        Ok(token[1..token.len() - 1].into())
    }
}

/// Valid JSON within [`MAX_DEPTH`], which takes the indentation of its serializer.
pub(super) struct JsonText<'a> {
    pub(super) tokens: Tokens<'a>,
    /// Deeper values stay on one line, because their indentation would be many times their size.
    indented_levels: usize,
}

impl<'a> JsonText<'a> {
    pub(super) fn new(raw: &'a RawValue) -> serde_json::Result<Self> {
        Self::within(raw, 0)
    }

    /// `levels` are the lists and maps around it.
    pub(super) fn within(raw: &'a RawValue, levels: usize) -> serde_json::Result<Self> {
        let tokens = Tokens(Cell::new(raw.get()));
        let (rest, mut counts, mut depth, mut bytes) = (tokens.clone(), [0_usize; MAX_DEPTH], 0, 0);
        loop {
            let token = rest.next();
            (counts[depth], bytes) =
                (counts[depth] + 1, bytes + token.map_or(0, |it| it.len() + 1));
            match token {
                Some("[" | "{") if levels.saturating_add(depth + 1) >= MAX_DEPTH => {
                    return Err(Error::custom(format!(
                        "{MAX_DEPTH} or more levels of lists and maps"
                    )));
                }
                Some("[" | "{") => depth += 1,
                Some(_) => {}
                None if depth == 0 => break,
                None => depth -= 1,
            }
        }
        let mut spaces = 0;
        let fits = |level: &usize| {
            spaces += 2 * level * counts[*level];
            spaces <= SPACES_PER_BYTE * bytes + FREE_SPACES
        };
        Ok(Self { tokens, indented_levels: (1..MAX_DEPTH).take_while(fits).count() })
    }
}

impl Serialize for JsonText<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let rest = &self.tokens.clone();
        Node { first: rest.next().unwrap_or_default(), rest, levels: self.indented_levels }
            .serialize(to)
    }
}

/// The value that begins with a token. Serializing it consumes its other tokens.
struct Node<'a, 'b> {
    first: &'a str,
    rest: &'b Tokens<'a>,
    levels: usize,
}

impl Serialize for Node<'_, '_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Self { first, rest, levels } = *self;
        let inner = |first| Self { first, rest, levels: levels - 1 };
        match first {
            "[" | "{" if levels == 0 => to_raw_value(&Self { levels: MAX_DEPTH, ..*self })
                .map_err(S::Error::custom)?
                .serialize(to),
            "[" => {
                let mut list = to.serialize_seq(None)?;
                while let Some(item) = rest.next() {
                    list.serialize_element(&inner(item))?;
                }
                list.end()
            }
            "{" => {
                let mut object = to.serialize_map(None)?;
                while let Some(name) = rest.next() {
                    object
                        .serialize_entry(&inner(name), &inner(rest.next().unwrap_or_default()))?;
                }
                object.end()
            }
            // Other languages escape all characters beyond ASCII.
            _ if first.starts_with('"') => {
                to.serialize_str(&unquote(first).map_err(S::Error::custom)?)
            }
            _ => serde_json::from_str::<&RawValue>(first).map_err(S::Error::custom)?.serialize(to),
        }
    }
}

/// The fields of a JSON object, in their order.
pub(crate) struct Fields<'a>(pub(crate) Vec<(String, &'a RawValue)>);

impl<'a> Fields<'a> {
    pub(crate) fn get(&self, name: &str) -> Option<&'a RawValue> {
        self.0.iter().find(|(field, _)| field == name).map(|(_, value)| *value)
    }
}

impl Serialize for Fields<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self.0.iter().map(|(name, value)| (name, value)))
    }
}

impl<'de> Deserialize<'de> for Fields<'de> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Fields<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(field) = map.next_entry()? {
            self.0.push(field);
        }
        Ok(self)
    }
}
