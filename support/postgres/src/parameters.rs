//! Reads a URL as libpq does: each of its parts is a parameter, and a later value replaces an earlier one.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;
use postrider_core::{Error, ErrorKind, Result};

/// The decoded values by their names. A password or a path need not be UTF-8.
#[derive(Default)]
pub(crate) struct Parameters(BTreeMap<String, Vec<u8>>);

impl Parameters {
    /// `address` is the text between `://` and the query.
    pub(crate) fn parse(address: &str, query: &str) -> Result<Self> {
        let mut parameters = Self::default();
        parameters.add_address(address)?;
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').ok_or_else(malformed)?;
            match (&*percent_decode_str(name).decode_utf8_lossy(), value) {
                ("ssl", "true") | ("requiressl", "1") => parameters.set("sslmode", "require")?,
                ("keepalives_retries", _) => parameters.set("keepalives_count", value)?,
                // Other text may be a part of a password that is not percent-encoded.
                (name, _)
                    if !name.bytes().all(|it| it.is_ascii_alphabetic() || b"_-".contains(&it)) =>
                {
                    return Err(malformed());
                }
                (name, _) => parameters.set(name, value)?,
            }
        }
        Ok(parameters)
    }

    fn add_address(&mut self, address: &str) -> Result<()> {
        let (login, rest) = split_login(address);
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let (servers, database) = rest.split_once('/').unwrap_or((rest, ""));
        let servers: Option<(Vec<_>, Vec<_>)> = servers.split(',').map(split_port).collect();
        let (hosts, ports) = servers.ok_or_else(|| {
            invalid("the URL is invalid; write an IPv6 `host` as in postgres://[::1]:5432/database")
        })?;
        let (hosts, ports) = (hosts.join(","), ports.join(","));
        [
            ("user", user),
            ("password", password),
            ("host", &hosts),
            ("port", &ports),
            ("dbname", database),
        ]
        .into_iter()
        .filter(|(_, value)| !value.is_empty())
        .try_for_each(|(name, value)| self.set(name, value))
    }

    fn set(&mut self, name: &str, encoded: &str) -> Result<()> {
        let value: Vec<u8> = percent_decode_str(encoded).collect();
        if value.contains(&0) {
            return Err(invalid(format!("`{name}` in the URL contains NUL")));
        }
        self.0.insert(name.to_owned(), value);
        Ok(())
    }

    /// Removes a parameter, and returns its value.
    pub(crate) fn take_bytes(&mut self, name: &str) -> Option<Vec<u8>> {
        self.0.remove(name)
    }

    pub(crate) fn take(&mut self, name: &str) -> Option<String> {
        self.take_bytes(name).map(|value| String::from_utf8_lossy(&value).into_owned())
    }

    /// Fails if a parameter was not taken.
    pub(crate) fn finish(self) -> Result<()> {
        let Some(name) = self.0.keys().next() else { return Ok(()) };
        Err(invalid(format!("the parameter `{name}` of the URL is not supported; remove it")))
    }
}

/// Returns the login, which may be empty, and the rest.
fn split_login(address: &str) -> (&str, &str) {
    let Some((login, rest)) = address.split_once('@') else { return ("", address) };
    let Some((start, _)) = login.split_once('/') else { return (login, rest) };
    // For libpq, this `@` is in the name of the database. Where that cannot be meant, the `/` is in the password.
    let is_server =
        |it| split_port(it).is_some_and(|(_, port)| port.bytes().all(|it| it.is_ascii_digit()));
    let is_database = start.split(',').all(is_server) && !rest.contains(['/', ':']);
    if is_database { ("", address) } else { (login, rest) }
}

fn split_port(server: &str) -> Option<(&str, &str)> {
    let Some(bracketed) = server.strip_prefix('[') else {
        return server.split_once(':').or(Some((server, "")));
    };
    let (host, rest) = bracketed.split_once(']')?;
    Some((host, if rest.is_empty() { rest } else { rest.strip_prefix(':')? }))
}

fn malformed() -> Error {
    invalid("the URL has a malformed parameter; write name=value, and percent-encode passwords")
}

pub(crate) fn invalid(reason: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, "connect", reason.into())
}
