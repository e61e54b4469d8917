//! Encodings that do not use serde.

use std::{error::Error, marker::PhantomData};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use super::{Codec, media_type, opaque::Opaque};

/// The reason why an [`Encoding`] has failed. Errors and texts convert into it.
pub type EncodingError = Box<dyn Error + Send + Sync>;

/// Converts values of type `T` to bytes and back. [`encoded!`](crate::encoded) gives a type its encoding.
///
/// The bytes are the whole body of an event, a task, a request or a reply. Inside another value, and in stores, they are
/// written as `{"$encoding": content type, "$base64": bytes}`.
///
/// # Example: a task that is a line of text
///
/// ```
/// use postrider::{Codec, Task, codec::{Encoding, EncodingError}, encoded};
///
/// struct Print(String);
/// impl Task for Print { const TYPE: &'static str = "print"; }
/// encoded!(Line: Print);
///
/// struct Line;
///
/// impl Encoding<Print> for Line {
///     const CONTENT_TYPE: &'static str = "text/x-line";
///
///     fn encode(task: &Print) -> Result<Vec<u8>, EncodingError> {
///         Ok(task.0.clone().into_bytes())
///     }
///
///     fn decode(body: &[u8]) -> Result<Print, EncodingError> {
///         Ok(Print(str::from_utf8(body)?.to_owned()))
///     }
/// }
///
/// let Print(text) = Codec::decode(Some("text/x-line"), b"hello").unwrap();
/// assert_eq!(text, "hello");
/// ```
pub trait Encoding<T> {
    /// The content type of the bytes. Encoding fails if it is one that [selects a codec](Codec::of).
    const CONTENT_TYPE: &'static str;

    /// Further content types that [`decode`](Self::decode) reads. Case and parameters are ignored. Default: none.
    const OTHER_CONTENT_TYPES: &'static [&'static str] = &[];

    /// Encodes a value. For the calls of sagas, equal values must have equal bytes.
    ///
    /// # Errors
    ///
    /// The sender receives the error, and nothing is sent.
    fn encode(value: &T) -> Result<Vec<u8>, EncodingError>;

    /// Decodes a value. It may be called several times for a message.
    ///
    /// # Errors
    ///
    /// An event or task is dead-lettered with the error, and a caller receives it.
    fn decode(body: &[u8]) -> Result<T, EncodingError>;
}

/// Applies the [`Encoding`] `E` to a field: `#[serde(with = "Encoded::<E>")]`.
///
/// Use it for a type that [`encoded!`](crate::encoded) cannot take, because it belongs to another crate or implements
/// serde's traits already. A tuple struct with only this field is sent as the bytes alone.
#[derive(Debug)]
pub struct Encoded<E>(PhantomData<E>);

impl<E> Encoded<E> {
    /// Serializes a value as its bytes.
    ///
    /// # Errors
    ///
    /// Those of the encoding and of the serializer.
    pub fn serialize<T, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error>
    where
        E: Encoding<T>,
    {
        let name = E::CONTENT_TYPE;
        if Codec::find(Some(name), b"{}").is_some() {
            return Err(ser::Error::custom(format_args!(
                "receivers would read '{name}' as JSON or MessagePack; give the encoding another content type"
            )));
        }
        let failed = |why| ser::Error::custom(format_args!("the encoding '{name}' failed: {why}"));
        Opaque::new(name, &E::encode(value).map_err(failed)?).serialize(to)
    }

    /// Deserializes a value from its bytes.
    ///
    /// # Errors
    ///
    /// Those of the encoding, and an error if the value has another encoding or none.
    pub fn deserialize<'de, T, D: Deserializer<'de>>(from: D) -> Result<T, D::Error>
    where
        E: Encoding<T>,
    {
        let expected = E::CONTENT_TYPE;
        let other = |found: &dyn std::fmt::Display| {
            de::Error::custom(format_args!(
                "expected a value in the encoding '{expected}': {found}"
            ))
        };
        let Opaque { content_type, bytes } = Opaque::deserialize(from).map_err(|it| other(&it))?;
        let is_it = |name: &&str| media_type(name).eq_ignore_ascii_case(media_type(&content_type));
        if !is_it(&expected) && !E::OTHER_CONTENT_TYPES.iter().any(is_it) {
            return Err(other(&format_args!("found '{content_type}'")));
        }
        E::decode(&bytes).map_err(de::Error::custom)
    }
}

/// Gives types of your crate an [`Encoding`](crate::codec::Encoding), in place of serde's derives:
/// `encoded!(Protobuf: Resize, Resized);`. They can then be events, tasks, requests, replies and results.
#[macro_export]
macro_rules! encoded {
    ($encoding:ty: $($message:ty),+ $(,)?) => {$(
        impl $crate::reexports::serde::Serialize for $message {
            fn serialize<S>(&self, to: S) -> ::core::result::Result<S::Ok, S::Error>
            where
                S: $crate::reexports::serde::Serializer,
            {
                $crate::codec::Encoded::<$encoding>::serialize(self, to)
            }
        }

        impl<'de> $crate::reexports::serde::Deserialize<'de> for $message {
            fn deserialize<D>(from: D) -> ::core::result::Result<Self, D::Error>
            where
                D: $crate::reexports::serde::Deserializer<'de>,
            {
                $crate::codec::Encoded::<$encoding>::deserialize(from)
            }
        }
    )+};
}
