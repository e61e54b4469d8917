//! Decides from the headers of a request whether it may read or change anything.

use std::net::{IpAddr, SocketAddr};

use axum::http::{
    HeaderMap, HeaderName,
    header::{AUTHORIZATION, COOKIE, HOST, ORIGIN},
};
use postrider_core::{Error, ErrorKind, Result};

use crate::{
    base_path::BasePath,
    operator::Operator,
    page::Failure,
    sessions::{Rights, Sessions},
    token::Token,
};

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
    sessions: Sessions,
}

impl Access {
    /// Generates a token unless one is chosen. A mounted console has no `address`.
    pub(crate) fn new(address: Option<SocketAddr>, options: Options) -> Result<Self> {
        let Options { token, read_token, is_read_only, hosts, base_path, user_header } = options;
        let token = token.unwrap_or_else(Token::random);
        let invalid = |why: String| Err(Error::new(ErrorKind::Invalid, "console", why));
        let is_valid = |token: &Token| {
            let text = token.reveal();
            (16..=512).contains(&text.len()) && text.bytes().all(|it| it.is_ascii_graphic())
        };
        if !is_valid(&token) || !read_token.iter().all(is_valid) {
            let why = "a token must have 16 to 512 printable ASCII characters, without spaces";
            return invalid(why.to_owned());
        }
        if read_token.iter().any(|it| token.matches(it.reveal())) {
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
            is_mounted: address.is_none(),
            is_read_only,
            token,
            read_token,
            hosts,
            base: BasePath::new(&base_path)?,
            user_header,
            cookie_name: format!("postrider_{}", address.map_or(0, |it| it.port())),
            sessions: Sessions::default(),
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
            self.check_host(header(headers, HOST.as_str()).unwrap_or_default())?;
            let bearer =
                header(headers, AUTHORIZATION.as_str()).and_then(|it| it.strip_prefix("Bearer "));
            let bearer = self.rights_of(bearer.unwrap_or_default());
            // Browsers add cookies on their own, but not this header.
            Self::check_origin(headers, is_post && bearer == Rights::Nothing)?;
            self.session_keys(headers)
                .iter()
                .map(|it| self.sessions.rights_of(it))
                .fold(bearer, Ord::max)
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

    /// Ignores the origin, which differs behind a proxy that replaces `Host`. Another site cannot forge the form, because it
    /// has neither the token nor the cookie.
    pub(crate) fn check_sign_in(&self, headers: &HeaderMap) -> Result<Rights, Failure> {
        let mut headers = headers.clone();
        headers.remove(ORIGIN);
        self.check(&headers, None, false)
    }

    /// Any name could point here by DNS rebinding; an IP address cannot.
    fn check_host(&self, authority: &str) -> Result<(), Failure> {
        let is_port = |text: &str| text.parse::<u16>().is_ok();
        let host = authority.rsplit_once(':').filter(|(_, port)| is_port(port));
        let host = host.map_or(authority, |(host, _)| host);
        let bare = host.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(host);
        let mut names = self.hosts.iter().map(String::as_str).chain(["localhost"]);
        if bare.parse::<IpAddr>().is_ok() || names.any(|it| it.eq_ignore_ascii_case(host)) {
            return Ok(());
        }
        Err(Failure::forbidden(format!(
            "The console does not serve the host name '{host}', only {}localhost and IP addresses. Start it with --allow-host.",
            self.hosts.iter().flat_map(|it| ["'", it, "', "]).collect::<String>()
        )))
    }

    fn session_keys(&self, headers: &HeaderMap) -> Vec<String> {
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
        own.map(|(_, value)| value.to_owned()).collect()
    }

    pub(crate) const fn token(&self) -> &Token {
        &self.token
    }

    fn rights_of(&self, guess: &str) -> Rights {
        match (self.token.matches(guess), self.read_token.iter().any(|it| it.matches(guess))) {
            (true, _) => Rights::All,
            (_, true) => Rights::ReadOnly,
            _ => Rights::Nothing,
        }
    }

    /// Replaces the session of a browser. Returns its `Set-Cookie` header, or `None` for a wrong token.
    pub(crate) fn sign_in(&self, token: &str, headers: &HeaderMap) -> Option<String> {
        let rights = Some(self.rights_of(token)).filter(|it| *it != Rights::Nothing)?;
        self.sign_out(headers);
        Some(self.cookie(self.sessions.open(rights).reveal(), headers))
    }

    /// Ends the session of a browser. Returns the `Set-Cookie` header that removes its key.
    pub(crate) fn sign_out(&self, headers: &HeaderMap) -> String {
        for key in self.session_keys(headers) {
            self.sessions.close(&key);
        }
        self.cookie("", headers) + "; Max-Age=0"
    }

    fn cookie(&self, value: &str, headers: &HeaderMap) -> String {
        let is_https = header(headers, "x-forwarded-proto") == Some("https")
            || header(headers, ORIGIN.as_str()).is_some_and(|it| it.starts_with("https:"));
        let secure = if is_https { "; Secure" } else { "" };
        let (name, path) = (&self.cookie_name, self.base.for_cookie());
        // With `Strict`, a link from another site would arrive without it. Links change nothing.
        format!("{name}={value}; Path={path}; HttpOnly; SameSite=Lax{secure}")
    }
}

pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}
