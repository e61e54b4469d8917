//! Reads queries and forms, and makes links that stay within the console.

use axum::http::{HeaderMap, Uri};
use percent_encoding::percent_decode_str;

use crate::{access::header, base_path::BasePath, format::link};

pub(crate) const SIGN_IN: &str = "/sign-in";
pub(crate) const SIGN_OUT: &str = "/sign-out";

/// Decodes a query or a form.
pub(crate) fn pairs(text: &str) -> Vec<(String, String)> {
    let decode = |it: &str| percent_decode_str(&it.replace('+', " ")).decode_utf8_lossy().into();
    let pairs = text.split('&').filter(|pair| !pair.is_empty());
    let pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.map(|(name, value)| (decode(name), decode(value))).collect()
}

pub(crate) fn value<'a>(pairs: &'a [(String, String)], name: &str) -> Option<&'a str> {
    pairs.iter().find(|(it, _)| it == name).map(|(_, value)| value.as_str())
}

pub(crate) fn referrer(headers: &HeaderMap, base: &BasePath) -> String {
    let uri = header(headers, "referer").and_then(|url| url.parse().ok());
    local(&base.strip(&uri.unwrap_or_default()).to_string())
}

/// Returns a link within the console, whatever the URL is.
pub(crate) fn local(url: &str) -> String {
    let uri = url.parse::<Uri>().ok().filter(|uri| ![SIGN_IN, SIGN_OUT].contains(&uri.path()));
    uri.map_or_else(|| "/".to_owned(), |uri| clean(&uri))
}

/// Returns the path and the query, without the parameters of the frame.
pub(crate) fn clean(uri: &Uri) -> String {
    // Browsers take what follows two slashes or backslashes as a host.
    let path = format!("/{}", uri.path().trim_start_matches(['/', '\\']));
    let query = pairs(uri.query().unwrap_or_default());
    let query = query.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    link(&path, &query.filter(|(name, _)| !["token", "done"].contains(name)).collect::<Vec<_>>())
}
