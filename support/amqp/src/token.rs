//! Renews the OAuth 2 token of an open connection, which RabbitMQ would close when the token expires.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use postrider_core::{ErrorKind, Escaped, Result};
use serde_json::Value;
use tokio::time::sleep;

use crate::{Call, Connection, Options, secrets::Secrets};

/// Bounds of the seconds between two reads of the token.
const MIN_PAUSE: i64 = 1;
const MAX_PAUSE: i64 = 3_600;

/// In seconds, if the lifetime of the token is unknown.
const ASSUMED_LIFETIME: i64 = 300;

/// The claims of a JSON Web Token, in seconds since 1970. Only the broker verifies them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Validity {
    issued: Option<i64>,
    expires: i64,
}

impl Validity {
    /// Returns `None` for a password, and for a token that does not expire.
    pub(crate) fn of(secret: &str) -> Option<Self> {
        let claims =
            URL_SAFE_NO_PAD.decode(secret.split('.').nth(1)?.trim_end_matches('=')).ok()?;
        let claims: Value = serde_json::from_slice(&claims).ok()?;
        let time = |name| Some(claims.get(name)?.as_f64()? as i64);
        Some(Self { issued: time("iat"), expires: time("exp")? })
    }

    /// The lifetime bounds the pause in case this clock is wrong.
    fn pause(self, now: i64) -> Duration {
        let lifetime = self.issued.map(|issued| self.expires.saturating_sub(issued));
        let seconds = match self.expires.saturating_sub(now) {
            left @ 0.. => (left / 2).min(lifetime.unwrap_or(i64::MAX) / 3),
            _ => lifetime.unwrap_or(ASSUMED_LIFETIME) / 10,
        };
        Duration::from_secs(seconds.clamp(MIN_PAUSE, MAX_PAUSE).unsigned_abs())
    }
}

/// Works in the background until the connection ends.
pub(crate) fn keep_valid(
    connection: &Arc<dyn Connection>,
    options: Options,
    mut current: Validity,
) {
    let (lost, connection) = (connection.status().loss(), Arc::downgrade(connection));
    tokio::spawn(lost.run_until_cancelled_owned(async move {
        while connection.strong_count() > 0 {
            sleep(current.pause(options.env.timestamp().timestamp())).await;
            match renew(&connection, &options, current).await {
                Ok(renewed) => current = renewed,
                Err(error) if error.kind() == ErrorKind::Unsupported => return,
                Err(error) => {
                    tracing::warn!(error = %Escaped(&error), "token not renewed; retrying");
                }
            }
        }
    }));
}

/// Passes on only a token that lasts longer, because the broker closes the connection if it refuses one.
async fn renew(
    connection: &Weak<dyn Connection>,
    options: &Options,
    current: Validity,
) -> Result<Validity> {
    let token = Secrets::read(options, false).await?.password.unwrap_or_default();
    let later = Validity::of(&token).filter(|it| it.expires > current.expires);
    let Some((later, connection)) = later.zip(connection.upgrade()) else { return Ok(current) };
    let call = Call {
        operation: "renew the token",
        deadline: options.env.deadline(options.connect_timeout),
    };
    connection.renew_token(call, &token).await?;
    Ok(later)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(claims: &str) -> Option<Validity> {
        Validity::of(&format!("e30.{}.c2ln", URL_SAFE_NO_PAD.encode(claims)))
    }

    #[test]
    fn other_secrets_are_not_renewed() {
        for password in ["", "guest", "a.b.c", "ü.ü"] {
            assert_eq!(Validity::of(password), None);
        }
        for claims in ["{}", "7", r#"{"exp":"soon"}"#] {
            assert_eq!(read(claims), None);
        }
    }

    #[test]
    fn reads_again_before_the_expiry_also_with_a_wrong_clock() {
        let both = r#"{"iat":100000,"exp":100600.5}"#;
        for (claims, now, seconds) in [
            (both, 100_000, 200),
            (both, 100_500, 50),
            (both, 100_600, 1),
            (both, 0, 200),
            (both, 200_000, 60),
            (r#"{"exp":600}"#, 0, 300),
            (r#"{"exp":600}"#, 601, 30),
            (r#"{"iat":-1e99,"exp":1e99}"#, 0, 3_600),
        ] {
            assert_eq!(read(claims).unwrap().pause(now).as_secs(), seconds, "{claims} at {now}");
        }
    }
}
