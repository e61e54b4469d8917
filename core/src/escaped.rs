use std::fmt::{self, Display, Write};

const MAX_CHARS: usize = 4_000;

/// Displays a value on one line, with control characters as escape sequences.
///
/// Use it to log text that can come from a message, such as an error. Otherwise a publisher could forge
/// lines of the log, or send commands to the terminal that shows it. It ends with `…` after 4,000 characters, so that one
/// error cannot fill the log.
///
/// # Example
///
/// ```
/// use postrider_core::Escaped;
///
/// assert_eq!(Escaped("Zoë's\n\x1b[2J\u{202e}").to_string(), r"Zoë's\n\u{1b}[2J\u{202e}");
/// assert_eq!(Escaped("x".repeat(9_000)).to_string(), "x".repeat(4_000) + "…");
/// ```
#[derive(Debug, Clone, Copy)]
pub struct Escaped<T>(pub T);

impl<T: Display> Display for Escaped<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(Escaping { to: f, written: 0 }, "{}", self.0)
    }
}

struct Escaping<'a> {
    to: &'a mut dyn Write,
    written: usize,
}

impl Write for Escaping<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        text.chars().take((MAX_CHARS + 1).saturating_sub(self.written)).try_for_each(|c| {
            self.written += 1;
            if self.written > MAX_CHARS {
                return self.to.write_char('…');
            }
            // Unicode's own line breaks, and the marks that reorder text.
            if c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
                write!(self.to, "{}", c.escape_default())
            } else {
                self.to.write_char(c)
            }
        })
    }
}
