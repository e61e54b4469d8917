use super::DeadMessage;

const MAX_CHARS: usize = 160;

/// What the dead letters of one group have in common.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct Cause {
    /// The error code, or else the [reason](DeadMessage::reason).
    pub reason: String,
    /// The message type; empty if there is none.
    pub message_type: String,
    /// The first 160 characters of the error, with `#` for each word that contains a digit or an `@`. Such words are
    /// mostly IDs, amounts and addresses.
    pub error: String,
}

impl Cause {
    /// Returns 12 hexadecimal digits that identify the group.
    #[must_use]
    pub fn id(&self) -> String {
        let Self { reason, message_type, error } = self;
        let hash = blake3::hash(format!("{reason}\0{message_type}\0{error}").as_bytes());
        hash.to_hex()[..12].to_owned()
    }
}

impl DeadMessage {
    /// Returns the key by which dead letters are grouped.
    #[must_use]
    pub fn cause(&self) -> Cause {
        let short = |text: &str| text.chars().take(MAX_CHARS).collect();
        Cause {
            reason: short(self.code().unwrap_or_else(|| self.reason().as_str())),
            message_type: short(self.message().message_type.as_deref().unwrap_or_default()),
            error: without_values(self.error().unwrap_or_default()),
        }
    }
}

fn without_values(error: &str) -> String {
    let is_in_word = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.' | '@' | '+');
    let pieces = error.split_inclusive(|c| !is_in_word(c)).flat_map(|piece| {
        let word = piece.trim_end_matches(|c: char| !c.is_alphanumeric());
        let is_value = word.contains(|c: char| c.is_ascii_digit() || c == '@');
        [if is_value { "#" } else { word }, &piece[word.len()..]]
    });
    pieces.flat_map(str::chars).take(MAX_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_values_in_errors() {
        let error = "order-17 of 'ann@example.org' lacks 3.50 € (0198c5a2-7f00-abcd), line 1.";
        assert_eq!(without_values(error), "# of '#' lacks # € (#), line #.");
        assert_eq!(without_values(&"ä".repeat(999)).chars().count(), MAX_CHARS);
    }
}
