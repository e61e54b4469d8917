//! The side of the reader: passes on what it finds as tokens.

use std::fmt;

use serde::de::{
    self, Deserialize, DeserializeSeed, Deserializer, EnumAccess, IgnoredAny, MapAccess, SeqAccess,
    VariantAccess, Visitor, value::Error,
};

use super::{Elements, Entries, Hint, Reader, Seed, Source, Token, Variant, Visit, used_twice};

impl<'de, D: Deserializer<'de>> Reader<'de> for Option<D> {
    fn read(&mut self, hint: Hint, visit: Visit<'_, 'de>) -> Result<(), Error> {
        let reader = self.take().ok_or_else(used_twice)?;
        let relay = Relay(visit);
        convert(match hint {
            Hint::Any => reader.deserialize_any(relay),
            // It may be a large payload, which the reader skips faster alone.
            Hint::Ignored => IgnoredAny::deserialize(reader).and_then(|_| relay.visit_unit()),
            Hint::Option => reader.deserialize_option(relay),
            Hint::Seq => reader.deserialize_seq(relay),
            Hint::UnitStruct(name) => reader.deserialize_unit_struct(name, relay),
            Hint::Newtype(name) => reader.deserialize_newtype_struct(name, relay),
            Hint::Enum(name, variants) => reader.deserialize_enum(name, variants, relay),
        })
    }
}

fn convert<E: de::Error>(result: Result<(), impl fmt::Display>) -> Result<(), E> {
    result.map_err(E::custom)
}

struct Relay<'a, 'de>(Visit<'a, 'de>);

macro_rules! scalars {
    ($($method:ident($type:ty) => $token:ident,)*) => {$(
        fn $method<E: de::Error>(self, value: $type) -> Result<(), E> {
            convert(self.0(Token::$token(value)))
        }
    )*};
}

impl<'de> Visitor<'de> for Relay<'_, 'de> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value of MessagePack")
    }

    scalars! {
        visit_bool(bool) => Bool,
        visit_u64(u64) => Unsigned,
        visit_i64(i64) => Signed,
        visit_f64(f64) => Float,
        visit_borrowed_str(&'de str) => Text,
        visit_borrowed_bytes(&'de [u8]) => Bytes,
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        convert(self.0(Token::Unit))
    }

    fn visit_none<E: de::Error>(self) -> Result<(), E> {
        convert(self.0(Token::None))
    }

    fn visit_some<D: Deserializer<'de>>(self, reader: D) -> Result<(), D::Error> {
        convert(self.0(Token::Some(Source(&mut Some(reader)))))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, reader: D) -> Result<(), D::Error> {
        convert(self.0(Token::Newtype(Source(&mut Some(reader)))))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        convert(self.0(Token::Seq(&mut elements)))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        convert(self.0(Token::Map(&mut entries)))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, access: A) -> Result<(), A::Error> {
        convert(self.0(Token::Enum(&mut Enum { unnamed: Some(access), named: None })))
    }
}

struct RelaySeed<'a, 'de>(Seed<'a, 'de>);

impl<'de> DeserializeSeed<'de> for RelaySeed<'_, 'de> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<(), D::Error> {
        convert(self.0(Source(&mut Some(reader))))
    }
}

impl<'de, A: SeqAccess<'de>> Elements<'de> for A {
    fn element(&mut self, seed: Seed<'_, 'de>) -> Result<(), Error> {
        convert(self.next_element_seed(RelaySeed(seed)).map(drop))
    }

    fn remaining(&self) -> Option<usize> {
        self.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> Entries<'de> for A {
    fn key(&mut self, seed: Seed<'_, 'de>) -> Result<(), Error> {
        convert(self.next_key_seed(RelaySeed(seed)).map(drop))
    }

    fn value(&mut self, seed: Seed<'_, 'de>) -> Result<(), Error> {
        convert(self.next_value_seed(RelaySeed(seed)))
    }

    fn remaining(&self) -> Option<usize> {
        self.size_hint()
    }
}

struct Enum<A, V> {
    unnamed: Option<A>,
    named: Option<V>,
}

impl<'de, A: EnumAccess<'de>> Variant<'de> for Enum<A, A::Variant> {
    fn name(&mut self, seed: Seed<'_, 'de>) -> Result<(), Error> {
        let named = self.unnamed.take().ok_or_else(used_twice)?.variant_seed(RelaySeed(seed));
        convert(named.map(|((), variant)| self.named = Some(variant)))
    }

    fn unit(&mut self) -> Result<(), Error> {
        convert(self.named.take().ok_or_else(used_twice)?.unit_variant())
    }

    fn content(&mut self, seed: Seed<'_, 'de>) -> Result<(), Error> {
        convert(self.named.take().ok_or_else(used_twice)?.newtype_variant_seed(RelaySeed(seed)))
    }
}
