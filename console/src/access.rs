//! Decides from the headers of a request whether it may read or change anything.

use std::{
    fmt,
    hint::black_box,
    net::{IpAddr, SocketAddr},
};

use axum::http::{
    HeaderMap, HeaderName,
    header::{AUTHORIZATION, COOKIE, HOST, ORIGIN},
};
use percent_encoding::percent_decode_str;
use postrider_core::{Env, Error, ErrorKind, Result};

use crate::{base_path::BasePath, format::encode, operator::Operator, page::Failure};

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

/// The options of a console that concern its access.
#[derive(Debug, Default)]
pub(crate) struct Options {
    pub(crate) token: Option<Token>,
    pub(crate) read_token: Option<Token>,
    pub(crate) is_read_only: bool,
    pub(crate) hosts: Vec<String>,
    pub(crate) base_path: String,
    pub(crate) user_header: Option<String>,
}

pub(crate) struct Access {
    /// Whether direct requests from this machine may read without the token.
    is_open_locally: bool,
    /// Whether the users are those of an application.
    pub(crate) is_mounted: bool,
    is_read_only: bool,
    token: Token,
    read_token: Option<Token>,
    hosts: Vec<String>,
    pub(crate) base: BasePath,
    pub(crate) user_header: HeaderName,
    /// Contains the port, because browsers share cookies between the ports of a host.
    cookie_name: String,
}

/// What a request may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rights {
    Nothing,
    /// It reads without a token, and is asked for one at a change.
    Local,
    ReadOnly,
    All,
}

impl Access {
    /// Generates a token unless one is chosen. A mounted console has no `address`.
    pub(crate) fn new(address: Option<SocketAddr>, options: Options) -> Result<Self> {
        let Options { token, read_token, is_read_only, hosts, base_path, user_header } = options;
        // Each of these options suggests a proxy, whose requests can look exactly like local ones.
        let is_shared = token.is_some()
            || read_token.is_some()
            || user_header.is_some()
            || !hosts.is_empty()
            || !base_path.is_empty();
        let is_open_locally =
            !is_shared && address.is_some_and(|it| it.ip().to_canonical().is_loopback());
        let token = token.unwrap_or_else(Token::random);
        let invalid = |why: String| Err(Error::new(ErrorKind::Invalid, "console", why));
        let is_valid = |Token(text): &Token| {
            (16..=512).contains(&text.len()) && text.bytes().all(|it| it.is_ascii_graphic())
        };
        if !is_valid(&token) || !read_token.iter().all(is_valid) {
            let why = "a token must have 16 to 512 printable ASCII characters, without spaces";
            return invalid(why.to_owned());
        }
        if read_token.iter().any(|it| token.matches(&it.0)) {
            return invalid(
                "the read-only token must differ from the token for changes".to_owned(),
            );
        }
        let name = user_header.as_deref().unwrap_or("x-forwarded-user");
        let Ok(user_header) = name.parse() else {
            return invalid(format!("{name:?} is not the name of a header"));
        };
        let is_in_name = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if let Some(host) = hosts.iter().find(|it| it.is_empty() || !it.chars().all(is_in_name)) {
            return invalid(format!("{host:?} is not a host name; omit the scheme and the port"));
        }
        Ok(Self {
            is_open_locally,
            is_mounted: address.is_none(),
            is_read_only,
            token,
            read_token,
            hosts,
            base: BasePath::new(&base_path)?,
            user_header,
            cookie_name: format!("postrider_{}", address.map_or(0, |it| it.port())),
        })
    }

    /// Whether a token could give a reader the right to make changes.
    pub(crate) const fn offers_sign_in(&self) -> bool {
        !self.is_mounted && !self.is_read_only
    }

    pub(crate) fn check(
        &self,
        headers: &HeaderMap,
        operator: Option<&Operator>,
        is_post: bool,
    ) -> Result<Rights, Failure> {
        let rights = if self.is_mounted {
            let why = "The application has not signed you in: the request has no Operator in its extensions.";
            let operator = operator.ok_or_else(|| Failure::forbidden(why))?;
            Self::check_origin(headers, is_post)?;
            if operator.can_change { Rights::All } else { Rights::ReadOnly }
        } else {
            let is_local = self.check_host(header(headers, HOST.as_str()).unwrap_or_default())?
                && self.is_open_locally
                && !PROXY_HEADERS.iter().any(|name| headers.contains_key(*name));
            let bearer =
                header(headers, AUTHORIZATION.as_str()).and_then(|it| it.strip_prefix("Bearer "));
            let bearer = self.rights_of(bearer.unwrap_or_default());
            // Browsers add cookies on their own, but not this header.
            Self::check_origin(headers, is_post && bearer == Rights::Nothing)?;
            bearer.max(self.rights_of_cookie(headers)).max(if is_local {
                Rights::Local
            } else {
                Rights::Nothing
            })
        };
        Ok(if self.is_read_only && rights != Rights::Nothing { Rights::ReadOnly } else { rights })
    }

