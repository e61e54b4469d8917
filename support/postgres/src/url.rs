//! The URL of a server. Its parameters are those of libpq, `schema`, `user_file`, `password_file`, `wait_for_broker` and
//! `refusal_timeout`.

use std::{
    error::Error as _,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    time::Duration,
};

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use postrider_core::{
    Env, Result,
    connection::{SecretSources, parse_seconds, wait_for_broker},
    recording::DatabaseId,
};
use tokio_postgres::{Config, config::SslMode};

use crate::{
    parameters::{Parameters, invalid},
    schema::Schema,
};

/// The parameters that tokio-postgres understands as libpq does.
const FORWARDED: &[&str] = &[
    "application_name",
    "channel_binding",
    "connect_timeout",
    "dbname",
    "hostaddr",
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "load_balance_hosts",
    "options",
    "port",
    "sslnegotiation",
    "tcp_user_timeout",
    "user",
];

/// Parameters with the values that ask for what happens anyway. Letter case, `-` and `_` do not count.
const FIXED: &[(&str, &[&str])] = &[
    ("client_encoding", &["utf8", "unicode", "auto"]),
    ("gssdelegation", &["0"]),
    ("gssencmode", &["disable", "prefer"]),
    ("replication", &["false", "off", "no", "0"]),
    ("ssl_max_protocol_version", &["TLSv1.3"]),
    ("ssl_min_protocol_version", &["TLSv1.2", "TLSv1.1", "TLSv1"]),
    ("sslcertmode", &["allow"]),
    ("sslcompression", &["0"]),
    ("sslsni", &["1"]),
];

const TCP_TIMEOUT: Duration = Duration::from_secs(30);

/// Between attempts to open the first connection.
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// How the certificate of the server is verified. The paths are those of authorities in PEM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verification {
    /// Any certificate is accepted.
    None,
    /// One of these authorities must have issued it, for any name.
    Authority { authorities: String },
    /// It must be valid for the host name. The authorities are added to those of the platform.
    Full { authorities: Option<String> },
}

/// The paths of the certificate of the client and its key.
#[derive(Debug, Clone, PartialEq, Eq)]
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
    /// Equal for equal URLs.
    #[doc(hidden)]
    pub database: DatabaseId,
    /// The parameter `wait_for_broker`.
    pub wait_for_broker: Option<Duration>,
    /// The parameter `refusal_timeout`.
    pub refusal_timeout: Option<Duration>,
    pub(crate) target: Target,
    pub(crate) verification: Verification,
    pub(crate) identity: Option<Identity>,
    pub(crate) secrets: SecretSources,
}

impl Url {
    /// Parses a URL.
    ///
    /// # Errors
    ///
    /// `Invalid` for a wrong or unknown parameter.
    pub fn parse(url: &str) -> Result<Self> {
        let (base, query) = split_query(url);
        let address = ["postgres://", "postgresql://"].iter().find_map(|it| base.strip_prefix(it));
        let mut parameters = Parameters::parse(address.unwrap_or_default(), query)?;
        let [schema, target, mode] =
            ["schema", "target_session_attrs", "sslmode"].map(|name| parameters.take(name));
        let [authorities, certificate, key] = ["sslrootcert", "sslcert", "sslkey"]
            .map(|name| parameters.take(name).filter(|path| !path.is_empty()));
        let [wait_for_broker, refusal_timeout] = ["wait_for_broker", "refusal_timeout"]
            .map(|name| parameters.take(name).map(|value| parse_seconds(name, &value)).transpose());
        let [user_file, password_file] =
            ["user_file", "password_file"].map(|name| parameters.take(name).map(Into::into));
        check_fixed(&mut parameters)?;
        // The other form, `host=… password=…`, is left to the driver.
        let mut config =
            configure(if address.is_some() { "postgres://" } else { base }, parameters)?;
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
        Ok(Self {
            config,
            schema,
            redacted: redact(base, query),
            database: DatabaseId(BuildHasherDefault::<DefaultHasher>::new().hash_one(url)),
            wait_for_broker: wait_for_broker?,
            refusal_timeout: refusal_timeout?,
            target,
            verification,
            identity,
            secrets: SecretSources { user_file, password_file, ..SecretSources::default() },
        })
    }

    /// Adds credentials from the program. The files of the URL take precedence.
    #[must_use]
    pub fn with_secrets(mut self, secrets: SecretSources) -> Self {
        self.secrets = self.secrets.or(secrets);
        if self.identity.is_some() {
            self.secrets.identity = None;
        }
        self
    }

