//! Hashes the content of a value, to recognize a repeat.
//!
//! Fingerprints are stored, so the bytes that are hashed must never change.

use std::{any::type_name, ops::Range};

use serde::{Serialize, Serializer, ser};
use serde_json::{Error, Result};
use uuid::Uuid;

use super::sealed::{CONTENT_TYPE, SUBJECT_CHARS};

/// Returns a hash of the salt and the value, or `None` if the value cannot be serialized.
///
/// It ignores null fields, the order of fields, maps and sets, and the width of integers. A sealed field counts as its
/// subject, because its bytes differ each time.
pub(crate) fn fingerprint<T: Serialize + ?Sized>(salt: &[u8], value: &T) -> Option<Uuid> {
    let mut out = Vec::with_capacity(256);
    write_bytes(&mut out, BYTES, salt);
    write(&mut out, value).ok()?;
    let hash = *blake3::hash(&out).as_bytes().first_chunk()?;
    Some(uuid::Builder::from_custom_bytes(hash).into_uuid())
}

const NULL: u8 = b'0';
const BOOL: u8 = b'?';
const POSITIVE: u8 = b'+';
const NEGATIVE: u8 = b'-';
const FLOAT: u8 = b'.';
const TEXT: u8 = b't';
const BYTES: u8 = b'b';
const VARIANT: u8 = b'v';
const LIST: u8 = b'[';
const END: u8 = b']';
const UNORDERED: u8 = b'{';

fn write<T: Serialize + ?Sized>(out: &mut Vec<u8>, value: &T) -> Result<()> {
    value.serialize(Writer { out, type_name: type_name::<T>() })
}

/// Writes the number as LEB128.
fn write_number(out: &mut Vec<u8>, tag: u8, mut number: u128) {
    out.push(tag);
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn write_bytes(out: &mut Vec<u8>, tag: u8, bytes: &[u8]) {
    write_number(out, tag, bytes.len() as u128);
    out.extend_from_slice(bytes);
}

/// An unknown collection counts as a list, so that no change is overlooked.
fn is_set(type_name: &str) -> bool {
    let path = type_name.split('<').next().unwrap_or_default();
    path.ends_with("Set") || path.ends_with("::BinaryHeap") || path.contains("::set::")
}

/// Returns the subject, if these are the sorted fields of a sealed value.
fn sealed_subject<'a>(fields: &[&'a [u8]]) -> Option<&'a [u8]> {
    let [content, encoding] = fields else { return None };
    let content = content.strip_prefix(b"t\x07$base64t")?;
    let content_type = encoding.strip_prefix(b"t\x09$encodingt")?.get(1..)?;
    let after_length = content.iter().position(|byte| *byte < 0x80)? + 1;
    content[after_length..].get(..SUBJECT_CHARS).filter(|_| content_type == CONTENT_TYPE.as_bytes())
}

struct Writer<'a> {
    out: &'a mut Vec<u8>,
    /// The type that is being serialized.
    type_name: &'static str,
}

impl<'a> Writer<'a> {
    fn variant(self, name: &str) -> Self {
        write_bytes(self.out, VARIANT, name.as_bytes());
        self
    }

    fn list(self) -> Compound<'a> {
        self.out.push(LIST);
        Compound { out: self.out, entries: None, entry_start: 0 }
    }

    fn unordered(self) -> Compound<'a> {
        Compound { entry_start: self.out.len(), out: self.out, entries: Some(Vec::new()) }
    }
}

struct Compound<'a> {
    out: &'a mut Vec<u8>,
    /// Where the entries are in `out`. `None` for a list.
    entries: Option<Vec<Range<usize>>>,
    entry_start: usize,
}

