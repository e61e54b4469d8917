//! Decides from the headers of a request whether it may read or change anything.

use std::{
    fmt,
    hint::black_box,
    net::{IpAddr, SocketAddr},
};

use axum::http::{
    HeaderMap,
    header::{AUTHORIZATION, COOKIE, HOST, ORIGIN},
};
use percent_encoding::percent_decode_str;
use postrider_core::{Env, Error, ErrorKind, Result};

use crate::{format::encode, page::Failure};

const PROXY_HEADERS: [&str; 4] = ["forwarded", "x-forwarded-for", "x-forwarded-host", "x-real-ip"];

#[derive(Clone)]
pub(crate) struct Token(String);

impl Token {
    pub(crate) const fn new(text: String) -> Self {
        Self(text)
    }

    /// Never uses the `Env` of the transport, whose numbers may follow from a seed.
    fn random() -> Self {
        Self([(); 4].map(|()| format!("{:016x}", Env::system().random())).concat())
    }

    pub(crate) fn reveal(&self) -> &str {
        &self.0
    }

    /// The duration depends only on the length of `guess`.
    fn matches(&self, guess: &str) -> bool {
        let pairs = guess.bytes().zip(self.0.bytes().cycle());
        let lengths = guess.len() ^ self.0.len();
        pairs.fold(lengths, |differences, (a, b)| black_box(differences | usize::from(a ^ b))) == 0
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(hidden)")
    }
}

pub(crate) struct Access {
    /// Whether direct requests from this machine may read without the token.
    is_open_locally: bool,
    token: Token,
    hosts: Vec<String>,
    /// Contains the port, because browsers share cookies between the ports of a host.
    cookie_name: String,
}

/// What a request may do.
#[derive(Clone, Copy)]
pub(crate) struct Rights {
    pub(crate) can_read: bool,
    pub(crate) can_change: bool,
}

impl Access {
    /// Generates a token unless one is `chosen`.
    pub(crate) fn new(
        address: SocketAddr,
        chosen: Option<Token>,
        hosts: &[String],
    ) -> Result<Self> {
        // Either option suggests a proxy, whose requests can look exactly like local ones.
        let is_open_locally =
            address.ip().to_canonical().is_loopback() && chosen.is_none() && hosts.is_empty();
        let token = chosen.unwrap_or_else(Token::random);
        let invalid = |why: String| Err(Error::new(ErrorKind::Invalid, "console", why));
        if !(16..=512).contains(&token.0.len()) || !token.0.bytes().all(|it| it.is_ascii_graphic())
        {
            let why = "the token must have 16 to 512 printable ASCII characters, without spaces";
            return invalid(why.to_owned());
        }
        let is_in_name = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if let Some(host) = hosts.iter().find(|it| it.is_empty() || !it.chars().all(is_in_name)) {
            return invalid(format!("{host:?} is not a host name; omit the scheme and the port"));
        }
        Ok(Self {
            is_open_locally,
            token,
            hosts: hosts.to_vec(),
            cookie_name: format!("postrider_{}", address.port()),
        })
    }

    /// Refuses requests that the page of another site may have sent.
    pub(crate) fn check(&self, headers: &HeaderMap, is_post: bool) -> Result<Rights, Failure> {
        let authority = header(headers, HOST.as_str()).unwrap_or_default();
        let is_local = self.check_host(authority)?
            && self.is_open_locally
            && !PROXY_HEADERS.iter().any(|name| headers.contains_key(*name));

        let bearer = header(headers, AUTHORIZATION.as_str());
        let bearer = bearer.and_then(|it| it.strip_prefix("Bearer "));
        let has_bearer = bearer.is_some_and(|guess| self.is_token(guess));
        let is_foreign = match headers.get(ORIGIN).map(|it| it.to_str().unwrap_or_default()) {
            Some(origin) => {
                let rest = origin.strip_prefix("http://").or(origin.strip_prefix("https://"));
                !rest.is_some_and(|rest| rest.eq_ignore_ascii_case(authority))
            }
            // Browsers add cookies on their own, but not this header.
            None => is_post && !has_bearer,
        };
        // Other sites may link to a page, but not load it: reading can be expensive.
        let is_embedded =
            matches!(header(headers, "sec-fetch-site"), Some("cross-site" | "same-site"))
                && header(headers, "sec-fetch-dest") != Some("document");
        if is_foreign || is_embedded {
            return Err(Failure::forbidden(
                "The request does not come from a page of this console: its Origin differs from its Host. \
                 A reverse proxy must pass on both headers.",
            ));
        }
        let can_change = has_bearer || self.has_cookie(headers);
        Ok(Rights { can_read: can_change || is_local, can_change })
    }

