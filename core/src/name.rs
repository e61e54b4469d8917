use crate::{Error, ErrorKind, Result};

/// The maximum length of names and routing keys in bytes: a short string of AMQP 0.9.1.
pub const MAX_NAME_BYTES: usize = 255;

/// Checks a name or routing key, which may be empty.
///
/// # Errors
///
/// [`ErrorKind::Invalid`] if it exceeds [`MAX_NAME_BYTES`] or contains a line break or NUL.
pub fn check_name(operation: &'static str, name: &str) -> Result<()> {
    let why = if name.len() > MAX_NAME_BYTES {
        format!("the name has {} bytes; the maximum is {MAX_NAME_BYTES}", name.len())
    } else if name.contains(['\r', '\n', '\0']) {
        "the name contains a line break or NUL".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::Invalid, operation, why).with_context("name", name))
}

/// Whether a name is reserved for the broker.
#[must_use]
pub fn is_reserved_name(name: &str) -> bool {
    name.starts_with("amq.")
}

/// Checks the name of a queue or exchange to declare.
///
/// # Errors
///
/// [`ErrorKind::Invalid`] if it is empty, [`ErrorKind::Unauthorized`] if it [is
/// reserved](is_reserved_name), and the errors of [`check_name`].
pub fn check_declared_name(operation: &'static str, name: &str) -> Result<()> {
    if name.is_empty() {
        let why = "a queue or exchange needs a name to be declared";
        return Err(Error::new(ErrorKind::Invalid, operation, why));
    }
    if is_reserved_name(name) {
        let why = "names that begin with 'amq.' are reserved for the broker; choose another";
        let error = Error::new(ErrorKind::Unauthorized, operation, why).with_outage_mark(false);
        return Err(error.with_context("name", name));
    }
    check_name(operation, name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_names_against_protocol_limits() {
        assert!(check_name("send", &"x".repeat(255)).is_ok());
        let kind = |name: &str| check_declared_name("declare", name).unwrap_err().kind();
        assert_eq!(check_name("send", &"x".repeat(256)).unwrap_err().kind(), ErrorKind::Invalid);
        assert_eq!(kind(""), ErrorKind::Invalid);
        assert_eq!(kind("two\nlines"), ErrorKind::Invalid);
        assert_eq!(kind("amq.mine"), ErrorKind::Unauthorized);
    }
}
