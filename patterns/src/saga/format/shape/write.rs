//! Finds the shape of a value from the way in which it is serialized.

use std::{any::type_name, fmt::Display};

use serde::{
    Serialize, Serializer,
    ser::{
        SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
        SerializeTupleStruct, SerializeTupleVariant,
    },
};
use serde_json::{Error, Result, Value};

use super::{Order, Shape, UNKNOWN, bare_name};

impl Shape {
    /// Nothing is known about a value that cannot be serialized.
    pub(crate) fn of<T: Serialize + ?Sized>(value: &T) -> Self {
        value.serialize(Writer { type_name: type_name::<T>() }).unwrap_or_default()
    }

    fn in_variant(self, variant: &str) -> Self {
        Self { fields: [(variant.to_owned(), self)].into(), ..Self::default() }
    }
}

impl Order {
    fn of(collection: &str) -> Self {
        match bare_name(collection) {
            "[" | "VecDeque" | "LinkedList" => Self::List,
            name if name.ends_with("Vec") => Self::List,
            _ => Self::Any,
        }
    }
}

struct Writer {
    /// The type that is being serialized.
    type_name: &'static str,
}

/// An array or an object that is being serialized.
#[derive(Default)]
struct Compound {
    shape: Shape,
    variant: Option<&'static str>,
    position: usize,
    key: String,
}

impl Compound {
    fn array(order: Order, variant: Option<&'static str>) -> Self {
        Self { shape: Shape { order, ..Shape::default() }, variant, ..Self::default() }
    }

    fn object(is_struct: bool, variant: Option<&'static str>) -> Self {
        Self { shape: Shape { is_struct, ..Shape::default() }, variant, ..Self::default() }
    }

    fn add_item<T: Serialize + ?Sized>(&mut self, item: &T) {
        let shape = Shape::of(item);
        if shape != UNKNOWN {
            self.shape.items.insert(self.position, shape);
        }
        self.position += 1;
    }

    fn add_field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) {
        let shape = Shape::of(value);
        if shape != UNKNOWN {
            self.shape.fields.insert(name.to_owned(), shape);
        }
    }

    fn finish(self) -> Shape {
        match self.variant {
            Some(variant) => self.shape.in_variant(variant),
            None => self.shape,
        }
    }
}

macro_rules! scalars {
    ($($method:ident($($type:ty),*))*) => {$(
        fn $method(self, $(_: $type),*) -> Result<Shape> {
            Ok(Shape::default())
        }
    )*};
}

impl Serializer for Writer {
    type Ok = Shape;
    type Error = Error;
    type SerializeSeq = Compound;
    type SerializeTuple = Compound;
    type SerializeTupleStruct = Compound;
    type SerializeTupleVariant = Compound;
    type SerializeMap = Compound;
    type SerializeStruct = Compound;
    type SerializeStructVariant = Compound;

    scalars! {
        serialize_bool(bool) serialize_char(char) serialize_str(&str)
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_f32(f32) serialize_f64(f64)
        serialize_none() serialize_unit() serialize_unit_struct(&'static str)
        serialize_unit_variant(&'static str, u32, &'static str)
    }

    fn collect_str<T: Display + ?Sized>(self, _: &T) -> Result<Shape> {
        Ok(Shape::default())
    }

    fn serialize_bytes(self, _: &[u8]) -> Result<Shape> {
        Ok(Compound::array(Order::Tuple, None).finish())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Shape> {
        Ok(Shape::of(value))
    }

    fn serialize_newtype_struct<T>(self, _: &'static str, value: &T) -> Result<Shape>
    where
        T: Serialize + ?Sized,
    {
        Ok(Shape::of(value))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<Shape> {
        Ok(Shape::of(value).in_variant(variant))
    }

    /// The collections of the standard library pass themselves, also from within a `Box` or a transparent struct.
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<Shape> {
        let mut array = Compound::array(Order::of(type_name::<I>()), None);
        items.into_iter().for_each(|item| array.add_item(&item));
        Ok(array.finish())
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Compound> {
        Ok(Compound::array(Order::of(self.type_name), None))
    }

    fn serialize_tuple(self, _: usize) -> Result<Compound> {
        Ok(Compound::array(Order::Tuple, None))
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Compound> {
        Ok(Compound::array(Order::Tuple, None))
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Compound> {
        Ok(Compound::array(Order::Tuple, Some(variant)))
    }

    /// A struct with a flattened field is a map without a length.
    fn serialize_map(self, len: Option<usize>) -> Result<Compound> {
        Ok(Compound::object(len.is_none(), None))
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Compound> {
        Ok(Compound::object(true, None))
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Compound> {
        Ok(Compound::object(true, Some(variant)))
    }
}

macro_rules! compounds {
    ($($compound:ident::$method:ident($($name:ident)?) => $add:ident;)*) => {$(
        impl $compound for Compound {
            type Ok = Shape;
            type Error = Error;

            fn $method<T>(&mut self, $($name: &'static str,)? value: &T) -> Result<()>
            where
                T: Serialize + ?Sized,
            {
                self.$add($($name,)? value);
                Ok(())
            }

            fn end(self) -> Result<Shape> {
                Ok(self.finish())
            }
        }
    )*};
}

compounds! {
    SerializeSeq::serialize_element() => add_item;
    SerializeTuple::serialize_element() => add_item;
    SerializeTupleStruct::serialize_field() => add_item;
    SerializeTupleVariant::serialize_field() => add_item;
    SerializeStruct::serialize_field(name) => add_field;
    SerializeStructVariant::serialize_field(name) => add_field;
}

impl SerializeMap for Compound {
    type Ok = Shape;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<()> {
        self.key = match serde_json::to_value(key)? {
            Value::String(text) => text,
            number => number.to_string(),
        };
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        let key = std::mem::take(&mut self.key);
        self.add_field(&key, value);
        Ok(())
    }

    fn end(self) -> Result<Shape> {
        Ok(self.finish())
    }
}
