//! Parses files of purchases.
//!
//! A line has the columns customer, customer in the sample, date, CDs and dollars. The second column is
//! optional. Empty lines and a heading before the purchases are skipped. Other lines are reported
//! as invalid. A price of 0.00 is valid.
//!
//! Columns are separated by spaces, tabs, semicolons or commas. A file is UTF-8, or UTF-16 with a byte order mark.

use std::{borrow::Cow, collections::HashSet, fmt};

use crate::units::{Cents, Day, digits};

/// A purchase by a customer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Purchase {
    /// The customer ID.
    pub customer: u32,
    /// The date.
    pub day: Day,
    /// The number of CDs, at least 1.
    pub cds: u32,
    /// The total price.
    pub price: Cents,
}

/// A line that cannot be parsed.
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidLine {
    /// The line number, starting at 1.
    pub number: usize,
    /// The reason.
    pub problem: String,
}

impl fmt::Display for InvalidLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.number, self.problem)
    }
}

/// The contents of a file.
#[derive(Debug, Default)]
pub struct Input {
    /// Sorted by date.
    pub purchases: Vec<Purchase>,
    /// Lines that were skipped because of an error.
    pub invalid_lines: Vec<InvalidLine>,
}

impl Input {
    /// Parses a file. Invalid lines do not stop it.
    #[must_use]
    pub fn parse(contents: &[u8]) -> Self {
        let mut input = Self::default();
        let contents = to_utf8(contents);
        let line_end = if contents.contains(&b'\n') { b'\n' } else { b'\r' };
        for (number, line) in (1..).zip(contents.split(|byte| *byte == line_end)) {
            match parse_line(line, input.purchases.is_empty()) {
                Ok(Some(purchase)) => input.purchases.push(purchase),
                Ok(None) => {}
                Err(problem) => input.invalid_lines.push(InvalidLine { number, problem }),
            }
        }
        input.purchases.sort_by_key(|purchase| purchase.day);
        input
    }

    /// Counts the customers.
    #[must_use]
    pub fn customers(&self) -> usize {
        let customers: HashSet<_> = self.purchases.iter().map(|one| one.customer).collect();
        customers.len()
    }
}

/// Converts UTF-16, which PowerShell and spreadsheets write. Damaged characters make their line invalid.
fn to_utf8(contents: &[u8]) -> Cow<'_, [u8]> {
    let unit: fn([u8; 2]) -> u16 = match contents {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return contents.into(),
    };
    let units: Vec<u16> =
        contents.chunks(2).map(|pair| pair.try_into().map_or(0xfffd, unit)).collect();
    String::from_utf16_lossy(&units).into_bytes().into()
}

fn columns(line: &str) -> Vec<&str> {
    // Each of several concatenated files may begin with a byte order mark.
    let line = line.trim_start_matches('\u{feff}');
    // Fewer commas than a line needs are part of a number.
    match [';', ','].into_iter().find(|separator| line.matches(*separator).count() >= 3) {
        Some(separator) => {
            let line = line.trim_end().trim_end_matches(separator);
            line.split_terminator(separator).map(|column| column.trim().trim_matches('"')).collect()
        }
        None => line.split_whitespace().collect(),
    }
}

/// Returns `None` for an empty line or a heading.
fn parse_line(line: &[u8], may_be_heading: bool) -> Result<Option<Purchase>, String> {
    let line = str::from_utf8(line).map_err(|_| "invalid UTF-8".to_owned())?;
    let columns = columns(line);
    let (customer, day, cds, price) = match columns[..] {
        [] => return Ok(None),
        ["customer_id", ..] if may_be_heading => return Ok(None),
        [customer, day, cds, price] => (customer, day, cds, price),
        [customer, _in_sample, day, cds, price] => (customer, day, cds, price),
        _ => return Err(format!("expected 4 or 5 columns, found {}", columns.len())),
    };
    Ok(Some(Purchase {
        customer: parse_u32(customer).ok_or_else(|| invalid("customer ID", customer))?,
        day: Day::parse(day).ok_or_else(|| invalid("date", day))?,
        cds: parse_u32(cds).filter(|cds| *cds > 0).ok_or_else(|| invalid("number of CDs", cds))?,
        price: Cents::from_dollars(price).ok_or_else(|| invalid("price", price))?,
    }))
}

fn parse_u32(text: &str) -> Option<u32> {
    digits(text).and_then(|number| u32::try_from(number).ok())
}

