//! Shows bodies to operators, and encodes the JSON that they write.

use std::fmt;

use bytes::Bytes;
use postrider_core::{Error, ErrorKind};
use serde::{Serialize, Serializer};
use serde_json::value::{RawValue, to_raw_value};

use super::{
    Codec, CodecError, Limits, json_text::JsonText, json_tree::JsonTree, notation, opaque::Opaque,
    protobuf, sealed, value::Value,
};

type Print = fn(&JsonText<'_>) -> serde_json::Result<String>;

/// A body as JSON, or else as text, or else as hexadecimal digits.
///
/// JSON keeps the order of fields and the digits of numbers. Values that only MessagePack has are written as maps with
/// one key, which [`Codec::encode_json`] reads again:
///
/// | value | JSON |
/// |---|---|
/// | 16 bytes | `{"$uuid": "0198c5a2-7f00-7000-8000-000000000000"}` |
/// | other bytes | `{"$hex": "00ff"}` |
/// | infinity and NaN | `{"$float": "inf"}`, `"-inf"` or `"NaN"` |
/// | an extension | `{"$ext": [-1, "00000001"]}` |
/// | a map with keys that are not text, or that looks like a row of this table | `{"$map": [[1, "one"]]}` |
///
/// The deepest values stay on one line if their indentation would be several times the size of the body.
/// MessagePack with more than 100,000 values is not converted. The serde form is the JSON itself, or a string for the
/// other variants; it is meant for `serde_json`. The text is untrusted: escape it for terminals and pages.
///
/// # Example
///
/// ```
/// use postrider::{Codec, codec::ReadableBody};
///
/// let body = Codec::MessagePack.encode_json(r#"{"sku": "cd-1"}"#)?;
/// let readable = ReadableBody::new(Some("application/msgpack"), &body);
/// assert_eq!(readable.as_str(), "{\n  \"sku\": \"cd-1\"\n}");
/// assert_eq!(serde_json::to_string(&readable)?, r#"{"sku":"cd-1"}"#);
/// assert_eq!(ReadableBody::new(None, &[0xff, 0]), ReadableBody::Hex("ff00".into()));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReadableBody {
    /// A valid body of either codec, as indented JSON.
    Json(String),
    /// Any other UTF-8.
    Text(String),
    /// Any other bytes, with two digits for each.
    Hex(String),
    /// Protobuf of up to 256 KiB, with a line for each field: its number, and its likely value.
    Protobuf(String),
}

impl ReadableBody {
    /// Converts a body. The content type selects the codec as in [`Codec::of`]; an unknown one is ignored.
    #[must_use]
    pub fn new(content_type: Option<&str>, body: &[u8]) -> Self {
        Self::convert(content_type, body, |json| serde_json::to_string_pretty(json))
    }

    /// As [`new`](Self::new), without indentation.
    pub(super) fn compact(content_type: Option<&str>, body: &[u8]) -> Self {
        Self::convert(content_type, body, |json| serde_json::to_string(json))
    }

    fn convert(content_type: Option<&str>, body: &[u8], print: Print) -> Self {
        if content_type == Some(sealed::CONTENT_TYPE) {
            return Self::Text("sealed".to_owned());
        }
        if let Some(fields) = content_type.and_then(|name| protobuf::show(name, body)) {
            return Self::Protobuf(fields);
        }
        let codec = Codec::of(content_type, body).or_else(|_| Codec::of(None, body));
        if let Ok(json) = codec.and_then(|codec| codec.to_json(body, print)) {
            // A stored result or event may be Protobuf.
            let stored =
                serde_json::from_str::<Opaque<'_>>(&json).ok().filter(|_| json.starts_with('{'));
            let fields = stored.and_then(|it| protobuf::show(&it.content_type, &it.bytes));
            return fields.map_or(Self::Json(json), Self::Protobuf);
        }
        match std::str::from_utf8(body) {
            Ok(text) => Self::Text(text.to_owned()),
            Err(_) => Self::Hex(notation::encode_hex(body)),
        }
    }

    /// The JSON, the text or the digits.
    #[must_use]
    pub fn as_str(&self) -> &str {
        let (Self::Json(text) | Self::Text(text) | Self::Hex(text) | Self::Protobuf(text)) = self;
        text
    }

    /// The name of the variant: `json`, `text`, `hex` or `protobuf`.
    #[must_use]
    pub const fn format(&self) -> &'static str {
        match self {
            Self::Json(_) => "json",
            Self::Text(_) => "text",
            Self::Hex(_) => "hex",
            Self::Protobuf(_) => "protobuf",
        }
    }
}

