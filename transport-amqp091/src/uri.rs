//! The options of a URL that only AMQP 0.9.1 has.

use std::str::FromStr;

use lapin::uri::AMQPUri;
use postrider_amqp::{ConnectionUrl, Options};
use postrider_core::{Error, ErrorKind, Result, clamp_setting};

/// A parsed broker URL.
pub(crate) struct Uri {
    /// The settings of the handshake. The host and the scheme are unused, because lapin gets an open socket.
    pub(crate) broker: AMQPUri,
    pub(crate) url: ConnectionUrl,
}

/// Adds the options of the URL to `options`. Errors do not repeat the URL, because it contains a password.
pub(crate) fn parse(text: &str, options: &mut Options) -> Result<Uri> {
    let url = ConnectionUrl::parse(text, "amqp")?;
    let mut broker = AMQPUri { vhost: url.virtual_host.clone(), ..AMQPUri::default() };
    broker.authority.userinfo.username.clone_from(&url.user);
    if let Some(password) = &url.password {
        broker.authority.userinfo.password.clone_from(password);
    }
    let query = &mut broker.query;
    let heartbeat = url.heartbeat.unwrap_or_default().as_secs();
    let heartbeat = clamp_setting("heartbeat in the URL", heartbeat, 0..=u16::MAX.into());
    query.heartbeat = Some(u16::try_from(heartbeat).unwrap_or(u16::MAX));
    for (name, value) in &url.options {
        match &**name {
            "auth_mechanism" => {
                query.auth_mechanism = Some(parsed(name, value, "plain, anonymous or external")?);
            }
            "frame_max" => query.frame_max = Some(parsed(name, value, "a number of bytes")?),
            "channel_max" => query.channel_max = Some(parsed(name, value, "a number up to 65535")?),
            _ => {
                url.set_option(options, (name, value), "auth_mechanism, frame_max, channel_max")?;
            }
        }
    }
    Ok(Uri { broker, url })
}

fn parsed<T: FromStr>(name: &str, value: &str, expected: &str) -> Result<T> {
    value.parse().map_err(|_| {
        Error::new(ErrorKind::Invalid, "connect", format!("{name} in the URL must be {expected}"))
    })
}

#[cfg(test)]
mod tests {
    use lapin::uri::SASLMechanism;

    use super::*;

    fn parse(url: &str) -> Result<Uri> {
        super::parse(url, &mut Options::default())
    }

    #[test]
    fn passes_the_settings_to_lapin() {
        let url =
            "amqp://a,b/a%2Fb?heartbeat=5&frame_max=8192&channel_max=9&auth_mechanism=EXTERNAL";
        let AMQPUri { vhost, query, .. } = parse(url).unwrap().broker;
        assert_eq!((&*vhost, query.heartbeat), ("a/b", Some(5)));
        assert_eq!((query.frame_max, query.channel_max), (Some(8192), Some(9)));
        assert_eq!(query.auth_mechanism, Some(SASLMechanism::External));
        let AMQPUri { vhost, query, .. } = parse("amqp://localhost/").unwrap().broker;
        assert_eq!((&*vhost, query.heartbeat), ("/", Some(30)));
    }

    #[test]
    fn explains_why_an_option_is_invalid() {
        for (option, reason) in [
            ("haertbeat=5", "heartbeat, auth_mechanism, frame_max, channel_max"),
            ("frame_max=large", "frame_max in the URL must be a number"),
            ("channel_max=65536", "up to 65535"),
            ("auth_mechanism=s3cret", "plain, anonymous or external"),
        ] {
            let Err(error) = parse(&format!("amqp://a:s3cret@h?{option}")) else {
                panic!("{option}")
            };
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert!(error.message().contains(reason), "{error}");
            assert!(!format!("{error:?}").contains("s3cret"), "{error:?}");
        }
    }
}
