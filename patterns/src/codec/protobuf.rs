//! Protocol Buffers: the encoding, and a view of bodies that needs no schema.

use super::{media_type, notation::encode_hex};

const CONTENT_TYPES: [&str; 3] =
    ["application/protobuf", "application/x-protobuf", "application/vnd.google.protobuf"];

/// The view of a larger body would be unreadable, and need many times its memory.
const MAX_SHOWN_BYTES: usize = 256 * 1024;
const MAX_SHOWN_DEPTH: usize = 16;

/// The [`Encoding`](super::Encoding) for messages of `prost`, with the content type `application/protobuf`.
///
/// # Example
///
/// ```
/// use postrider::{Task, codec::Protobuf, encoded};
///
/// #[derive(prost::Message)]
/// struct Resize {
///     #[prost(uint32, tag = "1")]
///     width: u32,
/// }
///
/// encoded!(Protobuf: Resize);
/// impl Task for Resize { const TYPE: &'static str = "resize"; }
/// ```
#[cfg(feature = "protobuf")]
#[derive(Debug)]
#[non_exhaustive]
pub struct Protobuf;

#[cfg(feature = "protobuf")]
impl<T: prost::Message + Default> super::Encoding<T> for Protobuf {
    const CONTENT_TYPE: &'static str = CONTENT_TYPES[0];
    const OTHER_CONTENT_TYPES: &'static [&'static str] = CONTENT_TYPES.split_at(1).1;

    fn encode(value: &T) -> Result<Vec<u8>, super::EncodingError> {
        Ok(value.encode_to_vec())
    }

    fn decode(body: &[u8]) -> Result<T, super::EncodingError> {
        Ok(T::decode(body)?)
    }
}

/// Returns a line for each field, if the body is valid Protobuf. Tools need this without the feature.
pub(super) fn show(content_type: &str, body: &[u8]) -> Option<String> {
    let is_it = |name: &&str| media_type(content_type).eq_ignore_ascii_case(name);
    (CONTENT_TYPES.iter().any(is_it) && body.len() <= MAX_SHOWN_BYTES).then(|| fields(body, 0))?
}

fn fields(mut rest: &[u8], depth: usize) -> Option<String> {
    let (mut lines, indent) = (Vec::new(), "  ".repeat(depth));
    while !rest.is_empty() {
        let tag = varint(&mut rest).filter(|tag| (8..=u32::MAX.into()).contains(tag))?;
        let value = match tag & 7 {
            0 => varint(&mut rest)?.cast_signed().to_string(),
            1 => {
                let bits = u64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?);
                format!("{:?} or {bits}", f64::from_bits(bits))
            }
            2 => {
                let length = usize::try_from(varint(&mut rest)?).ok()?;
                delimited(rest.split_off(..length)?, depth)
            }
            5 => {
                let bits = u32::from_le_bytes(rest.split_off(..4)?.try_into().ok()?);
                format!("{:?} or {bits}", f32::from_bits(bits))
            }
            _ => return None,
        };
        lines.push(format!("{indent}{}: {value}", tag >> 3));
    }
    Some(lines.join("\n"))
}

/// Only the schema distinguishes text, messages and bytes. A message nearly always contains a control character.
fn delimited(bytes: &[u8], depth: usize) -> String {
    let text = str::from_utf8(bytes).ok();
    let may_be_message =
        depth < MAX_SHOWN_DEPTH && text.is_none_or(|it| it.contains(char::is_control));
    match (may_be_message.then(|| fields(bytes, depth + 1)).flatten(), text) {
        (Some(inner), _) => format!("{{\n{inner}\n{}}}", "  ".repeat(depth)),
        (None, Some(text)) => format!("{text:?}"),
        (None, None) => format!("0x{}", encode_hex(bytes)),
    }
}

fn varint(rest: &mut &[u8]) -> Option<u64> {
    let last = rest.iter().take(10).position(|byte| *byte < 0x80)?;
    let groups = rest.split_off(..=last)?.iter().rev();
    Some(groups.fold(0, |number, group| number << 7 | u64::from(group & 0x7f)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_fields_by_number_and_refuses_cut_bodies() {
        let body = b"\x08\xac\x02\x12\x03Ada\x1a\x05\x0d\x00\x00\xc0\x3f\x22\x02\xff\x00";
        let shown = show("Application/X-Protobuf; proto=a.B", body).unwrap();
        assert_eq!(shown, "1: 300\n2: \"Ada\"\n3: {\n  1: 1.5 or 1069547520\n}\n4: 0xff00");
        let valid: Vec<_> =
            (0..body.len()).filter(|end| fields(&body[..*end], 0).is_some()).collect();
        assert_eq!(valid, [0, 3, 8, 15]);
        assert_eq!(show("image/png", body), None);
    }
}
