//! Reads `nats://user:password@a:4222,b:4222/namespace?option=value`.

use std::{ops::RangeInclusive, path::PathBuf, time::Duration};

use async_nats::{ConnectOptions, ServerAddr};
use percent_encoding::percent_decode_str;
use postrider_core::{Error, ErrorKind, Result, connection::parse_seconds};

const PARAMETERS: &str = "ca_certificate, client_certificate, client_key, connection_name, creds, heartbeat, \
                          refusal_timeout, replicas, tls and wait_for_broker";

/// It has no `Debug`, which would show the password.
#[derive(Clone, Default)]
pub(crate) struct Url {
    pub(crate) redacted: String,
    pub(crate) servers: Vec<ServerAddr>,
    pub(crate) namespace: String,
    pub(crate) heartbeat: Duration,
    pub(crate) replicas: Option<u64>,
    pub(crate) wait_for_broker: Option<Duration>,
    pub(crate) refusal_timeout: Option<Duration>,
    /// Without a user, the secret is a token.
    login: Option<(Option<String>, String)>,
    name: Option<String>,
    creds: Option<PathBuf>,
    authorities: Option<PathBuf>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    requires_tls: bool,
    starts_with_tls: bool,
}

/// Errors quote no part of the URL, because an unencoded password can be taken for any of them.
fn invalid(why: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, "connect", why.into())
}

fn decode(text: &str) -> Result<String> {
    let decoded = percent_decode_str(text).decode_utf8();
    decoded
        .map(Into::into)
        .map_err(|_| invalid("the URL has percent-encoded bytes that are not UTF-8"))
}

fn number(name: &str, value: &str, range: RangeInclusive<u64>) -> Result<u64> {
    let number = value.parse().ok().filter(|it| range.contains(it));
    number.ok_or_else(|| {
        invalid(format!("`{name}` must be from {} to {}", range.start(), range.end()))
    })
}