impl Compound<'_> {
    fn end_entry(&mut self) {
        if let Some(entries) = &mut self.entries {
            entries.push(self.entry_start..self.out.len());
            self.entry_start = self.out.len();
        }
    }

    fn add_item<T: Serialize + ?Sized>(&mut self, item: &T) -> Result<()> {
        write(self.out, item)?;
        self.end_entry();
        Ok(())
    }

    /// Adds the value of a field whose name is written, or else removes the name.
    fn add_unless_null<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        let start = self.out.len();
        write(self.out, value)?;
        match self.out[start..] {
            [NULL] => self.out.truncate(self.entry_start),
            _ => self.end_entry(),
        }
        Ok(())
    }

    /// Replaces unordered entries by their hash, so that no enclosing value sorts or copies them again.
    fn finish(self) {
        let Some(ranges) = self.entries else { return self.out.push(END) };
        let start = ranges.first().map_or(self.out.len(), |first| first.start);
        let mut entries: Vec<&[u8]> = ranges.into_iter().map(|range| &self.out[range]).collect();
        entries.sort_unstable();
        let hash = match sealed_subject(&entries) {
            Some(subject) => blake3::hash(subject),
            None => blake3::hash(&entries.concat()),
        };
        self.out.truncate(start);
        write_bytes(self.out, UNORDERED, hash.as_bytes());
    }
}

macro_rules! widen {
    ($($method:ident($from:ty) => $wide:ident;)*) => {$(
        fn $method(self, value: $from) -> Result<()> {
            self.$wide(value.into())
        }
    )*};
}

