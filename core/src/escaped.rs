use std::fmt::{self, Display, Write};

/// Displays a value on one line, with control characters as escape sequences.
///
/// Use it to log text that can come from a message, such as an error. Otherwise a publisher could forge
/// lines of the log, or send commands to the terminal that shows it.
///
/// # Example
///
/// ```
/// use postrider_core::Escaped;
///
/// assert_eq!(Escaped("Zoë's\n\x1b[2J\u{202e}").to_string(), r"Zoë's\n\u{1b}[2J\u{202e}");
/// ```
#[derive(Debug, Clone, Copy)]
pub struct Escaped<T>(pub T);

impl<T: Display> Display for Escaped<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(Escaping(f), "{}", self.0)
    }
}

struct Escaping<'a>(&'a mut dyn Write);

impl Write for Escaping<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        text.chars().try_for_each(|c| {
            // Unicode's own line breaks, and the marks that reorder text.
            if c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
                write!(self.0, "{}", c.escape_default())
            } else {
                self.0.write_char(c)
            }
        })
    }
}
