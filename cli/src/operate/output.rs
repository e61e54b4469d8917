//! Formats results.

use std::array;

use serde::Serialize;
use serde_json::Value;

use crate::{Result, is_unprintable};

const MAX_SHORT_CHARS: usize = 100;

/// Aligns the columns.
pub(crate) fn table<const COLUMNS: usize>(
    header: [&str; COLUMNS],
    rows: impl IntoIterator<Item = [String; COLUMNS]>,
) -> String {
    let header = header.map(ToOwned::to_owned);
    let rows: Vec<_> = [header].into_iter().chain(rows).collect();
    let widths: [usize; COLUMNS] = array::from_fn(|column| {
        rows.iter().map(|row| row[column].chars().count()).max().unwrap_or_default()
    });
    let line = |row: &[String; COLUMNS]| {
        let cells = row.iter().zip(widths);
        // `format!` panics at a width above 65,535.
        let cells = cells
            .map(|(cell, width)| printable(cell) + &" ".repeat(width + 2 - cell.chars().count()));
        format!("{}\n", cells.collect::<String>().trim_end())
    };
    rows.iter().map(line).collect()
}

/// Replaces line breaks, and control characters with which a message could manipulate the terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(is_unprintable, " ")
}

/// Returns the beginning of a text.
pub(crate) fn short(text: &str) -> String {
    match text.char_indices().nth(MAX_SHORT_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Returns the name of an enum variant as in JSON.
pub(crate) fn name(variant: impl Serialize) -> String {
    match serde_json::to_value(variant) {
        Ok(Value::String(name)) => name,
        _ => String::new(),
    }
}

pub(crate) fn json(value: &impl Serialize) -> Result<String> {
    Ok(escape_json(&serde_json::to_string_pretty(value)?) + "\n")
}

/// Names the cursor of a list with the newest first beside its JSON, where no ID can stand for it.
pub(crate) fn suggest_next_page(cursor: Option<&str>) {
    if let Some(cursor) = cursor {
        eprintln!("For more, add: --after {cursor}");
    }
}

pub(crate) fn json_line(value: &impl Serialize) -> Result<String> {
    Ok(escape_json(&serde_json::to_string(value)?) + "\n")
}

/// Returns a value as JSON for a cell of a table.
pub(crate) fn json_cell(value: &impl Serialize) -> Result<String> {
    Ok(json_line(value)?.trim_end().to_owned())
}

/// `serde_json` escapes only the control characters below the space.
fn escape_json(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        if c > ' ' && is_unprintable(c) {
            escaped += &format!("\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aligns_cells_of_any_length() {
        let long = "ä".repeat(70_000);
        let text = table(["KEY", "ROW"], [["7".to_owned(), long.clone()]]);
        assert_eq!(text, format!("KEY  ROW\n7    {long}\n"));
    }

    #[test]
    fn prints_no_characters_that_control_a_terminal() {
        let text = "a\x1b\x7f\u{9b}\u{202e}\u{2066}ä";
        assert_eq!(printable(text), "a     ä");
        assert_eq!(json(&text).unwrap(), "\"a\\u001b\\u007f\\u009b\\u202e\\u2066ä\"\n");
    }
}
