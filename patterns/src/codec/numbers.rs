//! Refuses the numbers of an operator's JSON that 64 bits would round.

use postrider_core::{Error, ErrorKind, Result};
use serde_json::{Number, Value};

use super::{Limits, json_tree::JsonTree};

/// Parses the JSON of a signal or an answer. A saga stores its numbers in 64 bits.
///
/// # Errors
///
/// [`ErrorKind::Invalid`] as for [`Limits::check_json`], and for a number that would be rounded.
pub fn exact_json(json: &str) -> Result<Value> {
    let invalid = |why: String| Error::new(ErrorKind::Invalid, "read", why);
    let raw = Limits::default().check_json(json, 0)?;
    check_all(&JsonTree::new(raw).map_err(|error| invalid(error.to_string()))?).map_err(invalid)?;
    serde_json::from_str(raw.get()).map_err(|error| invalid(error.to_string()))
}

fn check_all(json: &JsonTree<'_>) -> Result<(), String> {
    match json {
        JsonTree::Scalar(raw) => check(raw.get()),
        JsonTree::List(items) => items.iter().try_for_each(check_all),
        JsonTree::Object(fields) => fields.iter().try_for_each(|(_, value)| check_all(value)),
    }
}

/// Fails for a number that has another value after it was read and printed.
pub(super) fn check(scalar: &str) -> Result<(), String> {
    let Some(read) = scalar.parse::<Number>().ok().filter(Number::is_f64) else { return Ok(()) };
    if scalar != "-0" && !scalar.contains(['.', 'e', 'E']) {
        return Err(format!("the integer {scalar} has more than 64 bits"));
    }
    if significant(scalar) == significant(&read.to_string()) {
        return Ok(());
    }
    Err(format!(
        "the number {scalar} would be rounded to {read}; write that, or a text in quotes if the type reads one"
    ))
}

/// Returns the digits without outer zeros, and the power of ten of the first one.
fn significant(number: &str) -> Option<(String, i64)> {
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = format!("{}{fraction}", whole.trim_start_matches('-'));
    let digits = digits.trim_start_matches('0');
    if digits.is_empty() {
        return Some((String::new(), 0));
    }
    let shift = i64::try_from(digits.len()).ok()? - i64::try_from(fraction.len()).ok()?;
    let power = exponent.parse::<i64>().ok()?.checked_add(shift)?;
    Some((digits.trim_end_matches('0').to_owned(), power))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Codec;

    #[test]
    fn refuses_only_numbers_that_would_change() {
        let exact = ["0.1", "-1.10", "100.0", "0.00", "-0", "1E3", "0.0000001", "2.5e+300"];
        let others = ["18446744073709551615", "0.30000000000000004", r#""12345678901234567.89""#];
        let rounded = ["12345678901234567.89", "18446744073709551616", "1e-400", "1e400"];
        for scalar in exact.into_iter().chain(others).chain(rounded) {
            let (json, is_exact) = (format!(r#"{{"a":[{scalar}]}}"#), !rounded.contains(&scalar));
            assert_eq!(exact_json(&json).is_ok(), is_exact, "{scalar}");
            assert_eq!(Codec::MessagePack.encode_json(&json).is_ok(), is_exact, "{scalar}");
        }
    }
}
