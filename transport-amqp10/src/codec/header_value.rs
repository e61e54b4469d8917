use bytes::Bytes;
use chrono::DateTime;
use postrider_core::{HeaderValue, MAX_HEADER_LEVELS};

use super::{Encoded, Problem, constructor::*, decimal};

/// The overhead of a name, as in `Headers::wire_bytes`.
const ENTRY_BYTES: usize = 6;

/// The size of a fixed-width value, as in `Headers::wire_bytes`.
const SCALAR_BYTES: usize = 8;

/// Parts that cannot be represented are left out.
#[derive(Debug)]
pub(crate) struct HeaderDecoder<'a> {
    /// The message. Binary values share its memory.
    source: &'a Bytes,
    /// Remaining size, as `Headers::wire_bytes` counts it.
    bytes_left: usize,
    problem: Option<Problem>,
}

impl<'a> HeaderDecoder<'a> {
    pub(crate) const fn new(source: &'a Bytes, max_bytes: usize) -> Self {
        Self { source, bytes_left: max_bytes, problem: None }
    }

    /// Returns why a part was left out since the last call.
    pub(crate) const fn take_problem(&mut self) -> Option<Problem> {
        self.problem.take()
    }

    pub(crate) fn header(&mut self, name: &str, value: Encoded<'_>) -> Option<HeaderValue> {
        self.spend(name.len() + ENTRY_BYTES)?;
        self.value(value, MAX_HEADER_LEVELS)
    }

    /// Decodes a value with up to `levels` levels, including itself.
    fn value(&mut self, value: Encoded<'_>, levels: usize) -> Option<HeaderValue> {
        let Some(levels) = levels.checked_sub(1) else { return self.leave_out(Problem::TooDeep) };
        match value.constructor {
            NULL => Some(HeaderValue::Null),
            STRING_8 | STRING_32 | SYMBOL_8 | SYMBOL_32 => {
                self.spend(value.data.len())?;
                match std::str::from_utf8(value.data) {
                    Ok(text) => Some(HeaderValue::Text(text.to_owned().into())),
                    Err(_) => self.leave_out(Problem::NotUtf8),
                }
            }
            BINARY_8 | BINARY_32 => {
                self.spend(value.data.len())?;
                Some(HeaderValue::Bytes(self.source.slice_ref(value.data)))
            }
            LIST_0 | LIST_8 | LIST_32 | ARRAY_8 | ARRAY_32 => {
                let mut items = Vec::new();
                self.each(value.elements(), |decoder, item| {
                    decoder.spend(1)?;
                    items.extend(decoder.value(item, levels));
                    Some(())
                });
                Some(HeaderValue::List(items))
            }
            MAP_8 | MAP_32 => {
                let mut headers = Vec::new();
                self.each(entries(value), |decoder, (name, value)| {
                    match name.as_text().unwrap_or(Err(Problem::KeyIsNotText)) {
                        Ok(name) => {
                            decoder.spend(name.len() + ENTRY_BYTES)?;
                            if let Some(value) = decoder.value(value, levels) {
                                headers.push((name.to_owned(), value));
                            }
                        }
                        Err(problem) => decoder.leave_out(problem).unwrap_or_default(),
                    }
                    Some(())
                });
                Some(HeaderValue::Map(headers.into_iter().collect()))
            }
            _ => {
                self.spend(SCALAR_BYTES)?;
                scalar(value).map_or_else(|problem| self.leave_out(problem), Some)
            }
        }
    }

    /// Calls `decode` for each element until it returns `None`.
    fn each<T>(
        &mut self,
        elements: Result<impl Iterator<Item = Result<T, Problem>>, Problem>,
        mut decode: impl FnMut(&mut Self, T) -> Option<()>,
    ) {
        let decoded = elements.and_then(|elements| {
            for element in elements {
                if decode(self, element?).is_none() {
                    break;
                }
            }
            Ok(())
        });
        if let Err(problem) = decoded {
            self.problem.get_or_insert(problem);
        }
    }

    fn spend(&mut self, bytes: usize) -> Option<()> {
        match self.bytes_left.checked_sub(bytes) {
            Some(left) => {
                self.bytes_left = left;
                Some(())
            }
            None => self.leave_out(Problem::TooLarge),
        }
    }

    fn leave_out<T>(&mut self, problem: Problem) -> Option<T> {
        self.problem.get_or_insert(problem);
        None
    }
}

type Entry<'a> = (Encoded<'a>, Encoded<'a>);

pub(super) fn entries<'a>(
    map: Encoded<'a>,
) -> Result<impl Iterator<Item = Result<Entry<'a>, Problem>>, Problem> {
    if !map.is_map() {
        return Err(Problem::Unsupported(map.constructor));
    }
    let mut elements = map.elements()?;
    Ok(std::iter::from_fn(move || {
        let key = elements.next()?;
        let value = elements.next().unwrap_or(Err(Problem::Truncated));
        Some(key.and_then(|key| Ok((key, value?))))
    }))
}

fn scalar(value: Encoded<'_>) -> Result<HeaderValue, Problem> {
    if let Some(value) = value.as_bool() {
        return Ok(HeaderValue::Bool(value));
    }
    if let Some(number) = value.as_unsigned() {
        // Headers have no unsigned numbers, so large ones become text.
        return Ok(match i64::try_from(number) {
            Ok(number) => HeaderValue::Int(number),
            Err(_) => HeaderValue::Text(number.to_string().into()),
        });
    }
    let data = value.data;
    Ok(match value.constructor {
        BYTE | INT_8 | LONG_8 | SHORT | INT | LONG => HeaderValue::Int(signed(data)),
        FLOAT => HeaderValue::Float(f32::from_be_bytes(array(data)?).into()),
        DOUBLE => HeaderValue::Float(f64::from_be_bytes(array(data)?)),
        DECIMAL_32 | DECIMAL_64 | DECIMAL_128 => HeaderValue::Float(decimal::to_f64(data)),
        CHAR => {
            let character = char::from_u32(u32::from_be_bytes(array(data)?));
            HeaderValue::Text(character.ok_or(Problem::OutOfRange)?.to_string().into())
        }
        TIMESTAMP => {
            let time = DateTime::from_timestamp_millis(signed(data));
            HeaderValue::Timestamp(time.ok_or(Problem::OutOfRange)?)
        }
        UUID => HeaderValue::Text(uuid(array(data)?).into()),
        constructor => return Err(Problem::Unsupported(constructor)),
    })
}

fn array<const N: usize>(data: &[u8]) -> Result<[u8; N], Problem> {
    data.try_into().map_err(|_| Problem::Truncated)
}

/// Decodes a signed number of up to 8 bytes.
pub(super) fn signed(data: &[u8]) -> i64 {
    let negative = data.first().is_some_and(|first| *first >= 0x80);
    let extended = if negative { -1 } else { 0 };
    data.iter().fold(extended, |number, byte| number << 8 | i64::from(*byte))
}

pub(super) fn uuid(bytes: [u8; 16]) -> String {
    let hex = format!("{:032x}", u128::from_be_bytes(bytes));
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}
