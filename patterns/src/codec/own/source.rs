//! The side of the decoded type: gives the tokens to its visitors.
//!
//! This code is compiled for each type, so it matches by hand where a combinator would be one more generic function.

use serde::{
    de::{
        DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor,
        value::Error,
    },
    forward_to_deserialize_any,
};

use super::{Elements, Entries, Hint, Seed, Source, Token, Variant, used_twice};

/// Reads one value. The visitor refuses the tokens that have no arm, and its methods for them are not compiled.
macro_rules! read {
    ($source:ident, $hint:expr, $visitor:ident, $($token:pat => $visit:expr,)*) => {{
        let (mut unused, mut output) = (Some($visitor), None);
        $source.0.read($hint, &mut |token| {
            let Some($visitor) = unused.take() else { return Err(used_twice()) };
            let visited = match token {
                $($token => $visit,)*
                other => return Err(other.refuse(&$visitor)),
            };
            match visited {
                Ok(value) => output = Some(value),
                Err(error) => return Err(error),
            }
            Ok(())
        })?;
        match output {
            Some(value) => Ok(value),
            None => Err(used_twice()),
        }
    }};
}

impl<'de> Source<'_, 'de> {
    fn visit<V: Visitor<'de>>(self, hint: Hint, visitor: V) -> Result<V::Value, Error> {
        read!(self, hint, visitor,
            Token::Unit => visitor.visit_unit(),
            Token::Bool(value) => visitor.visit_bool(value),
            Token::Unsigned(number) => visitor.visit_u64(number),
            Token::Signed(number) => visitor.visit_i64(number),
            Token::Float(number) => visitor.visit_f64(number),
            Token::Text(text) => visitor.visit_borrowed_str(text),
            Token::Bytes(bytes) => visitor.visit_borrowed_bytes(bytes),
            Token::Newtype(source) => visitor.visit_newtype_struct(source),
            Token::Seq(elements) => visitor.visit_seq(Access(elements)),
            Token::Map(entries) => visitor.visit_map(Access(entries)),
        )
    }

    fn visit_fields<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        read!(self, Hint::Seq, visitor,
            Token::Seq(elements) => visitor.visit_seq(Access(elements)),
            Token::Map(entries) => visitor.visit_map(Access(entries)),
        )
    }
}

impl<'de> Deserializer<'de> for Source<'_, 'de> {
    type Error = Error;

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.visit(Hint::Any, visitor)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.visit(Hint::Ignored, visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        read!(self, Hint::Any, visitor,
            Token::Unsigned(number) => visitor.visit_u64(number),
            Token::Text(text) => visitor.visit_borrowed_str(text),
            Token::Bytes(bytes) => visitor.visit_borrowed_bytes(bytes),
        )
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        read!(self, Hint::Option, visitor,
            Token::None => visitor.visit_none(),
            Token::Some(source) => visitor.visit_some(source),
        )
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.visit(Hint::UnitStruct(name), visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        read!(self, Hint::Newtype(name), visitor,
            Token::Newtype(source) => visitor.visit_newtype_struct(source),
        )
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.visit_fields(visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.visit_fields(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.visit_fields(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.visit_fields(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        read!(self, Hint::Enum(name, variants), visitor,
            Token::Enum(variant) => visitor.visit_enum(Access(variant)),
        )
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit map
    }
}

/// Returns the value of `seed`, or `None` if `offer` has not called it.
fn next<'de, S: DeserializeSeed<'de>>(
    seed: S,
    offer: &mut dyn FnMut(Seed<'_, 'de>) -> Result<(), Error>,
) -> Result<Option<S::Value>, Error> {
    let (mut unused, mut output) = (Some(seed), None);
    offer(&mut |source| {
        let Some(seed) = unused.take() else { return Err(used_twice()) };
        match seed.deserialize(source) {
            Ok(value) => output = Some(value),
            Err(error) => return Err(error),
        }
        Ok(())
    })?;
    Ok(output)
}

/// As [`next`], where a value must follow.
fn require<'de, S: DeserializeSeed<'de>>(
    seed: S,
    offer: &mut dyn FnMut(Seed<'_, 'de>) -> Result<(), Error>,
) -> Result<S::Value, Error> {
    match next(seed, offer) {
        Ok(Some(value)) => Ok(value),
        Ok(None) => Err(used_twice()),
        Err(error) => Err(error),
    }
}

struct Access<'a, T: ?Sized>(&'a mut T);

impl<'de> SeqAccess<'de> for Access<'_, dyn Elements<'de> + '_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        next(seed, &mut |seed| self.0.element(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.remaining()
    }
}

impl<'de> MapAccess<'de> for Access<'_, dyn Entries<'de> + '_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        next(seed, &mut |seed| self.0.key(seed))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        require(seed, &mut |seed| self.0.value(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.remaining()
    }
}

impl<'de> EnumAccess<'de> for Access<'_, dyn Variant<'de> + '_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((require(seed, &mut |seed| self.0.name(seed))?, self))
    }
}

impl<'de> VariantAccess<'de> for Access<'_, dyn Variant<'de> + '_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.0.unit()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        require(seed, &mut |seed| self.0.content(seed))
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.newtype_variant_seed(Fields(visitor))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.newtype_variant_seed(Fields(visitor))
    }
}

/// The content of a tuple or struct variant.
struct Fields<V>(V);

impl<'de, V: Visitor<'de>> DeserializeSeed<'de> for Fields<V> {
    type Value = V::Value;

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<V::Value, D::Error> {
        source.deserialize_seq(self.0)
    }
}