    /// Refuses requests that the page of another site may have sent.
    fn check_origin(headers: &HeaderMap, is_required: bool) -> Result<(), Failure> {
        let authority = header(headers, HOST.as_str()).unwrap_or_default();
        let origin = headers.get(ORIGIN).map(|it| it.to_str().unwrap_or_default());
        let is_foreign = origin.map_or(is_required, |origin| {
            let rest = origin.strip_prefix("http://").or(origin.strip_prefix("https://"));
            !rest.is_some_and(|rest| rest.eq_ignore_ascii_case(authority))
        });
        if is_foreign {
            let origin =
                origin.map_or_else(|| "missing".to_owned(), |origin| format!("'{origin}'"));
            return Err(Failure::forbidden(format!(
                "The request does not come from a page of this console: its Origin is {origin}, and its Host is \
                 '{authority}'. A reverse proxy must pass on both headers, with the port."
            )));
        }
        // Other sites may link to a page, but not load it: reading can be expensive.
        let is_embedded =
            matches!(header(headers, "sec-fetch-site"), Some("cross-site" | "same-site"))
                && header(headers, "sec-fetch-dest") != Some("document");
        if is_embedded {
            return Err(Failure::forbidden(
                "Another site may link to the console, but not embed it.",
            ));
        }
        Ok(())
    }

    /// Ignores the origin, which differs behind a proxy that replaces `Host`. The form has the token, so another site
    /// cannot forge it.
    pub(crate) fn check_sign_in(&self, headers: &HeaderMap) -> Result<Rights, Failure> {
        let mut headers = headers.clone();
        headers.remove(ORIGIN);
        self.check(&headers, None, false)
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
                "The console does not serve the host name '{host}', only {}localhost and IP addresses. Start it with --allow-host.",
                self.hosts.iter().flat_map(|it| ["'", it, "', "]).collect::<String>()
            ))),
        }
    }

    fn rights_of_cookie(&self, headers: &HeaderMap) -> Rights {
        // Cookies of other programs on this host need not be ASCII.
        let lines: Vec<_> = headers
            .get_all(COOKIE)
            .iter()
            .map(|it| String::from_utf8_lossy(it.as_bytes()))
            .collect();
        let cookies = lines
            .iter()
            .flat_map(|line| line.split(';'))
            .filter_map(|it| it.trim().split_once('='));
        let own = cookies.filter(|(name, _)| *name == self.cookie_name);
        own.map(|(_, value)| self.rights_of(&percent_decode_str(value).decode_utf8_lossy()))
            .fold(Rights::Nothing, Ord::max)
    }

    pub(crate) const fn token(&self) -> &Token {
        &self.token
    }

    pub(crate) fn rights_of(&self, guess: &str) -> Rights {
        match (self.token.matches(guess), self.read_token.iter().any(|it| it.matches(guess))) {
            (true, _) => Rights::All,
            (_, true) => Rights::ReadOnly,
            _ => Rights::Nothing,
        }
    }

    /// Returns the `Set-Cookie` header that signs a browser in.
    pub(crate) fn cookie(&self, token: &str, headers: &HeaderMap) -> String {
        let is_https = header(headers, "x-forwarded-proto") == Some("https")
            || header(headers, ORIGIN.as_str()).is_some_and(|it| it.starts_with("https:"));
        let secure = if is_https { "; Secure" } else { "" };
        let (name, value, path) = (&self.cookie_name, encode(token), self.base.for_cookie());
        // With `Strict`, a link from another site would arrive without it. Links change nothing.
        format!("{name}={value}; Path={path}; HttpOnly; SameSite=Lax{secure}")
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
            let access = Access::new(address.parse().ok(), Options::default()).unwrap();
            assert_eq!(
                access.check(&headers, None, false).unwrap() == Rights::Local,
                can_read,
                "{address}"
            );
        }
    }
}
