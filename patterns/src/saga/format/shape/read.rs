//! Finds the sets and structs in a value from the type that it is deserialized to.
//!
//! A caller may pass its set as a list, for example within `json!`.

use std::{any::type_name, fmt, iter::Enumerate, slice};

use serde::{
    Deserializer,
    de::{
        DeserializeOwned, DeserializeSeed, Error as _, MapAccess, SeqAccess, Visitor,
        value::MapAccessDeserializer,
    },
};
use serde_json::{Error, Map, Result, Value, map};

use super::{Order, Shape, bare_name};

impl Shape {
    /// Marks the parts of `value` that `T` reads as sets or structs, as far as it can read them.
    pub(crate) fn read_as<T: DeserializeOwned>(&mut self, value: &Value) {
        let _read = T::deserialize(Reader { value, shape: self });
    }
}

struct Reader<'de, 's> {
    value: &'de Value,
    shape: &'s mut Shape,
}

impl<'de> Reader<'de, '_> {
    /// Passes the parts of an array or an object to the visitor.
    fn visit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let Self { value, shape } = self;
        match value {
            Value::Array(items) => {
                visitor.visit_seq(Items { rest: items.iter().enumerate(), shape })
            }
            Value::Object(fields) => {
                visitor.visit_map(Fields { rest: fields.iter(), current: None, shape })
            }
            _ => value.deserialize_any(visitor),
        }
    }
}

impl<'de> Deserializer<'de> for Reader<'de, '_> {
    type Error = Error;

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct
        tuple tuple_struct map identifier ignored_any
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.visit(visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let name = bare_name(type_name::<V::Value>());
        if name.ends_with("HashSet") || matches!(name, "BTreeSet" | "BinaryHeap") {
            self.shape.order = Order::Any;
        }
        self.visit(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        self.shape.is_struct = true;
        self.visit(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V>(self, _: &'static str, visitor: V) -> Result<V::Value>
    where
        V: Visitor<'de>,
    {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        let Value::Object(variant) = self.value else {
            return self.value.deserialize_enum(name, variants, visitor);
        };
        let variant = Fields { rest: variant.iter(), current: None, shape: self.shape };
        visitor.visit_enum(MapAccessDeserializer::new(variant))
    }
}

struct Items<'de, 's> {
    rest: Enumerate<slice::Iter<'de, Value>>,
    shape: &'s mut Shape,
}

impl<'de> SeqAccess<'de> for Items<'de, '_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        let Some((position, value)) = self.rest.next() else { return Ok(None) };
        let shape = self.shape.items.entry(position).or_default();
        seed.deserialize(Reader { value, shape }).map(Some)
    }
}

struct Fields<'de, 's> {
    rest: map::Iter<'de>,
    current: Option<(&'de String, &'de Value)>,
    shape: &'s mut Shape,
}

impl<'de> MapAccess<'de> for Fields<'de, '_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        self.current = self.rest.next();
        let Some((name, _)) = self.current else { return Ok(None) };
        // Only within a map does `serde_json` read keys such as numbers from their text.
        Value::Object(Map::from_iter([(name.clone(), Value::Null)])).deserialize_map(FirstKey(seed))
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value> {
        let (name, value) = self.current.ok_or_else(|| Error::custom("a value has no key"))?;
        let shape = self.shape.fields.entry(name.clone()).or_default();
        seed.deserialize(Reader { value, shape })
    }
}

struct FirstKey<K>(K);

impl<'de, K: DeserializeSeed<'de>> Visitor<'de> for FirstKey<K> {
    type Value = Option<K::Value>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(
        self,
        mut map: A,
    ) -> std::result::Result<Self::Value, A::Error> {
        map.next_key_seed(self.0)
    }
}
