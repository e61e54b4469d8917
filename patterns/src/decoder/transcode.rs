//! Rewrites the values of Python as JSON that Rust's types read.
//!
//! Each value is written as soon as it is read, because a tree of small values needs 100 times their size.

use std::{fmt, io, ops::Range};

use serde::{
    Serialize,
    de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor},
};

use super::{
    DecodeError,
    kombu::{self, Unwrapped},
};
use crate::codec::{
    Codec, CodecError, Limits,
    field_error::{self, NOT_FINITE},
};

/// The output. As a seed, it appends one value.
pub(super) struct Transcoder {
    json: Vec<u8>,
    source: Codec,
    max_bytes: usize,
    /// The path of the value that has failed. It grows at the front while the error is returned.
    failed_at: String,
}

impl Transcoder {
    pub(super) const fn new(source: Codec, limits: Limits) -> Self {
        Self {
            json: Vec::new(),
            source,
            max_bytes: limits.max_body_bytes,
            failed_at: String::new(),
        }
    }

    /// Returns the JSON, or the error of reading with the field at which it occurred.
    pub(super) fn finish(self, read: Result<(), CodecError>) -> Result<Vec<u8>, DecodeError> {
        match read {
            Ok(()) => Ok(self.json),
            Err(error) if self.failed_at.is_empty() => Err(error.into()),
            Err(CodecError::Decode { source, .. }) => {
                Err(field_error::describe(self.failed_at.trim_start_matches('.'), &source).into())
            }
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn open(&mut self, bracket: u8) {
        self.json.push(bracket);
    }

    pub(super) fn close(&mut self, bracket: u8) {
        self.json.pop_if(|last| *last == b',');
        self.json.push(bracket);
    }

    /// Appends a field of an open map, and returns the place of its value. If `read` finds no value, nothing is appended.
    pub(super) fn field<E: Error>(
        &mut self,
        name: &str,
        read: impl FnOnce(&mut Self) -> Result<Option<()>, E>,
    ) -> Result<Option<Range<usize>>, E> {
        let before = self.json.len();
        self.append(name)?;
        self.json.push(b':');
        let start = self.json.len();
        if read(self).inspect_err(|_| self.fail_in(&format!(".{name:.64}")))?.is_none() {
            self.json.truncate(before);
            return Ok(None);
        }
        self.json.push(b',');
        Ok(Some(start..self.json.len() - 1))
    }

    fn fail_in(&mut self, step: &str) {
        self.failed_at.insert_str(0, step);
    }

    fn append<E: Error>(&mut self, value: impl Serialize) -> Result<(), E> {
        serde_json::to_writer(self, &value).map_err(E::custom)
    }

    fn check_size(&self, more: usize) -> Result<(), String> {
        if self.json.len() + more > self.max_bytes {
            return Err(format!("as JSON, the data exceeds the limit of {} bytes", self.max_bytes));
        }
        Ok(())
    }
}

impl io::Write for Transcoder {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check_size(bytes.len()).map_err(io::Error::other)?;
        self.json.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for &mut Transcoder {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        self.check_size(0).map_err(D::Error::custom)?;
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Transcoder {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        self.append(())
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.append(value)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<(), E> {
        self.append(number)
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<(), E> {
        self.append(number)
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<(), E> {
        if number.is_finite() { self.append(number) } else { Err(E::custom(NOT_FINITE)) }
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        self.append(text)
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<(), E> {
        self.append(bytes)
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, _: D) -> Result<(), D::Error> {
        Err(D::Error::custom("extension types of MessagePack are not supported"))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        self.open(b'[');
        for index in 0_usize.. {
            let item = items.next_element_seed(&mut *self);
            if item.inspect_err(|_| self.fail_in(&format!("[{index}]")))?.is_none() {
                break;
            }
            self.json.push(b',');
        }
        self.close(b']');
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let start = self.json.len();
        let (mut kind, mut value, mut is_plain) = (None, None, self.source != Codec::Json);
        self.open(b'{');
        while let Some(key) = map.next_key_seed(Key)? {
            let place = self.field(&key, |output| map.next_value_seed(output).map(Some))?;
            match &*key {
                "__type__" => kind = place,
                "__value__" => value = place,
                _ => is_plain = true,
            }
        }
        self.close(b'}');
        let (Some(kind), Some(value), false) = (kind, value, is_plain) else { return Ok(()) };
        let unwrapped = kombu::unwrap(&self.json[kind], &self.json[value]);
        let Some(unwrapped) = unwrapped else { return Ok(()) };
        self.json.truncate(start);
        match unwrapped {
            Unwrapped::Text(text) => self.append(text),
            Unwrapped::Bytes(bytes) => self.append(bytes),
        }
    }
}

/// Reads a key as the text that JSON has for it, from which `serde_json` parses numbers and booleans again.
struct Key;

impl<'de> DeserializeSeed<'de> for Key {
    type Value = String;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<String, D::Error> {
        from.deserialize_any(self)
    }
}

impl Visitor<'_> for Key {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key that is text, an integer or a boolean")
    }

    fn visit_str<E>(self, text: &str) -> Result<String, E> {
        Ok(text.to_owned())
    }

    fn visit_bool<E>(self, value: bool) -> Result<String, E> {
        Ok(value.to_string())
    }

    fn visit_i64<E>(self, number: i64) -> Result<String, E> {
        Ok(number.to_string())
    }

    fn visit_u64<E>(self, number: u64) -> Result<String, E> {
        Ok(number.to_string())
    }
}
