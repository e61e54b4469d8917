//! Formats numbers, times and links.

use std::{borrow::Borrow, collections::BTreeMap, fmt::Display, time::Duration};

use chrono::{DateTime, Utc};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::IgnoredAny;

const SEALED: &str = r#""application/vnd.postrider.sealed""#;

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Percent-encodes a value of a query.
pub(crate) fn encode(text: &str) -> impl Display {
    utf8_percent_encode(text, RESERVED)
}

/// Adds the pairs that have a value to the query of `path`.
pub(crate) fn link(path: &str, query: &[(&str, &str)]) -> String {
    let mut link = path.to_owned();
    for (name, value) in query.iter().filter(|(_, value)| !value.is_empty()) {
        let separator = if link.contains('?') { '&' } else { '?' };
        link.push_str(&format!("{separator}{}={}", encode(name), encode(value)));
    }
    link
}

/// `12,345`
pub(crate) fn count(number: impl Borrow<u64>) -> String {
    let mut text = number.borrow().to_string();
    for index in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(index, ',');
    }
    text
}

/// `1 saga`, `2 sagas`
pub(crate) fn plural(number: impl Borrow<u64>, noun: &str) -> String {
    let number = *number.borrow();
    format!("{} {noun}{}", count(number), if number == 1 { "" } else { "s" })
}

/// `250 ms`, `3 min`
pub(crate) fn duration(duration: impl Borrow<Duration>) -> String {
    match duration.borrow().as_secs() {
        0 => format!("{} ms", duration.borrow().as_millis()),
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3_600),
        seconds => plural(seconds / 86_400, "day"),
    }
}

/// Makes a sentence of a lower-case phrase.
pub(crate) fn sentence(phrase: &str) -> String {
    let mut chars = phrase.chars();
    let first = chars.next().map(|it| it.to_ascii_uppercase());
    first.into_iter().chain(chars).chain(['.']).collect()
}

/// `3 min ago`, `just now`, `in 5 s`
pub(crate) fn ago(then: impl Borrow<DateTime<Utc>>, now: impl Borrow<DateTime<Utc>>) -> String {
    let seconds = (*now.borrow() - *then.borrow()).num_seconds();
    // A task that is due in almost 3 hours must not read as "in 2 h".
    let half_unit = match -seconds {
        ..120 => 0,
        120..7_200 => 30,
        7_200..172_800 => 1_800,
        _ => 43_200,
    };
    let span = duration(Duration::from_secs(seconds.unsigned_abs() + half_unit));
    match seconds {
        0 => "just now".to_owned(),
        1.. => format!("{span} ago"),
        _ => format!("in {span}"),
    }
}

/// `2026-01-01 12:00:00 UTC`
pub(crate) fn time(time: impl Borrow<DateTime<Utc>>) -> String {
    time.borrow().format("%Y-%m-%d %H:%M:%S UTC").to_string()
}

/// Words a recorded request like a command: `/sagas/skip?id=a&step=0` is `sagas skip: id a, step 0`. A command stays as it is.
pub(crate) fn change(what: &str) -> String {
    let Some(request) = what.strip_prefix('/') else { return what.to_owned() };
    let (path, query) = request.split_once('?').unwrap_or((request, ""));
    let mut text = path.replace('/', " ");
    let is_name = |name: &str| name.bytes().all(|it| it.is_ascii_lowercase() || it == b'_');
    for (index, piece) in query.split_terminator('&').enumerate() {
        let separator = if index == 0 { ": " } else { ", " };
        match piece.split_once('=').filter(|(name, _)| is_name(name)) {
            Some((name, value)) => text.extend([separator, name, " ", value]),
            // The values are decoded, so this is a part of one.
            None => text.extend(["&", piece]),
        }
    }
    text
}