impl fmt::Display for ReadableBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Serialize for ReadableBody {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Json(json) => serde_json::from_str(json)
                .and_then(JsonText::new)
                .map_err(serde::ser::Error::custom)?
                .serialize(to),
            Self::Text(text) | Self::Hex(text) | Self::Protobuf(text) => to.serialize_str(text),
        }
    }
}

impl Codec {
    /// Encodes a value that is given as JSON, with the default [`Limits`]. MessagePack reads the notation of
    /// [`ReadableBody`].
    ///
    /// # Errors
    ///
    /// - [`CodecError::Decode`] if `json` is invalid, or reaches [`MAX_DEPTH`](super::MAX_DEPTH)
    /// - [`CodecError::Encode`] if the notation is invalid, or an integer exceeds the 64 bits of MessagePack
    /// - [`CodecError::TooLarge`]
    pub fn encode_json(self, json: &str) -> Result<Bytes, CodecError> {
        let invalid = |error: serde_json::Error| Self::Json.decode_error(error);
        let raw: &RawValue = serde_json::from_str(json).map_err(invalid)?;
        match self {
            Self::Json => {
                let compact =
                    JsonText::new(raw).and_then(|it| serde_json::to_vec(&it)).map_err(invalid)?;
                Limits::default().check(compact.len()).map(|()| compact.into())
            }
            Self::MessagePack => {
                let refused = |why: String| CodecError::Encode { codec: self, source: why.into() };
                self.encode(
                    &notation::read(&JsonTree::new(raw).map_err(invalid)?).map_err(refused)?,
                )
            }
        }
    }

    fn to_json(self, body: &[u8], print: Print) -> Result<String, CodecError> {
        let body = self.unpack(body, Limits::default())?;
        let print = |raw: &RawValue| print(&JsonText::new(raw)?);
        match self {
            Self::Json => print(self.parse(&body)?),
            Self::MessagePack => to_raw_value(&notation::write(self.parse::<Value>(&body)?))
                .and_then(|raw| print(&raw)),
        }
        .map_err(|error| self.decode_error(error))
    }
}