impl<'a> Serializer for Writer<'a> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Compound<'a>;
    type SerializeTuple = Compound<'a>;
    type SerializeTupleStruct = Compound<'a>;
    type SerializeTupleVariant = Compound<'a>;
    type SerializeMap = Compound<'a>;
    type SerializeStruct = Compound<'a>;
    type SerializeStructVariant = Compound<'a>;

    widen! {
        serialize_i8(i8) => serialize_i128;
        serialize_i16(i16) => serialize_i128;
        serialize_i32(i32) => serialize_i128;
        serialize_i64(i64) => serialize_i128;
        serialize_u8(u8) => serialize_u128;
        serialize_u16(u16) => serialize_u128;
        serialize_u32(u32) => serialize_u128;
        serialize_u64(u64) => serialize_u128;
        serialize_f32(f32) => serialize_f64;
    }

    fn serialize_bool(self, value: bool) -> Result<()> {
        write_number(self.out, BOOL, value.into());
        Ok(())
    }

    fn serialize_i128(self, value: i128) -> Result<()> {
        write_number(self.out, if value < 0 { NEGATIVE } else { POSITIVE }, value.unsigned_abs());
        Ok(())
    }

    fn serialize_u128(self, value: u128) -> Result<()> {
        write_number(self.out, POSITIVE, value);
        Ok(())
    }

    /// The bits of a NaN depend on the processor.
    fn serialize_f64(self, value: f64) -> Result<()> {
        let bits = if value.is_nan() { u64::MAX } else { value.to_bits() };
        write_number(self.out, FLOAT, bits.into());
        Ok(())
    }

    fn serialize_char(self, value: char) -> Result<()> {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    fn serialize_str(self, value: &str) -> Result<()> {
        write_bytes(self.out, TEXT, value.as_bytes());
        Ok(())
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<()> {
        write_bytes(self.out, BYTES, value);
        Ok(())
    }

    fn serialize_none(self) -> Result<()> {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        write(self.out, value)
    }

    fn serialize_unit(self) -> Result<()> {
        self.out.push(NULL);
        Ok(())
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<()> {
        self.serialize_unit()
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> Result<()> {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T>(self, _: &'static str, value: &T) -> Result<()>
    where
        T: Serialize + ?Sized,
    {
        write(self.out, value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<()> {
        write(self.variant(variant).out, value)
    }

    /// The collections of the standard library pass themselves, also from within a `Box` or a transparent struct.
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<()> {
        let mut all = if is_set(type_name::<I>()) { self.unordered() } else { self.list() };
        items.into_iter().try_for_each(|item| all.add_item(&item))?;
        all.finish();
        Ok(())
    }

    /// An entry of a collection is content even if its value is null.
    fn collect_map<K, V, I>(self, entries: I) -> Result<()>
    where
        K: Serialize,
        V: Serialize,
        I: IntoIterator<Item = (K, V)>,
    {
        let mut all = self.unordered();
        for (key, value) in entries {
            write(all.out, &key)?;
            all.add_item(&value)?;
        }
        all.finish();
        Ok(())
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Compound<'a>> {
        Ok(if is_set(self.type_name) { self.unordered() } else { self.list() })
    }

    fn serialize_tuple(self, _: usize) -> Result<Compound<'a>> {
        Ok(self.list())
    }

    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Compound<'a>> {
        Ok(self.list())
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Compound<'a>> {
        Ok(self.variant(variant).list())
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Compound<'a>> {
        Ok(self.unordered())
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Compound<'a>> {
        Ok(self.unordered())
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Compound<'a>> {
        Ok(self.variant(variant).unordered())
    }
}

macro_rules! compound {
    ($($name:ident { $($methods:tt)* })*) => {$(
        impl ser::$name for Compound<'_> {
            type Ok = ();
            type Error = Error;

            $($methods)*

            fn end(self) -> Result<()> {
                self.finish();
                Ok(())
            }
        }
    )*};
}

macro_rules! items {
    ($method:ident) => {
        fn $method<T: Serialize + ?Sized>(&mut self, item: &T) -> Result<()> {
            self.add_item(item)
        }
    };
}

macro_rules! fields {
    () => {
        fn serialize_field<T>(&mut self, name: &'static str, value: &T) -> Result<()>
        where
            T: Serialize + ?Sized,
        {
            write_bytes(self.out, TEXT, name.as_bytes());
            self.add_unless_null(value)
        }
    };
}

compound! {
    SerializeSeq { items!(serialize_element); }
    SerializeTuple { items!(serialize_element); }
    SerializeTupleStruct { items!(serialize_field); }
    SerializeTupleVariant { items!(serialize_field); }
    SerializeStruct { fields!(); }
    SerializeStructVariant { fields!(); }
    SerializeMap {
        fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<()> {
            write(self.out, key)
        }

        fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
            self.add_unless_null(value)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

    use serde_json::json;

    use super::*;
    use crate::codec::opaque::Opaque;

    fn of(value: &impl Serialize) -> Uuid {
        fingerprint(b"salt", value).unwrap()
    }

    #[test]
    fn ignores_null_fields_the_order_of_fields_and_the_width_of_integers() {
        #[derive(Serialize)]
        struct Mail {
            to: &'static str,
            copy: Option<u8>,
            pages: u8,
        }

        let mail = Mail { to: "ann", copy: None, pages: 200 };
        assert_eq!(of(&mail), of(&json!({ "pages": 200_i64, "to": "ann" })));
        assert_ne!(of(&mail), of(&Mail { copy: Some(0), ..mail }));
        assert_ne!(Some(of(&mail)), fingerprint(b"pepper", &mail));
    }

    #[test]
    fn ignores_the_order_of_sets_and_maps_but_not_of_lists() {
        let set: HashSet<_> = (0..50).collect();
        assert_eq!(of(&Box::new(set)), of(&(0..50).collect::<BTreeSet<_>>()));
        let entries = || (0..50).map(|it| (it, ()));
        let map: HashMap<_, _> = entries().collect();
        assert_eq!(of(&map), of(&entries().collect::<BTreeMap<_, _>>()));
        assert_ne!(of(&map), of(&entries().skip(1).collect::<BTreeMap<_, _>>()));
        assert_ne!(of(&vec![1, 2]), of(&vec![2, 1]));
        assert_ne!(of(&("a", "bc")), of(&("ab", "c")));
        assert_ne!(of(&Ok::<(), ()>(())), of(&Err::<(), ()>(())));
    }

    #[test]
    fn counts_a_sealed_value_as_its_subject() {
        let sealed = |content_type, subject, text| {
            of(&Opaque::new(content_type, &[vec![subject; 33], vec![text; 200]].concat()))
        };
        assert_eq!(sealed(CONTENT_TYPE, 1, 1), sealed(CONTENT_TYPE, 1, 2));
        assert_ne!(sealed(CONTENT_TYPE, 1, 1), sealed(CONTENT_TYPE, 2, 1));
        assert_ne!(sealed("image/png", 1, 1), sealed("image/png", 1, 2));
    }
}