/// Returns the beginning of a text.
pub(crate) fn short(text: &str, max_chars: usize) -> String {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Returns the beginning of JSON, with the word `sealed` for each ciphertext. Forms must keep the JSON itself.
pub(crate) fn short_json(json: &str, max_chars: usize) -> String {
    let mut text = String::new();
    let mut rest = json;
    while let Some((before, after)) = rest.split_once(SEALED) {
        let object = before.rfind('{').zip(after.find('}'));
        let Some((start, end)) =
            object.map(|(start, end)| (start, rest.len() - after.len() + end + 1))
        else {
            break;
        };
        let fields = serde_json::from_str::<BTreeMap<&str, &str>>(&rest[start..end]);
        if !fields.is_ok_and(|it| it.keys().eq(&["$base64", "$encoding"])) {
            break;
        }
        text.extend([&rest[..start], "sealed"]);
        rest = &rest[end..];
    }
    short(&(text + rest), max_chars)
}

/// Shortens each call in the problem of a saga, such as `stock.release {"id":7}`, to `stock.release(…)`. Stored problems can have
/// such arguments.
pub(crate) fn without_arguments(problem: &str) -> String {
    let (mut text, mut rest) = (String::new(), problem);
    while let Some((word, after)) = rest.split_once(' ') {
        // JSON after a colon is the text of an error.
        let length = json_length(after).filter(|_| !word.ends_with(':'));
        text.push_str(word);
        text.push_str(if length.is_some() { "(…)" } else { " " });
        rest = &after[length.unwrap_or(0)..];
    }
    text + rest
}

/// Returns the length of the JSON object or array that begins a text. It may be cut off by `…`.
fn json_length(text: &str) -> Option<usize> {
    if !text.starts_with(['{', '[']) {
        return None;
    }
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    if values.next()?.is_ok() {
        return Some(values.byte_offset());
    }
    let (start, _) = text.split_once('…')?;
    let is_cut = serde_json::from_str::<serde_json::Value>(start).is_err_and(|it| it.is_eof());
    is_cut.then_some(start.len() + '…'.len_utf8())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_a_word_for_each_ciphertext() {
        let first = format!(r#"{{"$base64":"AQ==","$encoding":{SEALED}}}"#);
        let second = format!("{{\n  \"$encoding\": {SEALED},\n  \"$base64\": \"AQ==\"\n}}");
        let other = format!(r#"{{"note":{SEALED},"b":1}}"#);
        let json = format!(r#"{{"a":{first},"b":[{second},{other}]}}"#);
        assert_eq!(short_json(&json, 999), format!(r#"{{"a":sealed,"b":[sealed,{other}]}}"#));
    }

    #[test]
    fn omits_the_arguments_of_calls() {
        for json in [r#"{"a":{"b":"} é…"}}"#, "[1,[2]]", r#"{"a":"cut o…"#, "[1,…"] {
            let problem = format!("stock.release {json} failed: LOCKED");
            assert_eq!(without_arguments(&problem), "stock.release(…) failed: LOCKED");
        }
        for text in ["", "a {b} [c] d…", "open {", r#"failed: HTTP: {"status":500}"#] {
            assert_eq!(without_arguments(text), text);
        }
    }

    #[test]
    fn rounds_the_time_until_something_is_due() {
        let now = DateTime::UNIX_EPOCH;
        let spans = [5, 3_599, 10_799, 604_799, -10_799];
        let texts = spans.map(|seconds| ago(now + chrono::TimeDelta::seconds(seconds), now));
        assert_eq!(texts, ["in 5 s", "in 60 min", "in 3 h", "in 7 days", "2 h ago"]);
    }

    #[test]
    fn groups_digits() {
        let numbers = [0, 999, 1_000, 123_456, 1_234_567_u64].map(count);
        assert_eq!(numbers, ["0", "999", "1,000", "123,456", "1,234,567"]);
    }

    #[test]
    fn links_keep_any_value_in_its_parameter() {
        let link = link("/a?x=1", &[("id", "../b&c=d #+é"), ("empty", "")]);
        assert_eq!(link, "/a?x=1&id=..%2Fb%26c%3Dd%20%23%2B%C3%A9");
    }
}
