//! The syntax of broker URLs, which is the same for both protocols. Errors do not repeat the URL, because it may contain
//! a password.

use std::{fmt, net::Ipv6Addr, time::Duration};

use percent_encoding::percent_decode_str;
use postrider_core::{Error, ErrorKind, MAX_NAME_BYTES, Result};

use crate::{BrokerUrl, Options, escaping_error, set_option};

const DEFAULT_HEARTBEAT: Duration = Duration::from_secs(30);

/// The user and the password of a new RabbitMQ.
const GUEST: &str = "guest";

/// A URL such as `amqp://user:password@a:5672,b:5672/vhost?heartbeat=10`. `Debug` omits the password.
#[derive(Clone)]
#[non_exhaustive]
pub struct ConnectionUrl {
    /// The hosts, in the order of the URL. There is at least one.
    pub hosts: Vec<BrokerUrl>,
    /// The user. Default: `guest`.
    pub user: String,
    /// The password. Default: `guest` for the user `guest`.
    pub password: Option<String>,
    /// The virtual host. Default: `/`.
    pub virtual_host: String,
    /// The time without data after which a connection counts as lost; `None` for no limit. Default: 30 seconds.
    pub heartbeat: Option<Duration>,
    /// The decoded names and values of the other options.
    pub options: Vec<(String, String)>,
    /// The URL without the password and the options, for errors and logs.
    pub redacted: String,
}

impl fmt::Debug for ConnectionUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ConnectionUrl").field(&self.redacted).finish()
    }
}

impl ConnectionUrl {
    /// Parses a URL with the scheme `protocol`, or `protocol` and `s` for TLS. Surrounding space is ignored.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`], with the part that is wrong.
    pub fn parse(text: &str, protocol: &str) -> Result<Self> {
        // As the URL standard requires, tabs and line breaks are also ignored inside.
        let text = text.trim_matches(is_space).replace(['\t', '\n', '\r'], "");
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        let is_encrypted = match scheme.strip_prefix(protocol) {
            Some("") => false,
            Some("s") => true,
            _ => return Err(invalid(format!("the URL must have the form {}", form(protocol)))),
        };
        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        if location.split([',', ';']).skip(1).any(|next| next.contains("://")) {
            let why =
                format!("write several hosts in one URL, not several URLs: {}", form(protocol));
            return Err(invalid(why));
        }
        if let Some(why) = escaping_error(&text) {
            return Err(invalid(why));
        }
        let (authority, path) = location.split_once('/').unwrap_or((location, ""));
        let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (user, password) = login.split_once(':').map_or((login, None), |(a, b)| (a, Some(b)));
        let hosts = if authority.is_empty() { "localhost" } else { hosts };
        let hosts = hosts.split(',').map(host_and_port).collect::<Result<Vec<_>>>()?;
        let mut options = options(query)?;
        let virtual_host = virtual_host(path, &mut options)?;
        let path = if virtual_host == "/" { String::new() } else { format!("/{path}") };
        let shown_hosts: Vec<_> = hosts.iter().map(|(host, port)| shown(host, *port)).collect();
        let shown_user = if user.is_empty() { String::new() } else { format!("{user}@") };
        let default_port = if is_encrypted { 5671 } else { 5672 };
        let hosts = hosts.into_iter().map(|(host, port)| BrokerUrl {
            redacted: BrokerUrl::redact(&scheme, user, &host, port, &path),
            host,
            port: port.unwrap_or(default_port),
            is_encrypted,
        });
        let hosts = hosts.collect();
        let (user, password) = match (user, password) {
            ("", _) | (GUEST, None) => (GUEST, Some(GUEST)),
            login => login,
        };
        Ok(Self {
            hosts,
            user: decoded(user)?,
            password: password.map(decoded).transpose()?,
            virtual_host,
            heartbeat: take_heartbeat(&mut options)?,
            options,
            redacted: format!("{scheme}://{shown_user}{}{path}", shown_hosts.join(",")),
        })
    }

