//! When the beginning of an ID may stand for it.

/// Shorter beginnings of a random ID would select another one too easily, after the intended one is gone.
const MIN_RANDOM_DIGITS: usize = 4;

/// The number of hexadecimal digits of a UUID.
const RANDOM_DIGITS: usize = 32;

/// Returns whether `prefix` begins `id`, and does not end within a counter. Repeating a command for `order-1`, which is gone,
/// must not affect `order-17`.
pub(crate) fn abbreviates(prefix: &str, id: &str) -> bool {
    let Some(rest) = id.strip_prefix(prefix).filter(|_| !prefix.is_empty()) else { return false };
    let (before, after) = (hex_digits(prefix.bytes().rev()), hex_digits(rest.bytes()));
    if before > 0 && before < RANDOM_DIGITS && before + after >= RANDOM_DIGITS {
        return before >= MIN_RANDOM_DIGITS || !rest.starts_with(|it: char| it.is_ascii_hexdigit());
    }
    let is_digit = |it: char| it.is_ascii_digit();
    !(prefix.ends_with(is_digit) && rest.starts_with(is_digit))
}

/// Counts up to the first byte that cannot be part of a UUID.
fn hex_digits(bytes: impl Iterator<Item = u8>) -> usize {
    bytes.filter(|byte| *byte != b'-').take_while(u8::is_ascii_hexdigit).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_outside_counters() {
        let uuid = "01985512-7723-7123-9260-9c09f5fb4880";
        for (prefix, id, expected) in [
            ("order-1", "order-17", false),
            ("invoice-1", "invoice-17-send", false),
            ("invoice-17", "invoice-17-send", true),
            ("ord", "order-17", true),
            ("", "order-17", false),
            ("other", "order-17", false),
            ("0", uuid, false),
            ("0198", uuid, true),
            ("01985512-77", uuid, true),
            ("mail-019855", &format!("mail-{uuid}"), true),
            (&format!("{uuid}-1"), &format!("{uuid}-17"), false),
        ] {
            assert_eq!(abbreviates(prefix, id), expected, "{prefix} for {id}");
        }
    }
}
