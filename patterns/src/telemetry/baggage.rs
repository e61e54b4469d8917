//! The header `baggage` of W3C Baggage: a list of `key=value;property`, separated by commas.

use postrider_core::{HeaderValue, Message};

use crate::message::headers;

/// The standard requires systems to forward this much.
const MAX_MEMBERS: usize = 64;
const MAX_BYTES: usize = 8192;

pub(super) fn header(message: &Message) -> Option<&str> {
    message.headers.get(headers::BAGGAGE).and_then(HeaderValue::as_text)
}

/// Adds members to the header. Those that it has take precedence.
pub(super) fn add(message: &mut Message, more: &str) {
    let own = header(message).unwrap_or_default();
    let all = members(own.split(',').chain(more.split(','))).join(",");
    if !all.is_empty() {
        message.headers.set(headers::BAGGAGE, all);
    }
}

/// Returns the valid members that fit into the limits, and only the first of each key. None is shortened.
pub(super) fn members<'a>(all: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let (mut members, mut bytes) = (Vec::new(), 0);
    for member in all.map(str::trim) {
        let Some(new) = key(member) else { continue };
        let is_known = || members.iter().any(|known: &&str| key_of(known) == new);
        if members.len() < MAX_MEMBERS && bytes + member.len() <= MAX_BYTES && !is_known() {
            bytes += member.len() + 1;
            members.push(member);
        }
    }
    members
}

/// Returns the key of a valid member.
fn key(member: &str) -> Option<&str> {
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    let is_text = |byte: u8| byte.is_ascii_graphic() || matches!(byte, b' ' | b'\t');
    let key = key_of(member);
    (!key.is_empty() && key.bytes().all(is_token) && member.bytes().all(is_text)).then_some(key)
}

fn key_of(member: &str) -> &str {
    member.split_once('=').map_or("", |(key, _)| key.trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(header: &str) -> String {
        members(header.split(',')).join(",")
    }

    #[test]
    fn drops_only_invalid_and_repeated_members() {
        assert_eq!(kept(" a = 1 ;p, ,b,=2,c d=3,e=ü,f=\n4,a=5,g=x=,h="), "a = 1 ;p,g=x=,h=");
    }

    #[test]
    fn drops_whole_members_beyond_the_limits() {
        let many: Vec<_> = (0..100).map(|number| format!("k{number}=v")).collect();
        assert_eq!(kept(&many.join(",")), many[..MAX_MEMBERS].join(","));
        let full = format!("a=1,b={}", "x".repeat(MAX_BYTES - 6));
        assert_eq!(kept(&format!("{full},c=3")), full);
        assert_eq!(kept(&format!("{full}x,c=3")), "a=1,c=3");
    }

    #[test]
    fn members_of_the_message_take_precedence() {
        let mut message = Message::new("").with_header(headers::BAGGAGE, "a=1");
        add(&mut message, "a=2,b=2");
        assert_eq!(header(&message), Some("a=1,b=2"));
    }
}