    /// Repeats `connect` as long as `wait_for_broker` allows. For callers without options of their own.
    ///
    /// # Errors
    ///
    /// The last error of `connect`.
    pub async fn wait_for_server<T, F: Future<Output = Result<T>>>(
        &self,
        connect: impl FnMut() -> F,
    ) -> Result<T> {
        let patience = self.wait_for_broker.unwrap_or_default();
        wait_for_broker(&Env::system(), &self.redacted, patience, MAX_PAUSE, connect).await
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

fn check_fixed(parameters: &mut Parameters) -> Result<()> {
    for (name, accepted) in FIXED {
        let value = parameters.take(name).unwrap_or_default().replace(['-', '_'], "");
        if !value.is_empty() && !accepted.iter().any(|it| it.eq_ignore_ascii_case(&value)) {
            let reason = format!(
                "this value of `{name}` is not supported; remove it, or set it to {}",
                accepted[0]
            );
            return Err(invalid(reason));
        }
    }
    Ok(())
}

/// Returns the pairs of a query for tokio-postgres, which adds up repeated hosts and takes an empty value literally.
fn forward(parameters: &mut Parameters) -> Vec<String> {
    let pair =
        |name: &str, value: &[u8]| format!("{name}={}", percent_encode(value, NON_ALPHANUMERIC));
    let mut take = |name: &str| parameters.take_bytes(name).filter(|value| !value.is_empty());
    let mut pairs: Vec<_> =
        FORWARDED.iter().filter_map(|name| Some(pair(name, &take(name)?))).collect();
    if let Some(hosts) = take("host") {
        pairs.extend(hosts.split(|byte| *byte == b',').map(|host| pair("host", host)));
    }
    let count = take("keepalives_count").filter(|count| count != b"0");
    pairs.extend(count.map(|count| pair("keepalives_retries", &count)));
    pairs
}

fn configure(base: &str, mut parameters: Parameters) -> Result<Config> {
    let password = parameters.take_bytes("password");
    let application = parameters.take("fallback_application_name");
    let pairs = forward(&mut parameters);
    parameters.finish()?;
    let url =
        if pairs.is_empty() { base.to_owned() } else { format!("{base}?{}", pairs.join("&")) };
    let mut config: Config = url.parse().map_err(|error: tokio_postgres::Error| {
        // Other causes quote a part of the URL.
        let cause = error.source().map(ToString::to_string);
        let cause = cause.filter(|cause| cause.starts_with("invalid value for option"));
        let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
        invalid(format!("the URL is invalid{cause}; use postgres://user:password@host/database"))
    })?;
    if let Some(password) = password {
        config.password(password);
    }
    if config.get_application_name().is_none() {
        config.application_name(application.as_deref().unwrap_or("postrider"));
    }
    let has = |start: &str| pairs.iter().any(|pair| pair.starts_with(start));
    if !has("keepalives_idle=") {
        config.keepalives_idle(TCP_TIMEOUT);
    }
    if config.get_tcp_user_timeout().is_none() && !has("tcp_user_timeout=") {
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

#[cfg(test)]
mod tests {
    use postrider_core::ErrorKind;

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
            ("gssencmode=require", "`gssencmode`"),
            ("client_encoding=latin1", "`client_encoding`"),
            ("ssl_min_protocol_version=TLSv1.3", "`ssl_min_protocol_version`"),
            ("dbname=a%00b", "`dbname`"),
            ("schema=", "`schema`"),
            ("wait_for_broker=s3cret", "wait_for_broker"),
            ("password=a&s3cret", "malformed"),
        ] {
            let error = parse(query).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid, "{query}");
            assert!(error.to_string().contains(name), "{error}");
            assert!(!format!("{error:?}").contains("s3cret"), "{error:?}");
        }
    }

    #[test]
    fn a_slash_before_the_at_sign_is_in_the_password_unless_a_database_can_follow() {
        for (url, password, database) in [
            ("postgres://u:a/b@h", Some("a/b"), None),
            ("postgres://u:1/b@h/d", Some("1/b"), Some("d")),
            ("postgres://h:1/b@c", None, Some("b@c")),
            ("host=h password=a/b@c", Some("a/b@c"), None),
        ] {
            let config = Url::parse(url).unwrap().config;
            assert_eq!(config.get_password(), password.map(str::as_bytes), "{url}");
            assert_eq!(config.get_dbname(), database, "{url}");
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
