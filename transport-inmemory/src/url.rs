//! Reads `memory://name?option=value`.

use std::time::Duration;

use postrider_core::{Error, ErrorKind, Result, connection::parse_seconds};

use crate::strictness::Strictness;

#[derive(Debug)]
pub(crate) struct Url<'a> {
    /// Without the options.
    pub(crate) base: &'a str,
    pub(crate) name: &'a str,
    pub(crate) strictness: Option<Strictness>,
    pub(crate) wait_for_broker: Option<Duration>,
}

fn invalid(why: &'static str) -> Error {
    Error::new(ErrorKind::Invalid, "connect", why)
}

impl<'a> Url<'a> {
    pub(crate) fn parse(text: &'a str) -> Result<Self> {
        let (base, query) = text.split_once('?').unwrap_or((text, ""));
        let name = base.strip_prefix("memory://").ok_or_else(|| {
            invalid(
                "the URL of an in-memory broker is memory://NAME, or memory:// for a new broker",
            )
        })?;
        if name.contains(['/', '#', '@']) {
            return Err(invalid(
                "the URL of an in-memory broker has no path, fragment or credentials",
            ));
        }
        let mut url = Self { base, name, strictness: None, wait_for_broker: None };
        for option in query.split('&').filter(|it| !it.is_empty()) {
            match option.split_once('=') {
                Some(("strict", "amqp")) => url.strictness = Some(Strictness::Amqp091),
                Some(("strict", "amqp10")) => url.strictness = Some(Strictness::Amqp10),
                Some((name @ "wait_for_broker", value)) => {
                    url.wait_for_broker = Some(parse_seconds(name, value)?);
                }
                _ => {
                    return Err(invalid(
                        "the options of an in-memory broker are strict=amqp, strict=amqp10 and wait_for_broker",
                    ));
                }
            }
        }
        Ok(url)
    }
}
