//! The URL of a server. Its parameters are those of libpq, and `schema`.

use std::{error::Error as _, time::Duration};

use percent_encoding::percent_decode_str;
use postrider_core::{Error, ErrorKind, Result};
use tokio_postgres::{Config, config::SslMode};

use crate::schema::Schema;

/// The parameters that tokio-postgres understands as libpq does.
const FORWARDED: &[&str] = &[
    "application_name",
    "channel_binding",
    "connect_timeout",
    "dbname",
    "host",
    "hostaddr",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_retries",
    "load_balance_hosts",
    "options",
    "password",
    "port",
    "sslnegotiation",
    "tcp_user_timeout",
    "user",
];

const TCP_TIMEOUT: Duration = Duration::from_secs(30);

/// How the certificate of the server is verified. The paths are those of authorities in PEM.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verification {
    /// Any certificate is accepted.
    None,
    /// One of these authorities must have issued it, for any name.
    Authority { authorities: String },
    /// It must be valid for the host name. The authorities are added to those of the platform.
    Full { authorities: Option<String> },
}

/// The paths of the certificate of the client and its key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) certificate: String,
    pub(crate) key: String,
}

/// The acceptable servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    Writable,
    ReadOnly,
    PreferWritable,
}

/// A parsed URL.
#[derive(Debug)]
pub struct Url {
    pub(crate) config: Config,
    /// The parameter `schema`. Default: `postrider`.
    pub schema: Schema,
    /// The URL without its password.
    pub redacted: String,
    pub(crate) target: Target,
    pub(crate) verification: Verification,
    pub(crate) identity: Option<Identity>,
}

impl Url {
    /// Parses a URL.
    ///
    /// # Errors
    ///
    /// `Invalid` for a wrong or unknown parameter.
    pub fn parse(url: &str) -> Result<Self> {
        let (base, query) = split_query(url);
        let mut forwarded = Vec::new();
        let [mut schema, mut target, mut mode, mut authorities, mut certificate, mut key] =
            [const { None }; 6];
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            let own = match &*percent_decode_str(name).decode_utf8_lossy() {
                "schema" => &mut schema,
                "target_session_attrs" => &mut target,
                "sslmode" => &mut mode,
                "sslrootcert" => &mut authorities,
                "sslcert" => &mut certificate,
                "sslkey" => &mut key,
                "keepalives_count" => {
                    forwarded.push(format!("keepalives_retries={value}"));
                    continue;
                }
                name if FORWARDED.contains(&name) => {
                    forwarded.push(format!("{name}={value}"));
                    continue;
                }
                name => return Err(unsupported(name, parameter.contains('='))),
            };
            *own = Some(percent_decode_str(value).decode_utf8_lossy().into_owned());
        }

        let mut config = configure(base, &forwarded)?;
        let (mode, verification) = encryption(mode.as_deref(), authorities)?;
        if let Some(mode) = mode {
            config.ssl_mode(mode);
        }
        let identity = match (certificate, key) {
            (None, Some(_)) => return Err(invalid("`sslkey` needs `sslcert`")),
            (certificate, key) => certificate.map(|certificate| {
                let key = key.unwrap_or_else(|| certificate.clone());
                Identity { certificate, key }
            }),
        };
        let hosts = config.get_hosts().len().max(config.get_hostaddrs().len());
        let target = match target.as_deref() {
            // While the primary is down, the other hosts could answer only with outdated data.
            None | Some("any") if hosts > 1 => Target::Writable,
            None | Some("any") => Target::PreferWritable,
            Some("primary" | "read-write") => Target::Writable,
            Some("read-only") => Target::ReadOnly,
            Some(_) => {
                let reason = "`target_session_attrs` must be any, primary, read-write or read-only";
                return Err(invalid(reason));
            }
        };
        let schema = schema.as_deref().map(Schema::new).transpose()?.unwrap_or_default();
        Ok(Self { config, schema, redacted: redact(base, query), target, verification, identity })
    }
}

/// As in libpq, a password may contain `?`, and a parameter may contain `@`.
fn split_query(url: &str) -> (&str, &str) {
    let host = url.find("://").map_or(0, |scheme| scheme + 3);
    let authority = url[host..].split('/').next().unwrap_or_default();
    let start = host + authority.find('@').unwrap_or(0);
    url[start..].find('?').map_or((url, ""), |at| (&url[..start + at], &url[start + at + 1..]))
}

fn redact(base: &str, query: &str) -> String {
    // The other form, `host=… password=…`, is not shown at all.
    let is_url = |(scheme, _): &(&str, &str)| matches!(*scheme, "postgres" | "postgresql");
    let (scheme, rest) = base.split_once("://").filter(is_url).unwrap_or(("postgres", ""));
    let mut url = match rest.rsplit_once('@') {
        Some((login, hosts)) => {
            format!("{scheme}://{}@{hosts}", login.split(':').next().unwrap_or_default())
        }
        None => format!("{scheme}://{rest}"),
    };
    let is_shown = |parameter: &&str| {
        let name = parameter.split('=').next().unwrap_or_default();
        !name.is_empty() && percent_decode_str(name).decode_utf8_lossy() != "password"
    };
    for (index, parameter) in query.split('&').filter(is_shown).enumerate() {
        url.extend([if index == 0 { "?" } else { "&" }, parameter]);
    }
    url
}

