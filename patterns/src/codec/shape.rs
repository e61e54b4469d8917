//! Finds out which keys of a map a type reads.

use serde::de::{
    DeserializeOwned, Deserializer, Error as _, Visitor,
    value::{BytesDeserializer, Error, MapDeserializer},
};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    /// The fields of a struct, with their aliases. `()` has none.
    Fields(&'static [&'static str]),
    /// A number, text or a list.
    Keyless,
    /// A map, or a struct with a flattened field.
    Map,
    /// An enum or an untyped value.
    Unknown,
}

impl Shape {
    pub(super) fn of<T: DeserializeOwned>() -> Self {
        let mut shape = Self::Unknown;
        let _no_value = T::deserialize(Probe(&mut shape));
        shape
    }

    pub(super) const fn fields(self) -> &'static [&'static str] {
        if let Self::Fields(fields) = self { fields } else { &[] }
    }

    pub(super) fn declares(self, key: &str) -> bool {
        self.fields().contains(&key)
    }

    pub(super) fn may_read(self, key: &str) -> bool {
        self.declares(key) || matches!(self, Self::Map | Self::Unknown)
    }
}

/// Returns whether `T` decodes from a map with only `keys`, and discards their values.
///
/// A struct with a flattened field does not list its fields. So it is given values that a type for JSON fails to read.
pub(super) fn ignores<T: DeserializeOwned>(keys: &[&str]) -> bool {
    let not_json = &b"\xff"[..];
    let map = MapDeserializer::<_, Error>::new(keys.iter().map(|key| (*key, not_json)));
    T::deserialize(map).is_ok()
        && T::deserialize(BytesDeserializer::<Error>::new(not_json)).is_err()
}

/// Records the first request of a type, and fails.
struct Probe<'a>(&'a mut Shape);

impl Probe<'_> {
    fn record<T>(self, shape: Shape) -> Result<T, Error> {
        *self.0 = shape;
        Err(Error::custom(""))
    }
}

macro_rules! record {
    ($shape:expr => $($method:ident($($type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $type,)* _: V) -> Result<V::Value, Error> {
            self.record($shape)
        }
    )*};
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Error> {
        self.record(Shape::Fields(fields))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    record! { Shape::Map => deserialize_map() }
    record! {
        Shape::Unknown => deserialize_any() deserialize_enum(&'static str, &'static [&'static str])
    }
    record! {
        Shape::Fields(&[]) => deserialize_unit() deserialize_unit_struct(&'static str)
        deserialize_ignored_any()
    }
    record! {
        Shape::Keyless => deserialize_bool() deserialize_f32() deserialize_f64()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_char() deserialize_str() deserialize_string() deserialize_identifier()
        deserialize_bytes() deserialize_byte_buf()
        deserialize_seq() deserialize_tuple(usize) deserialize_tuple_struct(&'static str, usize)
    }
}
