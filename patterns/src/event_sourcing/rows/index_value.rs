//! Encodes values so that their bytes sort as they do. This is a stored format.
//!
//! No encoding is the beginning of another one of its type, so the fields of a tuple need no separator.

use std::cmp::Reverse;

use chrono::{DateTime, Datelike, NaiveDate, NaiveDateTime, Utc};
use uuid::Uuid;

/// A value that an [`Index`](super::Index) can group or order by. This trait is sealed.
///
/// | type | order |
/// |---|---|
/// | integers up to 64 bits, `bool`, `Uuid` | by value |
/// | `String`, `&str` | by UTF-8 bytes, so `Z` precedes `a` |
/// | `DateTime<Utc>`, `NaiveDateTime`, `NaiveDate` | by time, to the microsecond |
/// | `Option` | `None` first |
/// | tuples of up to four values, and `()` | by the first field that differs |
/// | `Reverse` | the opposite of its content |
///
/// For an enum, use its name or its number. Index keys are not encrypted, so a sealed value cannot be one.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be a part of an index or a unique value",
    note = "use integers, text, times, UUIDs, or tuples and options of those"
)]
pub trait IndexValue: Encoded {}

#[allow(unnameable_types, unreachable_pub, reason = "it seals `IndexValue`")]
pub trait Encoded {
    /// Types with the same name have the same encoding.
    fn type_name() -> String;

    fn write(&self, key: &mut Vec<u8>);
}

impl<T: Encoded + ?Sized> IndexValue for T {}

macro_rules! encoded {
    ($($type:ty as $name:literal: |$value:ident, $key:ident| $write:expr;)*) => {$(
        impl Encoded for $type {
            fn type_name() -> String {
                $name.to_owned()
            }

            fn write(&self, $key: &mut Vec<u8>) {
                let $value = self;
                $write;
            }
        }
    )*};
}

encoded! {
    u8 as "u8": |number, key| key.push(*number);
    u16 as "u16": |number, key| key.extend(number.to_be_bytes());
    u32 as "u32": |number, key| key.extend(number.to_be_bytes());
    u64 as "u64": |number, key| key.extend(number.to_be_bytes());
    usize as "u64": |number, key| (*number as u64).write(key);
    i8 as "i8": |number, key| key.extend((number ^ i8::MIN).to_be_bytes());
    i16 as "i16": |number, key| key.extend((number ^ i16::MIN).to_be_bytes());
    i32 as "i32": |number, key| key.extend((number ^ i32::MIN).to_be_bytes());
    i64 as "i64": |number, key| key.extend((number ^ i64::MIN).to_be_bytes());
    bool as "bool": |flag, key| key.push(u8::from(*flag));
    Uuid as "uuid": |id, key| key.extend(id.as_bytes());
    DateTime<Utc> as "time": |time, key| time.timestamp_micros().write(key);
    NaiveDateTime as "time": |time, key| time.and_utc().write(key);
    NaiveDate as "date": |date, key| date.num_days_from_ce().write(key);
    String as "text": |text, key| text.as_str().write(key);
    str as "text": |text, key| {
        write_beginning(text, key);
        key.extend([0, 0]);
    };
}

/// Writes the bytes that all texts with this beginning share.
pub(super) fn write_beginning(text: &str, key: &mut Vec<u8>) {
    for byte in text.bytes() {
        key.push(byte);
        key.extend((byte == 0).then_some(u8::MAX));
    }
}

impl<T: Encoded + ?Sized> Encoded for &T {
    fn type_name() -> String {
        T::type_name()
    }

    fn write(&self, key: &mut Vec<u8>) {
        T::write(self, key);
    }
}

impl<T: Encoded> Encoded for Option<T> {
    fn type_name() -> String {
        format!("optional {}", T::type_name())
    }

    fn write(&self, key: &mut Vec<u8>) {
        self.is_some().write(key);
        if let Some(value) = self {
            value.write(key);
        }
    }
}

impl<T: Encoded> Encoded for Reverse<T> {
    fn type_name() -> String {
        format!("reversed {}", T::type_name())
    }

    fn write(&self, key: &mut Vec<u8>) {
        let start = key.len();
        self.0.write(key);
        key[start..].iter_mut().for_each(|byte| *byte = !*byte);
    }
}

impl Encoded for () {
    fn type_name() -> String {
        "()".to_owned()
    }

    fn write(&self, _: &mut Vec<u8>) {}
}

macro_rules! tuple {
    ($($field:tt: $type:ident),*) => {
        impl<$($type: Encoded),*> Encoded for ($($type,)*) {
            fn type_name() -> String {
                format!("({})", [$($type::type_name()),*].join(", "))
            }

            fn write(&self, key: &mut Vec<u8>) {
                $(self.$field.write(key);)*
            }
        }
    };
}

tuple!(0: A, 1: B);
tuple!(0: A, 1: B, 2: C);
tuple!(0: A, 1: B, 2: C, 3: D);

pub(super) fn bytes_of(value: &(impl Encoded + ?Sized)) -> Vec<u8> {
    let mut key = Vec::new();
    value.write(&mut key);
    key
}

#[cfg(test)]
mod tests {
    use postrider_core::Env;

    use super::*;
    use crate::codec::notation::encode_hex;

    #[test]
    fn bytes_sort_as_their_values() {
        let env = Env::simulated(7);
        let pick = |count: u64| (env.random() % count) as usize;
        let text = || (0..pick(4)).map(|_| ['\0', '\u{1}', 'a', 'ÿ'][pick(4)]).collect::<String>();
        let number = || [i64::MIN, -256, -1, 0, 1, 255, i64::MAX][pick(7)];
        let value = || (text(), Reverse(text()), (pick(3) > 0).then(number), pick(3) as i8 - 1);
        for _ in 0..20_000 {
            let (one, other) = (value(), value());
            assert_eq!(
                bytes_of(&one).cmp(&bytes_of(&other)),
                one.cmp(&other),
                "{one:?}, {other:?}"
            );
        }
    }

    #[test]
    fn the_stored_format_stays() {
        let time = DateTime::from_timestamp(1, 2_999).unwrap();
        let value = (
            (1_u8, 2_u16, 3_u32, 4_usize),
            (-1_i8, 0_i16, 1_i32, true),
            (time, time.date_naive(), Uuid::from_u128(5)),
            (Some("a\0"), None::<u8>, Reverse(1_u8), ()),
        );
        assert_eq!(
            encode_hex(&bytes_of(&value)),
            "010002000000030000000000000004\
             7f80008000000101\
             80000000000f4242800af93b00000000000000000000000000000005\
             016100ff000000fe"
        );
        assert_eq!(<(Option<&str>, Reverse<usize>)>::type_name(), "(optional text, reversed u64)");
    }
}