fn configure(base: &str, parameters: &[String]) -> Result<Config> {
    // tokio-postgres takes everything before the first `@` for the login.
    let query = parameters.join("&").replace('@', "%40");
    let url = if query.is_empty() { base.to_owned() } else { format!("{base}?{query}") };
    let mut config: Config = url.parse().map_err(|error: tokio_postgres::Error| {
        // Other causes quote a part of the URL.
        let cause = error.source().map(ToString::to_string);
        let cause = cause.filter(|cause| cause.starts_with("invalid value for option"));
        let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
        invalid(format!("the URL is invalid{cause}; use postgres://user:password@host/database"))
    })?;
    if config.get_application_name().is_none() {
        config.application_name("postrider");
    }
    if !parameters.iter().any(|parameter| parameter.starts_with("keepalives_idle=")) {
        config.keepalives_idle(TCP_TIMEOUT);
    }
    if config.get_tcp_user_timeout().is_none() {
        config.tcp_user_timeout(TCP_TIMEOUT);
    }
    Ok(config)
}

fn encryption(
    mode: Option<&str>,
    authorities: Option<String>,
) -> Result<(Option<SslMode>, Verification)> {
    let is_system = authorities.as_deref() == Some("system");
    let verification = match (mode, authorities) {
        (Some("disable" | "verify-ca"), _) if is_system => {
            return Err(invalid("`sslrootcert=system` needs `sslmode=verify-full`"));
        }
        (Some("disable"), _) => return Ok((Some(SslMode::Disable), Verification::None)),
        (None | Some("allow" | "prefer"), None) => return Ok((None, Verification::None)),
        (Some("require"), None) => Verification::None,
        (Some("verify-ca"), Some(authorities)) => Verification::Authority { authorities },
        // Any server can get a certificate for its own name from an authority of the platform.
        (Some("verify-ca"), None) => {
            return Err(invalid("`sslmode=verify-ca` needs `sslrootcert`"));
        }
        (None | Some("allow" | "prefer" | "require" | "verify-full"), authorities) => {
            Verification::Full { authorities: authorities.filter(|_| !is_system) }
        }
        (Some(_), _) => {
            let reason =
                "`sslmode` must be disable, allow, prefer, require, verify-ca or verify-full";
            return Err(invalid(reason));
        }
    };
    Ok((Some(SslMode::Require), verification))
}

fn unsupported(name: &str, has_value: bool) -> Error {
    // Other text may be a part of a password that is not percent-encoded.
    if has_value && name.bytes().all(|byte| byte.is_ascii_alphabetic() || b"_-".contains(&byte)) {
        return invalid(format!("the parameter `{name}` of the URL is not supported; remove it"));
    }
    invalid("the URL has a malformed parameter; write name=value, and percent-encode passwords")
}

fn invalid(reason: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, "connect", reason.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(query: &str) -> Result<Url> {
        Url::parse(&format!("postgres://u:s3cret@h/d?{query}"))
    }

    #[test]
    fn requires_encryption_whenever_it_verifies_certificates() {
        let full = |path: Option<&str>| Verification::Full { authorities: path.map(Into::into) };
        let authority = Verification::Authority { authorities: "a".to_owned() };
        for (query, mode, verification) in [
            ("", SslMode::Prefer, Verification::None),
            ("sslmode=disable&sslrootcert=a", SslMode::Disable, Verification::None),
            ("sslmode=require", SslMode::Require, Verification::None),
            ("sslmode=verify%2Dfull", SslMode::Require, full(None)),
            ("sslrootcert=system", SslMode::Require, full(None)),
            ("sslrootcert=a%20b", SslMode::Require, full(Some("a b"))),
            ("sslrootcert=a@b&sslmode=prefer", SslMode::Require, full(Some("a@b"))),
            ("sslmode=verify-ca&sslrootcert=a", SslMode::Require, authority),
        ] {
            let url = parse(query).unwrap();
            assert_eq!(
                (url.config.get_ssl_mode(), url.verification),
                (mode, verification),
                "{query}"
            );
        }
    }

    #[test]
    fn names_the_parameter_that_it_refuses() {
        for (query, name) in [
            ("sslcrl=s3cret", "`sslcrl`"),
            ("sslpassword=s3cret", "`sslpassword`"),
            ("sslmode=verify", "`sslmode`"),
            ("sslmode=verify-ca", "`sslrootcert`"),
            ("sslmode=verify-ca&sslrootcert=system", "`sslrootcert=system`"),
            ("sslkey=k", "`sslcert`"),
            ("target_session_attrs=standby", "`target_session_attrs`"),
            ("connect_timeout=soon", "`connect_timeout`"),
            ("schema=", "`schema`"),
            ("password=a&s3cret", "malformed"),
        ] {
            let error = parse(query).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid, "{query}");
            assert!(error.to_string().contains(name), "{error}");
            assert!(!format!("{error:?}").contains("s3cret"), "{error:?}");
        }
    }

    #[test]
    fn reads_logins_and_timeouts_as_libpq_does() {
        let config = Url::parse("postgres://u:a?b@h/d?tcp_user_timeout=1500").unwrap().config;
        assert_eq!(config.get_password(), Some(&b"a?b"[..]));
        assert_eq!(config.get_tcp_user_timeout(), Some(&Duration::from_millis(1_500)));
        let config = Url::parse("postgres://h/d?user=a@b&keepalives_count=2").unwrap().config;
        assert_eq!((config.get_user(), config.get_keepalives_retries()), (Some("a@b"), Some(2)));
    }
}
