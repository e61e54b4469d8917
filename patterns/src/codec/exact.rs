//! An encoding for comparing values. It is never stored or sent.
//!
//! JSON and MessagePack write different values alike, such as `None` and `Some(None)`, or `1_u8` and `1_i64`. This
//! encoding keeps everything that a `Serialize` implementation reports.

use std::collections::BTreeSet;

use rmp_serde::encode::Error;
use serde::ser::{self, Serialize, Serializer};

use super::{Checked, Codec};

/// Returns bytes that differ for different values. Equal hash maps and sets may differ too.
pub(crate) fn exact_bytes<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, Error> {
    Exact::of(&Checked::new(value, Codec::MessagePack)).map(|exact| exact.bytes)
}

/// Returns the names of the fields that `skip_serializing_if` leaves out of a value, at any depth.
pub(crate) fn skipped_fields<T: Serialize>(value: &T) -> Result<BTreeSet<&'static str>, Error> {
    Exact::of(value).map(|exact| exact.skipped)
}

/// Precedes each value, so that no encoding begins with another one.
#[derive(Clone, Copy)]
enum Tag {
    Bool,
    I8,
    I16,
    I32,
    I64,
    I128,
    U8,
    U16,
    U32,
    U64,
    U128,
    F32,
    F64,
    Char,
    Text,
    Bytes,
    None,
    Some,
    Unit,
    Name,
    List,
    Map,
    Fields,
    End,
}

struct Exact {
    bytes: Vec<u8>,
    skipped: BTreeSet<&'static str>,
}

impl Exact {
    fn of<T: Serialize + ?Sized>(value: &T) -> Result<Self, Error> {
        let mut to = Self { bytes: Vec::with_capacity(128), skipped: BTreeSet::new() };
        value.serialize(&mut to)?;
        Ok(to)
    }

    fn write(&mut self, tag: Tag, bytes: &[u8]) -> &mut Self {
        self.bytes.push(tag as u8);
        self.bytes.extend_from_slice(bytes);
        self
    }

    fn write_sized(&mut self, tag: Tag, bytes: &[u8]) -> &mut Self {
        self.write(tag, &bytes.len().to_le_bytes()).bytes.extend_from_slice(bytes);
        self
    }

    fn name(&mut self, name: &str) -> &mut Self {
        self.write_sized(Tag::Name, name.as_bytes())
    }

    fn begin(&mut self, tag: Tag) -> Compound<'_> {
        Compound { to: self.write(tag, &[]) }
    }
}

macro_rules! numbers {
    ($($method:ident($type:ty) $tag:ident)*) => {$(
        fn $method(self, value: $type) -> Result<(), Error> {
            self.write(Tag::$tag, &value.to_le_bytes());
            Ok(())
        }
    )*};
}

impl<'a> Serializer for &'a mut Exact {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Compound<'a>;
    type SerializeTuple = Compound<'a>;
    type SerializeTupleStruct = Compound<'a>;
    type SerializeTupleVariant = Compound<'a>;
    type SerializeMap = Compound<'a>;
    type SerializeStruct = Compound<'a>;
    type SerializeStructVariant = Compound<'a>;

    numbers! {
        serialize_i8(i8) I8 serialize_i16(i16) I16 serialize_i32(i32) I32 serialize_i64(i64) I64
        serialize_u8(u8) U8 serialize_u16(u16) U16 serialize_u32(u32) U32 serialize_u64(u64) U64
        serialize_i128(i128) I128 serialize_u128(u128) U128
        serialize_f32(f32) F32 serialize_f64(f64) F64
    }

    fn serialize_bool(self, value: bool) -> Result<(), Error> {
        self.write(Tag::Bool, &[value.into()]);
        Ok(())
    }

    fn serialize_char(self, value: char) -> Result<(), Error> {
        self.write(Tag::Char, &u32::from(value).to_le_bytes());
        Ok(())
    }