    /// Sets an option that both protocols support. `others` lists the names of the protocol's own options.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] for an unknown option, an invalid value and an unreadable file.
    pub fn set_option(
        &self,
        options: &mut Options,
        option: (&str, &str),
        others: &str,
    ) -> Result<()> {
        let first = self.hosts.first().ok_or_else(|| invalid("the URL has no host"))?;
        set_option(options, first, option, &format!("heartbeat, {others}")).map_err(|error| {
            // In `user:a@b?c=d@host`, what seems to be an option is a part of the password.
            let may_be_password =
                self.options.iter().any(|(a, b)| a.contains('@') || b.contains('@'));
            if may_be_password {
                invalid(format!("an option is invalid, or {}", BrokerUrl::INVALID))
            } else {
                error
            }
        })
    }
}

/// Formats a host as in a URL.
pub(crate) fn shown(host: &str, port: Option<u16>) -> String {
    let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    port.map_or_else(|| host.clone(), |port| format!("{host}:{port}"))
}

fn form(protocol: &str) -> String {
    format!("{protocol}://user:password@host:port,host:port/vhost")
}

fn invalid(why: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, "connect", why.into())
}

/// Includes the byte order mark, with which a URL from a file may begin.
fn is_space(character: char) -> bool {
    character.is_whitespace() || character.is_control() || character == '\u{feff}'
}

fn decoded(text: &str) -> Result<String> {
    match percent_decode_str(text).decode_utf8() {
        Ok(text) if !text.contains('\0') => Ok(text.into_owned()),
        _ => Err(invalid("names in the URL must be percent-encoded UTF-8 without %00")),
    }
}

fn host_and_port(text: &str) -> Result<(String, Option<u16>)> {
    let malformed = || {
        invalid(
            "a host in the URL is invalid; write host, host:port or [IPv6]:port, with commas between hosts, \
             and percent-encode @ : / ? # [ ] % in the user and password",
        )
    };
    let text = text.trim();
    let (host, port) = if let Some(bracketed) = text.strip_prefix('[') {
        let (address, port) = bracketed.split_once(']').ok_or_else(malformed)?;
        (address.parse::<Ipv6Addr>().map_err(|_| malformed())?.to_string(), port)
    } else {
        let (name, port) = text.split_at(text.find(':').unwrap_or(text.len()));
        let name = decoded(name)?;
        if name.contains(is_space) || name.contains(['[', ']', '\\', '<', '>', '^', '|', ';']) {
            return Err(malformed());
        }
        (name, port)
    };
    let port = match port.strip_prefix(':') {
        None if port.is_empty() => None,
        Some("") => None,
        Some(number) if number.bytes().all(|byte| byte.is_ascii_digit()) => {
            Some(number.parse().map_err(|_| invalid("a port in the URL is above 65535"))?)
        }
        _ => return Err(malformed()),
    };
    if host.is_empty() {
        return Err(invalid("a host in the URL is empty"));
    }
    Ok((host, port))
}

fn virtual_host(path: &str, options: &mut Vec<(String, String)>) -> Result<String> {
    // RabbitMQ allows the empty name, which no path can express.
    if let Some(index) = options.iter().position(|(name, _)| name == "empty_vhost") {
        let is_valid = options.remove(index).1 == "true" && path.is_empty();
        let why = "empty_vhost must be true or omitted, and needs a URL without a virtual host";
        return is_valid.then(String::new).ok_or_else(|| invalid(why));
    }
    let name = if path.is_empty() { "/".to_owned() } else { decoded(path)? };
    if name.len() > MAX_NAME_BYTES {
        return Err(invalid(format!("the virtual host has more than {MAX_NAME_BYTES} bytes")));
    }
    Ok(name)
}

fn options(query: &str) -> Result<Vec<(String, String)>> {
    let query = query.replace('+', " ");
    let options = query.split('&').filter(|option| !option.is_empty());
    let pairs = options.map(|option| option.split_once('=').unwrap_or((option, "")));
    pairs.map(|(name, value)| Ok((decoded(name)?, decoded(value)?))).collect()
}

fn take_heartbeat(options: &mut Vec<(String, String)>) -> Result<Option<Duration>> {
    let mut heartbeat = DEFAULT_HEARTBEAT;
    for (_, value) in options.iter().filter(|(name, _)| name == "heartbeat") {
        let seconds = value.parse::<u32>();
        let seconds =
            seconds.map_err(|_| invalid("heartbeat in the URL must be a number of seconds"))?;
        heartbeat = Duration::from_secs(seconds.into());
    }
    options.retain(|(name, _)| name != "heartbeat");
    Ok(Some(heartbeat).filter(|time| !time.is_zero()))
}

#[cfg(test)]
mod tests;