/// Truncates the value and escapes control characters, which could affect the terminal.
fn invalid(column: &str, value: &str) -> String {
    let mut shown: String = value.chars().take(30).collect();
    if shown.len() < value.len() {
        shown.push('…');
    }
    format!("invalid {column} {shown:?}")
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &[u8] = include_bytes!("../data/CDNOW_sample.txt");

    fn parse_one(line: &str) -> Result<Purchase, String> {
        let mut input = Input::parse(line.as_bytes());
        match (input.purchases.pop(), input.invalid_lines.pop()) {
            (Some(purchase), None) => Ok(purchase),
            (None, Some(line)) => Err(line.to_string()),
            both => panic!("expected one result: {both:?}"),
        }
    }

    #[test]
    fn sample_matches_its_readme() {
        let input = Input::parse(SAMPLE);
        assert_eq!((input.purchases.len(), input.customers()), (6_919, 2_357));
        assert_eq!(input.invalid_lines, []);
        assert_eq!(input.purchases.iter().map(|one| one.cds).sum::<u32>(), 16_479);
        let total: Cents = input.purchases.iter().map(|one| one.price).sum();
        assert_eq!(total, Cents(24_409_194));
        assert_eq!(input.purchases.iter().filter(|one| one.price == Cents(0)).count(), 8);
        let days: HashSet<_> = input.purchases.iter().map(|one| one.day).collect();
        assert_eq!(days.len(), 545);
        assert!(input.purchases.is_sorted_by_key(|one| one.day));
    }

    #[test]
    fn parses_both_formats() {
        let expected = Purchase {
            customer: 4,
            day: Day::parse("19970118").unwrap(),
            cds: 2,
            price: Cents(2_973),
        };
        assert_eq!(parse_one(" 00004 0001 19970118  2   29.73").unwrap(), expected);
        assert_eq!(parse_one(" 00004 19970118  2   29.73\r\n").unwrap(), expected);
    }

    #[test]
    fn reads_files_as_editors_and_spreadsheets_save_them() {
        let file = "1 19970101 1 11.77\n2 19970102 3 40.00\n";
        let marked = format!("\u{feff}{file}");
        for contents in [
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            marked.into_bytes(),
            format!("\u{feff}\ncustomer_id date cds dollars\n{file}").into_bytes(),
            file.replace('\n', "\r").into_bytes(),
            file.replace(' ', ",").into_bytes(),
            (file.replace(' ', ";") + ";;;\n").into_bytes(),
        ] {
            let input = Input::parse(&contents);
            assert_eq!(input.invalid_lines, []);
            assert_eq!(input.purchases, Input::parse(file.as_bytes()).purchases);
        }
        for line in ["1 19970101 1 11,77", "1;19970101;1;11,77", "1,19970101,1,11,77"] {
            parse_one(line).unwrap_err();
        }
    }

    #[test]
    fn skips_heading_and_empty_lines() {
        let file = " customer_id  date number_of_cds  dollar_value\n\n \n 1 19970101 1 11.77\n";
        let input = Input::parse(file.as_bytes());
        assert_eq!((input.purchases.len(), input.invalid_lines.len()), (1, 0));
        assert_eq!(Input::parse(b"").purchases, []);
        let heading_later = format!("1 19970101 1 11.77\n{file}");
        assert_eq!(Input::parse(heading_later.as_bytes()).invalid_lines.len(), 1);
    }

    #[test]
    fn reports_invalid_lines_with_number_and_reason() {
        let cases = [
            ("1 19970101 1", "expected 4 or 5 columns, found 3"),
            ("1 1 19970101 1 1.00 1", "expected 4 or 5 columns, found 6"),
            ("x 19970101 1 1.00", "invalid customer ID \"x\""),
            ("4294967296 19970101 1 1.00", "invalid customer ID \"4294967296\""),
            ("1 19970229 1 1.00", "invalid date \"19970229\""),
            ("1 19970101 0 1.00", "invalid number of CDs \"0\""),
            ("1 19970101 -3 1.00", "invalid number of CDs \"-3\""),
            ("1 19970101 1 -1.00", "invalid price \"-1.00\""),
            ("1 19970101 1 1.005", "invalid price \"1.005\""),
            ("1 19970101 1 \u{1b}[2J", "invalid price \"\\u{1b}[2J\""),
        ];
        for (line, problem) in cases {
            assert_eq!(parse_one(line).unwrap_err(), format!("1: {problem}"));
        }
        let input = Input::parse(b"1 19970101 1 1.00\n\xff\xfe\n1 19970101 1 1.00\n");
        assert_eq!(input.purchases.len(), 2);
        assert_eq!(input.invalid_lines[0].to_string(), "2: invalid UTF-8");
    }
}
