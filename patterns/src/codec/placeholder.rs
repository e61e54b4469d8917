//! Makes some value of a type, without any data.

use std::cell::{Cell, RefCell};

use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error as _, IntoDeserializer,
    MapAccess, SeqAccess, VariantAccess, Visitor, value::Error,
};

/// For texts, and for the types that are usually read from one.
const TEXTS: [&str; 8] = [
    "1",
    "00000000-0000-4000-8000-000000000001",
    "2026-01-01T00:00:00Z",
    "2026-01-01T00:00:00",
    "2026-01-01",
    "00:00:00",
    "https://example.com/",
    "a@example.com",
];

/// Ends a type that contains itself.
const MAX_VALUES: usize = 256;

/// Returns `None` if the type refuses all values that are tried.
pub(crate) fn placeholder<T: DeserializeOwned>() -> Option<T> {
    let source = Source::default();
    loop {
        source.values.set(0);
        source.texts.set(0);
        if let Ok(value) = T::deserialize(&source) {
            return Some(value);
        }
        // The last text is the likely cause.
        let mut choices = source.choices.borrow_mut();
        let choice = choices.get_mut(source.texts.get().checked_sub(1)?)?;
        *choice += 1;
        TEXTS.get(*choice)?;
    }
}

#[derive(Default)]
struct Source {
    /// The index in [`TEXTS`] of each text that the type reads.
    choices: RefCell<Vec<usize>>,
    /// How many this attempt has read.
    texts: Cell<usize>,
    values: Cell<usize>,
}

impl Source {
    fn next<'de, S: DeserializeSeed<'de>>(&self, seed: S) -> Result<S::Value, Error> {
        match self.values.replace(self.values.get() + 1) {
            ..MAX_VALUES => seed.deserialize(self),
            _ => Err(Error::custom("the type is too large")),
        }
    }
}

macro_rules! visit {
    ($($($method:ident)+ => $visit:ident($($value:expr)?);)+) => {
        $(visit!(@each $visit($($value)?) $($method)+);)+
    };
    (@each $visit:ident $arguments:tt $($method:ident)+) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit $arguments
        })+
    };
}

impl<'de> Deserializer<'de> for &Source {
    type Error = Error;

    visit! {
        deserialize_bool => visit_bool(false);
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128 => visit_i64(1);
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128 => visit_u64(1);
        deserialize_f32 deserialize_f64 => visit_f64(1.0);
        deserialize_char => visit_char('1');
        deserialize_bytes deserialize_byte_buf => visit_bytes(&[]);
        deserialize_option => visit_none();
        deserialize_unit deserialize_ignored_any => visit_unit();
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let (index, mut choices) =
            (self.texts.replace(self.texts.get() + 1), self.choices.borrow_mut());
        if choices.len() == index {
            choices.push(0);
        }
        let text = TEXTS[choices[index]];
        drop(choices);
        visitor.visit_str(text)
    }

    serde::forward_to_deserialize_any!(str string identifier);

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(0, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Parts(self, len))
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(Parts(self, 0))
    }

    /// As a sequence, because `fields` also has the aliases.
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        fields: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_enum(self)
    }
}

/// With the number of values that are left.
struct Parts<'a>(&'a Source, usize);

impl<'de> SeqAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let Some(left) = self.1.checked_sub(1) else { return Ok(None) };
        self.1 = left;
        self.0.next(seed).map(Some)
    }
}

/// An empty map.
impl<'de> MapAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, _: S) -> Result<Option<S::Value>, Error> {
        Ok(None)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        self.0.next(seed)
    }
}

/// The first variant.
impl<'de> EnumAccess<'de> for &Source {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((seed.deserialize(0_u32.into_deserializer())?, self))
    }
}

impl<'de> VariantAccess<'de> for &Source {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        self.next(seed)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(fields.len(), visitor)
    }
}

#[cfg(test)]
#[expect(dead_code, reason = "the values are only created")]
mod tests {
    use std::{collections::BTreeMap, num::NonZeroU8};

    use chrono::{DateTime, NaiveDate, Utc};
    use serde::Deserialize;
    use uuid::Uuid;

    use super::*;

    #[derive(Deserialize)]
    enum Means {
        Card { number: String, until: NaiveDate },
    }

    #[derive(Deserialize)]
    struct Paid {
        #[serde(alias = "uuid")]
        id: Uuid,
        note: String,
        at: DateTime<Utc>,
        count: NonZeroU8,
        means: Means,
        extra: (serde_json::Value, Option<Box<Self>>, Vec<Self>, BTreeMap<u8, f32>),
    }

    #[derive(Deserialize)]
    enum Endless {
        More(Box<Self>),
    }

    #[test]
    fn makes_usual_types_and_gives_up_on_others() {
        assert!(placeholder::<Paid>().is_some());
        assert!(placeholder::<Endless>().is_none());
        assert!(placeholder::<std::net::Ipv6Addr>().is_none());
    }
}
