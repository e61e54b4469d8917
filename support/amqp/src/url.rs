//! Checks of broker URLs. Errors do not repeat the URL, because it may contain a password.

use std::{path::Path, time::Duration};

use postrider_core::{
    Error, ErrorKind, MAX_NAME_BYTES, Result,
    connection::{parse_seconds, read_text, unreadable},
};

use crate::Options;

/// The parts of a broker URL that both protocols use.
#[derive(Debug, Clone)]
pub struct BrokerUrl {
    /// Host name or IP address.
    pub host: String,
    /// TCP port.
    pub port: u16,
    /// Whether the scheme selects TLS.
    pub is_encrypted: bool,
    /// The URL without the password, for errors and logs.
    pub redacted: String,
}

impl BrokerUrl {
    /// The error message for a URL that cannot be parsed.
    pub const INVALID: &str = "the URL is invalid; percent-encode @ : / ? # [ ] % in the user, password and \
                               virtual host, for example / as %2F";

    /// Formats a URL without password and options. `path` begins with a slash or is empty.
    #[must_use]
    pub fn redact(scheme: &str, user: &str, host: &str, port: Option<u16>, path: &str) -> String {
        let user = if user.is_empty() { String::new() } else { format!("{user}@") };
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        let port = port.map_or_else(String::new, |port| format!(":{port}"));
        format!("{scheme}://{user}{host}{port}{path}")
    }
}

/// Converts the scheme of a URL to lowercase (RFC 3986, section 3.1).
#[must_use]
pub fn lowercase_scheme(url: &str) -> String {
    match url.split_once("://") {
        Some((scheme, rest)) => format!("{}://{rest}", scheme.to_ascii_lowercase()),
        None => url.to_owned(),
    }
}

/// Returns an error message for a password without a user, or an unescaped character in the user or password: an `@`
/// after the host, or a fragment.
#[must_use]
pub fn escaping_error(url: &str) -> Option<&'static str> {
    let (_, rest) = url.split_once("://")?;
    let (before, fragment) = match rest.split_once('#') {
        Some((before, fragment)) => (before, Some(fragment)),
        None => (rest, None),
    };
    let (location, options) = before.split_once('?').unwrap_or((before, ""));
    let (authority, path) = location.split_once('/').unwrap_or((location, ""));
    let first_option = options.split_once('=').map_or(options, |(name, _)| name);
    if fragment.is_some()
        || path.contains('@')
        || first_option.contains('@')
        || (options.contains('@') && !authority.contains('@'))
    {
        return Some(
            "the URL contains an unescaped character; percent-encode @ : / ? # [ ] % in the user, \
             password and virtual host, for example # as %23, / as %2F and @ as %40",
        );
    }
    let lacks_user = |(user, password): (&str, &str)| user.is_empty() && !password.is_empty();
    let login = authority.rsplit_once('@').map(|(login, _)| login);
    login
        .and_then(|login| login.split_once(':'))
        .is_some_and(lacks_user)
        .then_some("the URL has a password but no user; write user:password@")
}

/// Sets an option of the URL that both protocols support. `others` lists the names of the other ones.
///
/// # Errors
///
/// [`ErrorKind::Invalid`] for an unknown option, an invalid value and an unreadable file.
pub fn set_option(
    options: &mut Options,
    url: &BrokerUrl,
    (name, value): (&str, &str),
    others: &str,
) -> Result<()> {
    let invalid = |why: String| Error::new(ErrorKind::Invalid, "connect", why);
    let number = |unit: &str| match value.parse::<u32>() {
        Ok(number) => Ok(u64::from(number)),
        Err(_) => Err(invalid(format!("{name} in the URL must be a number of {unit}"))),
    };
    match name {
        "connection_name" => options.name = Some(value.to_owned()),
        "connection_timeout" => match number("milliseconds")? {
            0 => return Err(invalid(format!("{name} in the URL must be a number above zero"))),
            millis => options.connect_timeout = Duration::from_millis(millis),
        },
        "wait_for_broker" => options.wait_for_broker = parse_seconds(name, value)?,
        "topology" if value == "provisioned" => options.provisioned = true,
        "topology" => return Err(invalid("topology must be provisioned or omitted".to_owned())),
        "refusal_timeout" => options.refusal_timeout = parse_seconds(name, value)?,
        "max_message_size" => match number("bytes")? {
            0 => return Err(invalid(format!("{name} in the URL must be a number above zero"))),
            bytes => options.max_message_size = Some(bytes),
        },
        "user_file" => options.user_file = Some(value.into()),
        "password_file" => options.password_file = Some(value.into()),
        "ca_certificate" | "client_certificate" | "client_key" if !url.is_encrypted => {
            let why = format!("{name} needs an encrypted connection; use amqps:// or amqp10s://");
            return Err(invalid(why));
        }
        "ca_certificate" => {
            let path = Path::new(value);
            let pem = read_text(path).map_err(|error| unreadable(name, path, error))?;
            options.tls = options.tls.clone().with_authorities(pem);
            options.tls.authorities_file = Some(path.to_owned());
        }
        "client_certificate" => options.tls.certificate_file = Some(value.into()),
        "client_key" => options.tls.key_file = Some(value.into()),
        _ => {
            return Err(invalid(format!(
                "the URL has the unknown option '{name}'; valid are connection_name, connection_timeout, wait_for_broker, \
                 refusal_timeout, user_file, password_file, ca_certificate, client_certificate, client_key, \
                 max_message_size, topology, {others}"
            )));
        }
    }
    Ok(())
}

/// Checks the name of a connection.
///
/// # Errors
///
/// [`ErrorKind::Invalid`] if it exceeds [`MAX_NAME_BYTES`], because it must fit into the first
/// frame.
pub(crate) fn check_connection_name(name: &str) -> Result<()> {
    if name.len() <= MAX_NAME_BYTES {
        return Ok(());
    }
    let why = format!(
        "the name of the connection has {} bytes; the maximum is {MAX_NAME_BYTES}; shorten \
         `connection_name` in the URL or `Options::name`",
        name.len()
    );
    Err(Error::new(ErrorKind::Invalid, "connect", why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_unescaped_characters() {
        for invalid in [
            "amqp://anna:12/34@host",
            "amqp://anna:12#34@host",
            "amqp://anna:12?34@host",
            "amqp://anna:12?34@host?heartbeat=5",
            "amqp://anna:12?a=b@host",
            "amqp://anna:x@host/v#h",
        ] {
            assert!(escaping_error(invalid).is_some_and(|why| why.contains("%23")), "{invalid}");
        }
        for valid in [
            "amqp://anna:p@ss@host",
            "amqp://anna:12%2F34%23%40@host:5672/a%2Fb?heartbeat=5&queue_address=a@b",
            "amqp://host/vhost",
            "amqp://anna@host",
            "amqp://:@host",
            "no URL",
        ] {
            assert_eq!(escaping_error(valid), None, "{valid}");
        }
    }

    #[test]
    fn rejects_a_password_without_a_user() {
        let why = escaping_error("amqp://:s3cret@host").unwrap();
        assert!(why.contains("no user") && !why.contains("s3cret"), "{why}");
    }

    #[test]
    fn converts_the_scheme_to_lowercase() {
        assert_eq!(lowercase_scheme("AmQp10://Anna@Host/V"), "amqp10://Anna@Host/V");
        assert_eq!(lowercase_scheme("nothing"), "nothing");
    }

    #[test]
    fn limits_the_length_of_connection_names() {
        check_connection_name(&"x".repeat(255)).unwrap();
        let error = check_connection_name(&"x".repeat(256)).unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.message().contains("256"), "{error}");
    }
}
