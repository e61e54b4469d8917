//! The path below which browsers reach the console. Pages do not know it: the frame removes it from requests, and adds it to
//! responses.

use axum::http::Uri;
use postrider_core::{Error, ErrorKind, Result};

/// Empty, or with a `/` at its beginning and none at its end.
pub(crate) struct BasePath(String);

impl BasePath {
    pub(crate) fn new(path: &str) -> Result<Self> {
        let segments = || path.split('/').filter(|segment| !segment.is_empty());
        let is_plain = |it: &str| {
            !it.starts_with('.')
                && it.bytes().all(|c| c.is_ascii_alphanumeric() || b"-._~".contains(&c))
        };
        if !segments().all(is_plain) {
            let why = format!(
                "{path:?} is not a base path; use letters, digits, '-' and '_', such as /postrider"
            );
            return Err(Error::new(ErrorKind::Invalid, "console", why));
        }
        Ok(Self(segments().flat_map(|segment| ["/", segment]).collect()))
    }

    pub(crate) fn join(&self, path: &str) -> String {
        format!("{}{path}", self.0)
    }

    pub(crate) fn for_cookie(&self) -> &str {
        if self.0.is_empty() { "/" } else { &self.0 }
    }

    /// Leaves other paths as they are, because a proxy may have removed the base.
    pub(crate) fn strip(&self, uri: &Uri) -> Uri {
        let whole = uri.path_and_query().map_or("/", |it| it.as_str());
        let rest =
            whole.strip_prefix(&self.0).filter(|it| it.is_empty() || it.starts_with(['/', '?']));
        let rest =
            rest.and_then(|it| format!("/{}", it.strip_prefix('/').unwrap_or(it)).parse().ok());
        rest.unwrap_or_else(|| uri.clone())
    }

    /// Text from messages cannot match, because its quotes are escaped.
    pub(crate) fn add_to_links(&self, html: String) -> String {
        let attributes = ["href=\"", "action=\"", "src=\""].iter().filter(|_| !self.0.is_empty());
        attributes
            .fold(html, |html, it| html.replace(&format!("{it}/"), &format!("{it}{}/", self.0)))
    }
}
