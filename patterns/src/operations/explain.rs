use postrider_core::Error;

/// Returns the text of an error for an operator: without the name of the internal operation that has failed.
#[must_use]
pub fn explain(error: &Error) -> String {
    let text = error.to_string();
    text.strip_prefix(&format!("{}: ", error.operation())).unwrap_or(&text).to_owned()
}
