//! Decodes Postrider's own records with one copy of the MessagePack reader.
//!
//! `rmp_serde` is compiled once more for each type that it decodes, and for the names of its fields. For our records, that was a
//! seventh of the code in this crate. [`Own`] puts a trait object between the reader and the type. `erased-serde` does that
//! too, but compiles all methods of each visitor, which costs as much.
//!
//! Each value then takes two indirect calls, so the payloads of users do not go this way.

mod relay;
mod source;
#[cfg(test)]
mod tests;

use serde::de::{Deserialize, Deserializer, Error as _, Expected, Unexpected, value::Error};

/// Decodes MessagePack from a slice as `T` does, except integers of 128 bits. An error keeps its text, but not its variant.
pub(crate) struct Own<T>(pub(crate) T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Own<T> {
    fn deserialize<D: Deserializer<'de>>(reader: D) -> Result<Self, D::Error> {
        match T::deserialize(Source(&mut Some(reader))) {
            Ok(value) => Ok(Self(value)),
            Err(error) => Err(D::Error::custom(error)),
        }
    }
}

/// The `Deserializer` that all types see.
struct Source<'a, 'de>(&'a mut dyn Reader<'de>);

/// The method of `Deserializer` that a type has called. MessagePack reads all that are missing here as `Any`.
#[derive(Clone, Copy)]
enum Hint {
    Any,
    Ignored,
    Option,
    Seq,
    UnitStruct(&'static str),
    Newtype(&'static str),
    Enum(&'static str, &'static [&'static str]),
}

/// The method of `Visitor` that the reader has called.
enum Token<'a, 'de> {
    Unit,
    None,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    Float(f64),
    Text(&'de str),
    Bytes(&'de [u8]),
    Some(Source<'a, 'de>),
    Newtype(Source<'a, 'de>),
    Seq(&'a mut dyn Elements<'de>),
    Map(&'a mut dyn Entries<'de>),
    Enum(&'a mut dyn Variant<'de>),
}

impl Token<'_, '_> {
    fn refuse(&self, expected: &dyn Expected) -> Error {
        let found = match *self {
            Self::Unit => Unexpected::Unit,
            Self::None | Self::Some(_) => Unexpected::Option,
            Self::Bool(value) => Unexpected::Bool(value),
            Self::Unsigned(number) => Unexpected::Unsigned(number),
            Self::Signed(number) => Unexpected::Signed(number),
            Self::Float(number) => Unexpected::Float(number),
            Self::Text(text) => Unexpected::Str(text),
            Self::Bytes(bytes) => Unexpected::Bytes(bytes),
            Self::Newtype(_) => Unexpected::NewtypeStruct,
            Self::Seq(_) => Unexpected::Seq,
            Self::Map(_) => Unexpected::Map,
            Self::Enum(_) => Unexpected::Enum,
        };
        Error::invalid_type(found, expected)
    }
}

// The callbacks return their values through captured variables, so that none of these types is generic.
type Visit<'a, 'de> = &'a mut dyn FnMut(Token<'_, 'de>) -> Result<(), Error>;
type Seed<'a, 'de> = &'a mut dyn FnMut(Source<'_, 'de>) -> Result<(), Error>;

/// A `Deserializer`, which reads one value.
trait Reader<'de> {
    fn read(&mut self, hint: Hint, visit: Visit<'_, 'de>) -> Result<(), Error>;
}

/// A `SeqAccess`. At its end, it does not call the seed.
trait Elements<'de> {
    fn element(&mut self, seed: Seed<'_, 'de>) -> Result<(), Error>;
    fn remaining(&self) -> Option<usize>;
}

/// A `MapAccess`. At its end, it does not call the seed.
trait Entries<'de> {
    fn key(&mut self, seed: Seed<'_, 'de>) -> Result<(), Error>;
    fn value(&mut self, seed: Seed<'_, 'de>) -> Result<(), Error>;
    fn remaining(&self) -> Option<usize>;
}

/// An `EnumAccess`, and after `name` its `VariantAccess`.
trait Variant<'de> {
    fn name(&mut self, seed: Seed<'_, 'de>) -> Result<(), Error>;
    fn unit(&mut self) -> Result<(), Error>;
    fn content(&mut self, seed: Seed<'_, 'de>) -> Result<(), Error>;
}

/// The traits above take `&mut self` where those of serde take `self`, so the compiler cannot rule this out.
fn used_twice() -> Error {
    Error::custom("a value was not read exactly once")
}