impl Url {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let rest = text.split_once("://").filter(|(scheme, _)| scheme.eq_ignore_ascii_case("nats"));
        // The tools of NATS repeat the scheme in a list.
        let rest = rest
            .ok_or_else(|| invalid("the URL must begin with nats://"))?
            .1
            .replace(",nats://", ",");
        let (rest, query) = rest.split_once('?').unwrap_or((&rest, ""));
        let (authority, namespace) = rest.split_once('/').unwrap_or((rest, ""));
        let (login, hosts) = authority.split_once('@').unwrap_or(("", authority));
        if [hosts, namespace, query].iter().any(|it| it.contains('@')) {
            return Err(invalid(
                "write the credentials once, before the first server, and percent-encode @, / and ? in them",
            ));
        }
        if namespace.len() > 40
            || !namespace.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-')
        {
            return Err(invalid(
                "the path of the URL is a namespace; use up to 40 letters, digits and hyphens",
            ));
        }
        let server =
            |host: &str| format!("nats://{host}").parse().ok().filter(|_| !host.is_empty());
        let servers = hosts.split(',').map(server).collect::<Option<_>>();
        let user = login.split_once(':').map(|(user, _)| format!("{user}@")).unwrap_or_default();
        let mut url = Self {
            redacted: format!("nats://{user}{hosts}/{namespace}").trim_end_matches('/').to_owned(),
            servers: servers
                .ok_or_else(|| invalid("a server in the URL is not `host` or `host:port`"))?,
            namespace: namespace.to_owned(),
            heartbeat: Duration::from_secs(3),
            login: match login.split_once(':') {
                Some((user, password)) => Some((Some(decode(user)?), decode(password)?)),
                None if login.is_empty() => None,
                None => Some((None, decode(login)?)),
            },
            ..Self::default()
        };
        for parameter in query.split('&').filter(|it| !it.is_empty()) {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            url.set(name, decode(value)?)?;
        }
        if url.certificate.is_some() != url.key.is_some() {
            return Err(invalid("set both `client_certificate` and `client_key`"));
        }
        url.requires_tls |= url.authorities.is_some() || url.key.is_some();
        Ok(url)
    }

    fn set(&mut self, name: &str, value: String) -> Result<()> {
        match name {
            "ca_certificate" => self.authorities = Some(value.into()),
            "client_certificate" => self.certificate = Some(value.into()),
            "client_key" => self.key = Some(value.into()),
            "connection_name" => self.name = Some(value),
            "creds" => self.creds = Some(value.into()),
            "heartbeat" => self.heartbeat = Duration::from_secs(number(name, &value, 1..=60)?),
            "refusal_timeout" => self.refusal_timeout = Some(parse_seconds(name, &value)?),
            "replicas" => self.replicas = Some(number(name, &value, 1..=5)?),
            "tls" if value == "required" || value == "first" => {
                (self.requires_tls, self.starts_with_tls) = (true, value == "first");
            }
            "tls" => return Err(invalid("`tls` must be `required` or `first`")),
            "wait_for_broker" => self.wait_for_broker = Some(parse_seconds(name, &value)?),
            _ => {
                return Err(invalid(format!(
                    "the URL has an unknown parameter; NATS has {PARAMETERS}"
                )));
            }
        }
        Ok(())
    }

    /// Reads the files again, so that a new connection has renewed credentials.
    pub(crate) async fn options(&self) -> Result<ConnectOptions> {
        let unreadable = |path: &PathBuf, error: std::io::Error| {
            invalid(format!("cannot read {}: {error}", path.display())).with_source(error)
        };
        for path in [&self.authorities, &self.certificate, &self.key].into_iter().flatten() {
            std::fs::File::open(path).map_err(|error| unreadable(path, error))?;
        }
        let mut options = match self.login.clone() {
            Some((Some(user), password)) => ConnectOptions::with_user_and_password(user, password),
            Some((None, token)) => ConnectOptions::with_token(token),
            None => ConnectOptions::new(),
        };
        if let Some(path) = &self.creds {
            // The library needs a line break after the last line.
            let read =
                std::fs::read_to_string(path).and_then(|text| options.credentials(&(text + "\n")));
            options = read.map_err(|error| unreadable(path, error))?;
        }
        if let Some(path) = self.authorities.clone() {
            options = options.add_root_certificates(path);
        }
        if let Some((certificate, key)) = self.certificate.clone().zip(self.key.clone()) {
            options = options.add_client_certificate(certificate, key);
        }
        if self.starts_with_tls {
            options = options.tls_first();
        }
        Ok(options.require_tls(self.requires_tls).name(self.name.as_deref().unwrap_or("postrider")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_lists_of_servers_and_shows_no_secret() {
        for (text, redacted, ports) in [
            ("NATS://ann:s3cret@a,[::1]:5/shop?replicas=3", "nats://ann@a,[::1]:5/shop", [4222, 5]),
            ("nats://s3%63ret@a:1,nats://b:2/", "nats://a:1,b:2", [1, 2]),
        ] {
            let url = Url::parse(text).unwrap();
            assert_eq!((&*url.redacted, &*url.login.unwrap().1), (redacted, "s3cret"));
            assert!(url.servers.iter().map(ServerAddr::port).eq(ports));
        }
    }

    #[test]
    fn names_the_fault_of_a_url_without_quoting_it() {
        for (text, cause) in [
            ("nats://ann:1/s3cret@a", "percent-encode"),
            ("nats://ann:s3cret@a,nats://ann:s3cret@b", "once"),
            ("nats://ann:s3cret", "host:port"),
            ("nats://a,,b", "host:port"),
            ("nats://a/x.y", "namespace"),
            ("nats://a?s3cret", "unknown parameter"),
            ("nats://a?heartbeat=0", "from 1 to 60"),
            ("nats://a?tls=no", "`required`"),
            ("nats://a?client_key=k", "both"),
        ] {
            let error = Url::parse(text).err().unwrap().to_string();
            assert!(error.contains(cause) && !error.contains("s3cret"), "{text}: {error}");
        }
    }
}
