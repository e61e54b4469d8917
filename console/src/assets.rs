//! The embedded stylesheet, script and icon.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::LazyLock,
};

use axum::{
    http::header::{CACHE_CONTROL, CONTENT_TYPE},
    response::{IntoResponse, Response},
};

const ASSETS: [(&str, &str, &str); 3] = [
    ("/assets/console.css", "text/css; charset=utf-8", include_str!("../assets/console.css")),
    ("/assets/console.js", "text/javascript; charset=utf-8", include_str!("../assets/console.js")),
    ("/assets/icon.svg", "image/svg+xml", include_str!("../assets/icon.svg")),
];

/// Goes into the URLs of the assets, so that browsers can keep them until they change.
pub(crate) fn version() -> u64 {
    static VERSION: LazyLock<u64> = LazyLock::new(|| {
        let mut hasher = DefaultHasher::new();
        ASSETS.hash(&mut hasher);
        hasher.finish()
    });
    *VERSION
}

pub(crate) fn find(path: &str) -> Option<Response> {
    let (_, content_type, content) = ASSETS.into_iter().find(|asset| asset.0 == path)?;
    let headers = [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "max-age=86400")];
    Some((headers, content).into_response())
}