impl Limits {
    /// Checks JSON that an operator has given for a body, before any work is spent on it. `levels` is the number of lists
    /// and maps that will be around it, such as 1 for the payload of an envelope.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if it is too large, invalid, or reaches [`MAX_DEPTH`](super::MAX_DEPTH).
    #[doc(hidden)]
    pub fn check_json(self, json: &str, levels: usize) -> Result<&RawValue, Error> {
        let invalid = |why| Error::new(ErrorKind::Invalid, "read", format!("the input {why}"));
        if json.len() > self.max_body_bytes {
            return Err(invalid(format!("is larger than {} bytes", self.max_body_bytes)));
        }
        let advice = r#"Text needs quotes, such as "DHL-77""#;
        let raw = serde_json::from_str(json)
            .map_err(|error| invalid(format!("is not valid JSON: {error}. {advice}")))?;
        JsonText::within(raw, levels)
            .map_err(|error| invalid(format!("would give its message {error}")))?;
        Ok(raw)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{
        collection::vec,
        prelude::{Just, Strategy, any, prop_assert_eq, prop_oneof, proptest},
    };

    use super::*;

    const MSGPACK: Option<&str> = Some("application/msgpack");

    fn compact(content_type: Option<&str>, body: &[u8]) -> String {
        serde_json::to_string(&ReadableBody::new(content_type, body)).unwrap()
    }

    #[test]
    fn keeps_the_order_of_fields_and_the_digits_of_numbers() {
        let json = r#"{"z":340282366920938463463374607431768211455,"a":[1.10,{}],"ä":"ä"}"#;
        assert_eq!(compact(None, json.replace('ä', r"\u00e4").as_bytes()), json);
        assert_eq!(Codec::Json.encode_json(json).unwrap(), json);
        let error = Codec::MessagePack.encode_json(json).unwrap_err().to_string();
        assert!(error.contains("64 bits"), "{error}");
    }

    #[test]
    fn falls_back_to_text_and_then_to_digits() {
        let format = |content_type, body: &[u8]| ReadableBody::new(content_type, body).format();
        assert_eq!(format(Some("application/octet-stream"), b"{}"), "json");
        assert_eq!(format(Some("application/json"), b"{"), "text");
        assert_eq!(format(None, b""), "text");
        assert_eq!(format(None, ("[".repeat(9_999) + &"]".repeat(9_999)).as_bytes()), "text");
        assert_eq!(format(MSGPACK, &[0x81, 0xff]), "hex");
    }

    #[test]
    fn writes_and_reads_values_that_only_messagepack_has() {
        for json in [
            r#"{"$uuid":"0198c5a2-7f00-7000-8000-000000000000"}"#,
            r#"[{"$hex":"00ff"},{"$float":"NaN"},{"$float":"-inf"},{"$ext":[-1,"00000001"]}]"#,
            r#"{"$map":[[1,"one"],[{"$hex":""},1.0]]}"#,
            r#"{"$map":[["$hex","not bytes"]]}"#,
            r#"{"$hex":"a field","$ref":18446744073709551615}"#,
        ] {
            assert_eq!(compact(MSGPACK, &Codec::MessagePack.encode_json(json).unwrap()), json);
        }
        assert_eq!(Codec::MessagePack.encode_json(r#"{"$hex":"07"}"#).unwrap(), [0xc4, 1, 7][..]);
        for wrong in [r#"{"$hex":"f"}"#, r#"{"$uuid":7}"#, r#"{"$map":[1]}"#, "1e999", "{", "1 2"] {
            assert!(Codec::MessagePack.encode_json(wrong).is_err(), "{wrong}");
        }
    }

    fn nested(levels: usize, inner: &str) -> String {
        "[".repeat(levels) + inner + &"]".repeat(levels)
    }

    #[test]
    fn indents_as_serde_json_unless_that_multiplies_the_size() {
        let small = nested(30, r#"{"a\\":[],"b\"]":{},"c":[null,true,-1.5]}"#);
        let expected = format!("{:#}", small.parse::<serde_json::Value>().unwrap());
        assert_eq!(ReadableBody::new(None, small.as_bytes()).as_str(), expected);
        let deep = nested(100, &["1"; 15_000].join(","));
        for codec in [Codec::Json, Codec::MessagePack] {
            let body = codec.encode_json(&deep).unwrap();
            let readable = ReadableBody::new(Some(codec.content_type()), &body);
            assert!(readable.as_str().len() < 5 * deep.len());
            assert_eq!(serde_json::to_string_pretty(&readable).unwrap(), readable.as_str());
            assert_eq!(codec.encode_json(readable.as_str()).unwrap(), body);
        }
    }

    #[test]
    fn input_is_refused_where_receivers_would_refuse_it() {
        for levels in [126, 127, 128, 100_000] {
            let is_decoded =
                Codec::decode::<Value>(None, nested(levels + 1, "").as_bytes()).is_ok();
            assert_eq!(
                Limits::default().check_json(&nested(levels, ""), 1).is_ok(),
                is_decoded,
                "{levels}"
            );
        }
        let error = Limits::default().with_max_body_bytes(2).check_json("{oops", 0).unwrap_err();
        assert_eq!(error.message(), "the input is larger than 2 bytes");
    }

    fn values() -> impl Strategy<Value = Value> {
        let bytes = || vec(any::<u8>(), 14..18).prop_map(Bytes::from);
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<i64>().prop_map(Value::Int),
            any::<f64>().prop_map(Value::Float),
            r"\$hex|\$map|.{0,3}".prop_map(Value::Text),
            bytes().prop_map(Value::Bytes),
            (any::<i8>(), bytes()).prop_map(|(kind, bytes)| Value::Extension(kind, bytes)),
        ];
        leaf.prop_recursive(3, 20, 3, |inner| {
            prop_oneof![
                vec(inner.clone(), 0..3).prop_map(Value::List),
                vec((inner.clone(), inner), 0..3).prop_map(Value::Map),
            ]
        })
    }

    proptest! {
        #[test]
        fn unchanged_json_encodes_the_same_body(value in values()) {
            let body = Codec::MessagePack.encode(&value).unwrap();
            let readable = ReadableBody::new(MSGPACK, &body);
            prop_assert_eq!(Codec::MessagePack.encode_json(readable.as_str()).unwrap(), body);
        }
    }
}
