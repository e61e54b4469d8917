//! The content of a `.creds` file.

use std::{fmt, time::Duration};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use chrono::{DateTime, Utc};
use serde_json::Value;

const MAX_WARNING: u64 = 3_600;

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Credentials(pub(crate) String);

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

impl Credentials {
    /// Returns when the JWT expires, if it has reached the last tenth of its life and its last hour.
    pub(crate) fn near_end(&self, now: DateTime<Utc>) -> Option<DateTime<Utc>> {
        let jwt = self.0.lines().map(str::trim).find(|it| it.starts_with("eyJ"))?;
        let claims = BASE64_URL_SAFE_NO_PAD.decode(jwt.split('.').nth(1)?).ok()?;
        let claims: Value = serde_json::from_slice(&claims).ok()?;
        let end = claims["exp"].as_i64().filter(|it| *it > 0)?;
        let life = claims["iat"].as_i64().map_or(0, |start| end.abs_diff(start));
        let warning = Duration::from_secs((life / 10).clamp(1, MAX_WARNING));
        DateTime::from_timestamp(end, 0).filter(|end| now + warning >= *end)
    }
}
