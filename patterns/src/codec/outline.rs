//! Reads the kind of a value and some of its keys, in memory that does not depend on its size.

use std::fmt;

use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor,
};

use super::Scalar;

#[derive(Default)]
pub(crate) enum Outline {
    #[default]
    Null,
    List {
        is_empty: bool,
    },
    /// Only the entries that were asked for.
    Map(Vec<(&'static str, Self)>),
    Other,
}

impl Outline {
    /// Returns whether the value is null or an empty list.
    pub(crate) const fn is_empty(&self) -> bool {
        matches!(self, Self::Null | Self::List { is_empty: true })
    }

    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        let Self::Map(entries) = self else { return None };
        entries.iter().find(|(name, _)| *name == key).map(|(_, value)| value)
    }
}

impl<'de> Deserialize<'de> for Outline {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        KeysByLevel(&[]).deserialize(from)
    }
}

/// The keys to keep in a map, then those to keep in its values, and so on.
#[derive(Clone, Copy)]
pub(super) struct KeysByLevel<'a>(pub(super) &'a [&'a [&'static str]]);

impl<'de> DeserializeSeed<'de> for KeysByLevel<'_> {
    type Value = Outline;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Outline, D::Error> {
        from.deserialize_any(self)
    }
}

macro_rules! other {
    ($($method:ident($type:ty))*) => {$(
        fn $method<E>(self, _: $type) -> Result<Outline, E> {
            Ok(Outline::Other)
        }
    )*};
}

impl<'de> Visitor<'de> for KeysByLevel<'_> {
    type Value = Outline;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    other! { visit_bool(bool) visit_i64(i64) visit_u64(u64) visit_f64(f64) visit_str(&str) visit_bytes(&[u8]) }

    fn visit_unit<E>(self) -> Result<Outline, E> {
        Ok(Outline::Null)
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, from: D) -> Result<Outline, D::Error> {
        IgnoredAny::deserialize(from).map(|_| Outline::Other)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Outline, A::Error> {
        let mut is_empty = true;
        while let Some(IgnoredAny) = items.next_element()? {
            is_empty = false;
        }
        Ok(Outline::List { is_empty })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Outline, A::Error> {
        let mut entries = Vec::new();
        let [keys, deeper @ ..] = self.0 else {
            return IgnoredAny.visit_map(map).map(|_| Outline::Map(entries));
        };
        while let Some(key) = map.next_key::<Scalar<'_>>()? {
            match keys.iter().find(|name| key.as_text() == Some(name)) {
                Some(name) if entries.iter().all(|(seen, _)| seen != name) => {
                    entries.push((*name, map.next_value_seed(Self(deeper))?));
                }
                _ => map.next_value().map(|IgnoredAny| ())?,
            }
        }
        Ok(Outline::Map(entries))
    }
}
