use chrono::{DateTime, Utc};
use postrider_core::{HeaderValue, Headers};

use super::{Section, constructor::*};

#[derive(Debug)]
pub(crate) struct Writer {
    bytes: Vec<u8>,
}

impl Writer {
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self { bytes: Vec::with_capacity(bytes) }
    }

    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Begins a section. The value comes next.
    pub(crate) fn section(&mut self, section: Section) {
        self.bytes.extend_from_slice(&[DESCRIBED, ULONG_8, section as u8]);
    }

    /// Encodes a map section, unless it is empty. `encode` returns the number of entries.
    pub(crate) fn map_section(&mut self, section: Section, encode: impl FnOnce(&mut Self) -> u32) {
        let start = self.bytes.len();
        self.section(section);
        let mut count = 0;
        self.map(|writer| {
            count = encode(writer);
            count
        });
        if count == 0 {
            self.bytes.truncate(start);
        }
    }

    pub(crate) fn null(&mut self) {
        self.bytes.push(NULL);
    }

    pub(crate) fn bool(&mut self, value: bool) {
        self.bytes.push(if value { TRUE } else { FALSE });
    }

    pub(crate) fn ubyte(&mut self, number: u8) {
        self.bytes.extend_from_slice(&[UBYTE, number]);
    }

    pub(crate) fn uint(&mut self, number: u32) {
        self.fixed(UINT, number.to_be_bytes());
    }

    pub(crate) fn ulong(&mut self, number: u64) {
        self.fixed(ULONG, number.to_be_bytes());
    }

    pub(crate) fn timestamp(&mut self, time: DateTime<Utc>) {
        self.fixed(TIMESTAMP, time.timestamp_millis().to_be_bytes());
    }

    pub(crate) fn string(&mut self, text: &str) {
        self.variable(STRING_8, STRING_32, text.as_bytes());
    }

    pub(crate) fn symbol(&mut self, text: &str) {
        self.variable(SYMBOL_8, SYMBOL_32, text.as_bytes());
    }

    pub(crate) fn binary(&mut self, bytes: &[u8]) {
        self.variable(BINARY_8, BINARY_32, bytes);
    }

    /// Writes the constructor and size of binary data. The caller appends the data.
    pub(crate) fn binary_head(&mut self, bytes: usize) {
        self.variable_head(BINARY_8, BINARY_32, bytes);
    }

    /// Encodes a value, or null.
    pub(crate) fn optional<T>(&mut self, value: Option<T>, encode: impl FnOnce(&mut Self, T)) {
        match value {
            Some(value) => encode(self, value),
            None => self.null(),
        }
    }

    /// `encode` returns the number of elements.
    pub(crate) fn list(&mut self, encode: impl FnOnce(&mut Self) -> u32) {
        self.compound(LIST_32, encode);
    }

    /// `encode` returns the number of entries.
    pub(crate) fn map(&mut self, encode: impl FnOnce(&mut Self) -> u32) {
        self.compound(MAP_32, |writer| 2 * encode(writer));
    }

    pub(crate) fn header_value(&mut self, value: &HeaderValue) {
        match value {
            HeaderValue::Bool(value) => self.bool(*value),
            HeaderValue::Int(number) => self.fixed(LONG, number.to_be_bytes()),
            HeaderValue::Float(number) => self.fixed(DOUBLE, number.to_be_bytes()),
            HeaderValue::Text(text) => self.string(text),
            HeaderValue::Bytes(bytes) => self.binary(bytes),
            HeaderValue::Timestamp(time) => self.timestamp(*time),
            HeaderValue::List(items) => self.list(|writer| {
                items.iter().fold(0, |count, item| {
                    writer.header_value(item);
                    count + 1
                })
            }),
            HeaderValue::Map(headers) => self.headers(headers),
            _ => self.null(),
        }
    }

    pub(crate) fn headers(&mut self, headers: &Headers) {
        self.map(|writer| {
            headers.iter().fold(0, |count, (name, value)| {
                writer.string(name);
                writer.header_value(value);
                count + 1
            })
        });
    }

    fn fixed<const N: usize>(&mut self, constructor: u8, number: [u8; N]) {
        self.bytes.push(constructor);
        self.bytes.extend_from_slice(&number);
    }

    fn variable(&mut self, short: u8, long: u8, data: &[u8]) {
        self.variable_head(short, long, data.len());
        self.bytes.extend_from_slice(data);
    }

    fn variable_head(&mut self, short: u8, long: u8, bytes: usize) {
        match u8::try_from(bytes) {
            Ok(size) => self.bytes.extend_from_slice(&[short, size]),
            Err(_) => self.fixed(long, size(bytes)),
        }
    }

    fn compound(&mut self, constructor: u8, encode: impl FnOnce(&mut Self) -> u32) {
        self.bytes.push(constructor);
        let start = self.bytes.len();
        // Room for size and count.
        self.bytes.extend_from_slice(&[0; 8]);
        let count = encode(self);
        let size = size(self.bytes.len() - start - 4);
        self.bytes[start..start + 4].copy_from_slice(&size);
        self.bytes[start + 4..start + 8].copy_from_slice(&count.to_be_bytes());
    }
}

/// Encodes a size. Brokers accept no messages of 4 GiB.
fn size(bytes: usize) -> [u8; 4] {
    u32::try_from(bytes).unwrap_or(u32::MAX).to_be_bytes()
}