    fn serialize_str(self, value: &str) -> Result<(), Error> {
        self.write_sized(Tag::Text, value.as_bytes());
        Ok(())
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<(), Error> {
        self.write_sized(Tag::Bytes, value);
        Ok(())
    }

    fn serialize_none(self) -> Result<(), Error> {
        self.write(Tag::None, &[]);
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        value.serialize(self.write(Tag::Some, &[]))
    }

    fn serialize_unit(self) -> Result<(), Error> {
        self.write(Tag::Unit, &[]);
        Ok(())
    }

    fn serialize_unit_struct(self, name: &str) -> Result<(), Error> {
        self.name(name).serialize_unit()
    }

    fn serialize_unit_variant(self, name: &str, _: u32, variant: &str) -> Result<(), Error> {
        self.name(name).name(variant).serialize_unit()
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self.name(name))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &str,
        _: u32,
        variant: &str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self.name(name).name(variant))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Compound<'a>, Error> {
        Ok(self.begin(Tag::List))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Compound<'a>, Error> {
        Ok(self.begin(Tag::Map))
    }

    fn serialize_tuple(self, _: usize) -> Result<Compound<'a>, Error> {
        Ok(self.begin(Tag::Fields))
    }

    fn serialize_tuple_struct(self, name: &str, _: usize) -> Result<Compound<'a>, Error> {
        Ok(self.name(name).begin(Tag::Fields))
    }

    fn serialize_struct(self, name: &str, _: usize) -> Result<Compound<'a>, Error> {
        Ok(self.name(name).begin(Tag::Fields))
    }

    fn serialize_tuple_variant(
        self,
        name: &str,
        _: u32,
        variant: &str,
        _: usize,
    ) -> Result<Compound<'a>, Error> {
        Ok(self.name(name).name(variant).begin(Tag::Fields))
    }

    fn serialize_struct_variant(
        self,
        name: &str,
        _: u32,
        variant: &str,
        _: usize,
    ) -> Result<Compound<'a>, Error> {
        Ok(self.name(name).name(variant).begin(Tag::Fields))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

struct Compound<'a> {
    to: &'a mut Exact,
}

impl Compound<'_> {
    fn item<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        value.serialize(&mut *self.to)
    }

    fn finish(self) {
        self.to.bytes.push(Tag::End as u8);
    }
}

macro_rules! compounds {
    ($($compound:ident: $method:ident($($key:ident)?);)*) => {$(
        impl ser::$compound for Compound<'_> {
            type Ok = ();
            type Error = Error;

            fn $method<T>(&mut self, $($key: &'static str,)? value: &T) -> Result<(), Error>
            where
                T: Serialize + ?Sized,
            {
                $(self.to.name($key);)?
                self.item(value)
            }

            $(fn skip_field(&mut self, $key: &'static str) -> Result<(), Error> {
                self.to.skipped.insert($key);
                Ok(())
            })?

            fn end(self) -> Result<(), Error> {
                self.finish();
                Ok(())
            }
        }
    )*};
}

compounds! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeStruct: serialize_field(key);
    SerializeStructVariant: serialize_field(key);
}

impl ser::SerializeMap for Compound<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.item(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        value.serialize(&mut *self.to)
    }

    fn end(self) -> Result<(), Error> {
        self.finish();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn different_values_have_different_bytes() {
        let all = [
            exact_bytes(&None::<u8>),
            exact_bytes(&Some(None::<u8>)),
            exact_bytes(&Some(())),
            exact_bytes(&1_u8),
            exact_bytes(&1_i64),
            exact_bytes(&'1'),
            exact_bytes("1"),
            exact_bytes(&("ab", "c")),
            exact_bytes(&("a", "bc")),
            exact_bytes(&vec![vec![1], vec![2]]),
            exact_bytes(&vec![vec![2], vec![1]]),
            exact_bytes(&vec![vec![1, 2], vec![]]),
            exact_bytes(&Ok::<u8, u8>(1)),
            exact_bytes(&Err::<u8, u8>(1)),
        ];
        let count = all.len();
        assert_eq!(HashSet::from(all.map(Result::unwrap)).len(), count);
    }
}