    /// Ignores the origin, which differs behind a proxy that replaces `Host`. The form has the token, so another site
    /// cannot forge it.
    pub(crate) fn check_sign_in(&self, headers: &HeaderMap) -> Result<Rights, Failure> {
        let mut headers = headers.clone();
        headers.remove(ORIGIN);
        self.check(&headers, false)
    }

    /// Returns whether the host is this machine. Any other name could point here by DNS rebinding; an IP address cannot.
    fn check_host(&self, authority: &str) -> Result<bool, Failure> {
        let is_port = |text: &str| text.parse::<u16>().is_ok();
        let host = authority.rsplit_once(':').filter(|(_, port)| is_port(port));
        let host = host.map_or(authority, |(host, _)| host);
        let bare = host.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(host);
        match bare.parse::<IpAddr>() {
            Ok(address) => Ok(address.to_canonical().is_loopback()),
            Err(_) if host.eq_ignore_ascii_case("localhost") => Ok(true),
            Err(_) if self.hosts.iter().any(|it| it.eq_ignore_ascii_case(host)) => Ok(false),
            Err(_) => Err(Failure::forbidden(format!(
                "The console does not serve the host name '{host}'. Use its IP address, or start it with --allow-host."
            ))),
        }
    }

    fn has_cookie(&self, headers: &HeaderMap) -> bool {
        // Cookies of other programs on this host need not be ASCII.
        headers.get_all(COOKIE).iter().any(|line| {
            let line = String::from_utf8_lossy(line.as_bytes());
            line.split(';').filter_map(|it| it.trim().split_once('=')).any(|(name, value)| {
                name == self.cookie_name
                    && self.is_token(&percent_decode_str(value).decode_utf8_lossy())
            })
        })
    }

    pub(crate) const fn token(&self) -> &Token {
        &self.token
    }

    pub(crate) fn is_token(&self, guess: &str) -> bool {
        self.token.matches(guess)
    }

    /// Returns the `Set-Cookie` header that signs a browser in.
    pub(crate) fn cookie(&self, headers: &HeaderMap) -> String {
        let is_https = header(headers, "x-forwarded-proto") == Some("https")
            || header(headers, ORIGIN.as_str()).is_some_and(|it| it.starts_with("https:"));
        let secure = if is_https { "; Secure" } else { "" };
        let (name, value) = (&self.cookie_name, encode(&self.token.0));
        format!("{name}={value}; Path=/; HttpOnly; SameSite=Strict{secure}")
    }
}

pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_needs_the_token_on_any_but_a_loopback_address() {
        // Any client can send this header.
        let headers = HeaderMap::from_iter([(HOST, "localhost:1".parse().unwrap())]);
        for (address, can_read) in [
            ("127.0.0.1:1", true),
            ("[::1]:1", true),
            ("0.0.0.0:1", false),
            ("[::]:1", false),
            ("192.0.2.1:1", false),
        ] {
            let access = Access::new(address.parse().unwrap(), None, &[]).unwrap();
            assert_eq!(access.check(&headers, false).unwrap().can_read, can_read, "{address}");
        }
    }
}
