//! Writes commands of the tool `postrider` that a shell runs as they are.

use std::borrow::Cow;

/// Returns `None` if a name is missing, or has a control character.
pub(crate) fn command_line(command: &str, names: &[Option<&str>]) -> Option<String> {
    let names: Vec<_> = names.iter().copied().collect::<Option<_>>()?;
    let mut line = format!("postrider {command}");
    if names.iter().any(|name| name.starts_with('-')) {
        line.push_str(" --");
    }
    for name in names {
        if name.contains(char::is_control) {
            return None;
        }
        line = format!("{line} {}", shell_word(name));
    }
    Some(line)
}

/// Returns a text as one word of a POSIX shell, in quotes if it needs them.
#[must_use]
pub fn shell_word(text: &str) -> Cow<'_, str> {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "_-.:/@".contains(it);
    if !text.is_empty() && text.chars().all(is_plain) {
        return Cow::Borrowed(text);
    }
    Cow::Owned(format!("'{}'", text.replace('\'', r"'\''")))
}
