//! Chooses the body of a message: its envelope, or the bytes of a payload that has an [`Encoding`](super::Encoding).
//!
//! The payload shows its encoding while the envelope is serialized. Asking before would serialize each value twice.

use std::{borrow::Cow, cell::Cell, fmt::Display};

use bytes::Bytes;
use postrider_core::Message;
use serde::{Serialize, Serializer, ser::Error};

use super::{Codec, CodecError, Limits, opaque};

#[derive(Debug, Clone)]
pub(crate) struct Body {
    pub(crate) content_type: Cow<'static, str>,
    pub(crate) bytes: Bytes,
}

impl Body {
    pub(crate) const fn new(codec: Codec, bytes: Bytes) -> Self {
        Self { content_type: Cow::Borrowed(codec.content_type()), bytes }
    }

    pub(crate) fn into_message(self) -> Message {
        Message::new(self.bytes).with_content_type(self.content_type)
    }
}

/// A payload, to be placed in its envelope.
pub(crate) struct Enclosed<'a, T: ?Sized> {
    value: &'a T,
    own_body: Cell<Option<Body>>,
}

impl<'a, T: ?Sized> Enclosed<'a, T> {
    pub(crate) const fn new(value: &'a T) -> Self {
        Self { value, own_body: Cell::new(None) }
    }

    /// `envelope` must contain `self`.
    pub(crate) fn encode(
        &self,
        codec: Codec,
        limits: Limits,
        envelope: &impl Serialize,
    ) -> Result<Body, CodecError> {
        let enveloped = codec.encode_within(envelope, limits);
        match self.own_body.take() {
            Some(body) => limits.check(body.bytes.len()).map(|()| body),
            None => Ok(Body::new(codec, enveloped?)),
        }
    }
}

impl<T: Serialize + ?Sized> Serialize for Enclosed<'_, T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        Outermost(self.value, &self.own_body).serialize(to)
    }
}

/// A value, or its serializer, with nothing but newtypes around it.
struct Outermost<'a, T>(T, &'a Cell<Option<Body>>);

impl<T: Serialize + ?Sized> Serialize for Outermost<'_, &T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(Outermost(to, self.1))
    }
}

macro_rules! forward {
    ($($method:ident$(<$bound:ident>)?($($name:ident: $type:ty),*) -> $output:ident;)*) => {$(
        fn $method$(<T: $bound + ?Sized>)?(self, $($name: $type),*) -> Result<S::$output, S::Error> {
            self.0.$method($($name),*)
        }
    )*};
}

impl<S: Serializer> Serializer for Outermost<'_, S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeSeq = S::SerializeSeq;
    type SerializeTuple = S::SerializeTuple;
    type SerializeTupleStruct = S::SerializeTupleStruct;
    type SerializeTupleVariant = S::SerializeTupleVariant;
    type SerializeMap = S::SerializeMap;
    type SerializeStruct = S::SerializeStruct;
    type SerializeStructVariant = S::SerializeStructVariant;

    fn serialize_newtype_struct<T>(self, name: &'static str, value: &T) -> Result<S::Ok, S::Error>
    where
        T: Serialize + ?Sized,
    {
        if name != opaque::NAME {
            return self.0.serialize_newtype_struct(name, &Outermost(value, self.1));
        }
        // The type of `value` is erased. MessagePack reveals its two fields for the price of one copy.
        let mut fields = Vec::with_capacity(128);
        rmp_serde::encode::write(&mut fields, value).map_err(Error::custom)?;
        let fields = Bytes::from(fields);
        let (content_type, bytes) = rmp_serde::from_slice(&fields).map_err(Error::custom)?;
        self.1.set(Some(Body { content_type, bytes: fields.slice_ref(bytes) }));
        self.0.serialize_unit()
    }

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }

    forward! {
        serialize_bool(value: bool) -> Ok;
        serialize_i8(value: i8) -> Ok;
        serialize_i16(value: i16) -> Ok;
        serialize_i32(value: i32) -> Ok;
        serialize_i64(value: i64) -> Ok;
        serialize_i128(value: i128) -> Ok;
        serialize_u8(value: u8) -> Ok;
        serialize_u16(value: u16) -> Ok;
        serialize_u32(value: u32) -> Ok;
        serialize_u64(value: u64) -> Ok;
        serialize_u128(value: u128) -> Ok;
        serialize_f32(value: f32) -> Ok;
        serialize_f64(value: f64) -> Ok;
        serialize_char(value: char) -> Ok;
        serialize_str(value: &str) -> Ok;
        serialize_bytes(value: &[u8]) -> Ok;
        collect_str<Display>(value: &T) -> Ok;
        serialize_none() -> Ok;
        serialize_some<Serialize>(value: &T) -> Ok;
        serialize_unit() -> Ok;
        serialize_unit_struct(name: &'static str) -> Ok;
        serialize_unit_variant(name: &'static str, index: u32, variant: &'static str) -> Ok;
        serialize_newtype_variant<Serialize>(name: &'static str, index: u32, variant: &'static str, value: &T) -> Ok;
        serialize_seq(len: Option<usize>) -> SerializeSeq;
        serialize_tuple(len: usize) -> SerializeTuple;
        serialize_tuple_struct(name: &'static str, len: usize) -> SerializeTupleStruct;
        serialize_map(len: Option<usize>) -> SerializeMap;
        serialize_struct(name: &'static str, len: usize) -> SerializeStruct;
        serialize_tuple_variant(name: &'static str, index: u32, variant: &'static str, len: usize)
            -> SerializeTupleVariant;
        serialize_struct_variant(name: &'static str, index: u32, variant: &'static str, len: usize)
            -> SerializeStructVariant;
    }
}
