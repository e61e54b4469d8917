//! Finds a text in what operators see of a message, and cuts previews.

use super::{ReadableBody, json_text::Fields};

const PREVIEW_BYTES: usize = 120;

/// The part of a preview before the text that was found.
const LEAD_BYTES: usize = 30;

/// The field that names the type, and that of the payload.
const ENVELOPES: [(&str, &str); 5] = [
    ("event_type", "data"),
    ("type", "params"),
    ("method", "params"),
    ("command_type", "data"),
    ("query_type", "parameters"),
];

/// Returns the row of [`ENVELOPES`] whose fields the body has.
pub(crate) fn envelope_of(body: &Fields<'_>) -> Option<(&'static str, &'static str)> {
    let has = |name| body.get(name).is_some();
    ENVELOPES.into_iter().find(|&(marker, payload)| has(marker) && has(payload))
}

/// Returns a body as compact JSON, or else the text that it contains.
pub(crate) fn text_of(content_type: Option<&str>, body: &[u8]) -> String {
    match ReadableBody::compact(content_type, body) {
        ReadableBody::Json(text) | ReadableBody::Text(text) | ReadableBody::Protobuf(text) => text,
        ReadableBody::Hex(_) => {
            String::from_utf8_lossy(body).replace(char::REPLACEMENT_CHARACTER, " ")
        }
    }
}

/// Returns about where `text` has `wanted`, in any case. A number must match completely, so `500` does not find `5000`.
pub(crate) fn find(text: &str, wanted: &str) -> Option<usize> {
    let (text, wanted) = (text.to_lowercase(), wanted.to_lowercase());
    let find = |wanted: &str| {
        let is_whole =
            |at: &usize| !splits_number(&text[..*at], wanted, &text[at + wanted.len()..]);
        text.match_indices(wanted).map(|(at, _)| at).find(is_whole)
    };
    // Operators copy fields from indented JSON, and type values without its escapes.
    let escaped = || wanted.replace('\\', r"\\").replace('"', "\\\"");
    let has_syntax = wanted.contains(['"', '\\']);
    let other_forms = || find(&wanted.replace("\": ", "\":")).or_else(|| find(&escaped()));
    find(&wanted).or_else(|| has_syntax.then(other_forms)?)
}

/// Whether a match begins or ends within a number. A word with letters, such as a hexadecimal ID, is no number.
fn splits_number(before: &str, found: &str, after: &str) -> bool {
    /// Whether the word that the characters begin with consists of digits.
    fn is_number(chars: impl Iterator<Item = char>) -> bool {
        let mut word = chars.take_while(char::is_ascii_alphanumeric).peekable();
        word.peek().is_some() && word.all(|it| it.is_ascii_digit())
    }
    /// Whether the characters go on with a decimal point and digits.
    fn has_point(mut chars: impl Iterator<Item = char>) -> bool {
        chars.next() == Some('.') && is_number(chars)
    }
    let is_numeric = |it: char| it.is_ascii_digit() || matches!(it, '-' | '.');
    let is_value = found.ends_with(|it: char| it.is_ascii_digit())
        && found.trim_end_matches(is_numeric).trim_end().ends_with("\":");
    // The value of a field may go on with a fraction or an exponent, or beyond the end of an excerpt.
    (is_value
        && after.chars().next().is_none_or(|it| it.is_ascii_digit() || matches!(it, '.' | 'e')))
        || (is_number(found.chars().rev()) && is_number(after.chars()))
        || (is_number(found.chars()) && is_number(before.chars().rev()))
        || (found.chars().all(is_numeric)
            && (has_point(after.chars())
                || has_point(before.chars().rev())
                || before.ends_with(":-")))
}

/// Returns one line of the [text](text_of) of a body: around `wanted`, or else the beginning of its payload.
pub(crate) fn preview(body: &str, wanted: &str) -> String {
    let fields = serde_json::from_str::<Fields<'_>>(body).ok();
    let payload = fields.and_then(|it| it.get(envelope_of(&it)?.1)).map_or(body, |it| it.get());
    let found = [payload, body].into_iter().find_map(|text| Some((text, find(text, wanted)?)));
    let (text, at) = found.unwrap_or((payload, 0));
    let start = text.floor_char_boundary(
        at.saturating_sub(LEAD_BYTES).min(text.len().saturating_sub(PREVIEW_BYTES)),
    );
    let end = text.floor_char_boundary(start + PREVIEW_BYTES);
    let [before, after] = [start > 0, end < text.len()].map(|is_cut| if is_cut { "…" } else { "" });
    format!("{before}{}{after}", text[start..end].replace(char::is_control, " "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Codec;

    #[test]
    fn a_number_must_match_completely() {
        for (wanted, found, others) in [
            (
                r#""cents":500"#,
                r#"{"a":{"cents":5000},"cents":500}"#,
                r#"{"cents":5000} {"cents":500.5} {"cents":500e3} {"cents":500"#,
            ),
            (r#""cents": 2.5"#, r#"{"cents":2.5,"a":1}"#, r#"{"cents":2.55}"#),
            ("500", "it costs 500.", r#"5000 1500 500.75 0.500 {"a":-500}"#),
            ("order-1", "order-1/7", "order-17"),
            ("order=2", "order=2", "order=21"),
            ("019", "0198c5a2-7f00", "0198-7f00"),
        ] {
            assert!(find(found, wanted).is_some(), "{wanted}");
            assert_eq!(find(others, wanted), None, "{wanted}");
        }
    }

    #[test]
    fn finds_what_an_operator_sees_in_either_codec() {
        let json = format!(
            r#"{{"type":"pay","params":{{"note":"{}","to":"J\u00f6rg \"C:\\a\"","cents":4711}}}}"#,
            "İ".repeat(200)
        );
        for codec in [Codec::Json, Codec::MessagePack] {
            let text = text_of(Some(codec.content_type()), &codec.encode_json(&json).unwrap());
            for wanted in ["JÖRG", "4711", r#""cents": 4711"#, r#""C:\a""#] {
                assert!(find(&text, wanted).is_some(), "{wanted}");
                assert!(preview(&text, wanted).ends_with("4711}"), "{wanted}");
            }
            assert_eq!(find(&text, "4712"), None);
            assert!(preview(&text, "").starts_with(r#"{"note":"#));
        }
        assert_eq!(preview(&text_of(None, b"\x82\xa2to\xa3ann\x01"), "ann"), "  to ann ");
    }
}
