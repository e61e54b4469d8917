//! Arguments of the form `JSON`, `@FILE` or `-`.

use std::{fs, io};

use serde_json::value::RawValue;

use crate::Result;

/// Returns the JSON of an argument, with its numbers and order unchanged.
pub(crate) fn read(argument: &str) -> Result<Box<RawValue>> {
    let text = match argument.strip_prefix('@') {
        Some(path) => {
            fs::read_to_string(path).map_err(|error| format!("cannot read {path}: {error}"))?
        }
        None if argument == "-" => io::read_to_string(io::stdin())
            .map_err(|error| format!("cannot read the standard input: {error}"))?,
        None => argument.to_owned(),
    };
    // Editors on Windows write a byte order mark.
    serde_json::from_str(text.trim_start_matches('\u{feff}')).map_err(|error| {
        format!("the input is not valid JSON: {error}. Text needs quotes, such as '\"text\"'")
            .into()
    })
}
