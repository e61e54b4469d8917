//! Arguments of the form `JSON`, `@FILE` or `-`.

use std::{
    fs::File,
    io::{self, Read},
};

use postrider::codec::Limits;
use serde_json::value::RawValue;

use crate::Result;

/// Returns the payload of an envelope, with its numbers and order unchanged.
pub(crate) fn read(argument: &str) -> Result<Box<RawValue>> {
    read_within(argument, 1)
}

/// `levels` is the number of maps that will be around the JSON.
pub(crate) fn read_within(argument: &str, levels: usize) -> Result<Box<RawValue>> {
    let text = match argument.strip_prefix('@') {
        Some(path) => File::open(path)
            .and_then(text_of)
            .map_err(|error| format!("cannot read {path}: {error}"))?,
        None if argument == "-" => text_of(io::stdin())
            .map_err(|error| format!("cannot read the standard input: {error}"))?,
        None => argument.to_owned(),
    };
    // Editors on Windows write a byte order mark.
    Ok(Limits::default().check_json(text.trim_start_matches('\u{feff}'), levels)?.to_owned())
}

fn text_of(source: impl Read) -> io::Result<String> {
    let (max, mut bytes) = (Limits::default().max_body_bytes, Vec::new());
    if source.take(max as u64 + 1).read_to_end(&mut bytes)? > max {
        return Err(io::Error::other(format!("it is larger than {max} bytes")));
    }
    String::from_utf8(bytes).map_err(|_| io::Error::other("it is not UTF-8"))
}
