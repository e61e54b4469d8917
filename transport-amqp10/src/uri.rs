//! Broker URLs: `amqp10://user:password@host:port/vhost?heartbeat=10`.

use std::{borrow::Cow, time::Duration};

use percent_encoding::percent_decode_str;
use postrider_amqp::{BrokerUrl, Options, escaping_error, lowercase_scheme, set_option};
use postrider_core::{Error, ErrorKind, Result};
use url::{Host, Url};

use crate::profile::{Broker, Profile};

const DEFAULT_HEARTBEAT: Duration = Duration::from_secs(30);

/// The client library announces half of the heartbeat as its idle timeout. Brokers refuse less than one second.
const MIN_HEARTBEAT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mechanism {
    Plain,
    Anonymous,
    External,
}

/// A parsed broker URL.
pub(crate) struct Uri {
    pub(crate) url: BrokerUrl,
    pub(crate) user: String,
    pub(crate) password: String,
    pub(crate) mechanism: Mechanism,
    /// `None` for the default of the broker.
    pub(crate) virtual_host: Option<String>,
    pub(crate) heartbeat: Duration,
    pub(crate) profile: Profile,
}

fn invalid(why: &'static str) -> Error {
    Error::new(ErrorKind::Invalid, "connect", why)
}

fn decoded(text: &str) -> Result<Cow<'_, str>> {
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map_err(|_| invalid("names in the URL must be percent-encoded UTF-8"))
}

/// Adds the options of the URL to `options`. Errors do not repeat the URL, because it contains a password.
pub(crate) fn parse(text: &str, options: &mut Options) -> Result<Uri> {
    const FORM: &str = "the URL must have the form amqp10://user:password@host:port/vhost";
    let text = &*lowercase_scheme(text);
    let is_encrypted = match text.split_once("://") {
        Some(("amqp10", _)) => false,
        Some(("amqp10s", _)) => true,
        _ => return Err(invalid(FORM)),
    };
    if let Some(why) = escaping_error(text) {
        return Err(invalid(why));
    }
    let url = Url::parse(text).map_err(|_| invalid(BrokerUrl::INVALID))?;
    let host = match url.host() {
        Some(Host::Ipv6(address)) => address.to_string(),
        Some(host) => host.to_string(),
        None => return Err(invalid(FORM)),
    };
    let (user, password) = match url.username() {
        "" => ("guest".to_owned(), "guest".to_owned()),
        user => {
            let password = decoded(url.password().unwrap_or_default())?;
            (decoded(user)?.into_owned(), password.into_owned())
        }
    };
    let virtual_host = decoded(url.path().strip_prefix('/').unwrap_or_default())?.into_owned();
    let virtual_host = Some(virtual_host).filter(|name| !name.is_empty() && name != "/");
    let path = if virtual_host.is_some() { url.path() } else { "" };
    let redacted = BrokerUrl::redact(url.scheme(), url.username(), &host, url.port(), path);
    let mut uri = Uri {
        url: BrokerUrl {
            host,
            port: url.port().unwrap_or(if is_encrypted { 5671 } else { 5672 }),
            is_encrypted,
            redacted,
        },
        user,
        password,
        mechanism: Mechanism::Plain,
        virtual_host,
        heartbeat: DEFAULT_HEARTBEAT,
        profile: Profile::default(),
    };
    for (option, value) in url.query_pairs() {
        uri.set_option(&option, &value, options)?;
    }
    Ok(uri)
}

impl Uri {
    fn set_option(&mut self, option: &str, value: &str, options: &mut Options) -> Result<()> {
        match option {
            "heartbeat" => {
                let seconds = value.parse::<u32>();
                let seconds = seconds.map_err(|_| invalid("the heartbeat must be a number"))?;
                self.heartbeat = Duration::from_secs(seconds.into());
                if self.heartbeat < MIN_HEARTBEAT {
                    return Err(invalid("the heartbeat must be at least 2 seconds"));
                }
            }
            "auth_mechanism" => {
                self.mechanism = match value.to_ascii_lowercase().as_str() {
                    "plain" => Mechanism::Plain,
                    "anonymous" => Mechanism::Anonymous,
                    "external" => Mechanism::External,
                    _ => {
                        return Err(invalid("auth_mechanism must be plain, anonymous or external"));
                    }
                };
            }
            "profile" => {
                self.profile.broker = Some(match value {
                    "rabbitmq" => Broker::RabbitMq,
                    "rabbitmq3" => Broker::RabbitMq3,
                    "generic" => Broker::Generic,
                    _ => return Err(invalid("profile must be rabbitmq, rabbitmq3 or generic")),
                });
            }
            "queue_address" => self.profile.queue_address = Some(value.to_owned()),
            "exchange_address" => self.profile.exchange_address = Some(value.to_owned()),
            "bindings" if value == "trusted" => self.profile.trusts_bindings = true,
            "bindings" => return Err(invalid("bindings must be trusted or omitted")),
            "topology" if value == "provisioned" => self.profile.provisioned = true,
            "topology" => return Err(invalid("topology must be provisioned or omitted")),
            _ => {
                const OTHERS: &str = "heartbeat, auth_mechanism, profile, topology, bindings, \
                     queue_address, exchange_address";
                set_option(options, &self.url, (option, value), OTHERS)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> Result<Uri> {
        super::parse(url, &mut Options::default())
    }

    #[test]
    fn options_in_the_url_take_precedence() {
        let mut options = Options::default().with_name("shop");
        let url = "amqp10://a?connection_name=a%20b&wait_for_broker=60&connection_timeout=500";
        super::parse(url, &mut options).unwrap();
        assert_eq!(options.name.as_deref(), Some("a b"));
        assert_eq!(options.wait_for_broker, Duration::from_secs(60));
        assert_eq!(options.connect_timeout, Duration::from_millis(500));
    }

    #[test]
    fn never_shows_a_password() {
        let uri = parse("amqp10://anna:s3cret@broker:5673/a%2Fb?heartbeat=5").unwrap();
        assert_eq!(uri.url.redacted, "amqp10://anna@broker:5673/a%2Fb");
        assert_eq!((&*uri.user, &*uri.password), ("anna", "s3cret"));
        assert_eq!(uri.virtual_host.as_deref(), Some("a/b"));
        assert_eq!(uri.heartbeat, Duration::from_secs(5));
        for url in [
            "amqp10://anna:s3cret@host:port",
            "http://anna:s3cret@host",
            "amqp10://a:s3cret@[",
            "amqp10://a:s3cret@host?heartbeat=1",
            "amqp10://a:s3cret@host?haertbeat=5",
        ] {
            let Err(error) = parse(url) else { panic!("{url}") };
            assert!(!format!("{error} {error:?}").contains("s3cret"), "{error:?}");
        }
    }

    #[test]
    fn explains_why_a_url_is_invalid() {
        for (url, reason) in [
            ("amqp10://:s3cret@host", "no user"),
            ("amqp10://anna:s3cret/1@host", "percent-encode"),
            ("amqp10://anna:1/s3cret@host", "percent-encode"),
            ("amqp10://anna:s3cret#1@host", "percent-encode"),
            ("amqp10://anna:s3cret@host?haertbeat=5", "exchange_address"),
            ("amqp10://anna:s3cret@host?wait_for_broker=1m", "number"),
            ("amqp10://anna:s3cret@host?ca_certificate=ca.pem", "amqp10s://"),
        ] {
            let Err(error) = parse(url) else { panic!("{url}") };
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert!(error.message().contains(reason), "{error}");
            assert!(!format!("{error} {error:?}").contains("s3cret"), "{error:?}");
        }
        let uri = parse("AMQP10S://anna:p@ss@host").unwrap();
        assert_eq!((&*uri.password, uri.url.is_encrypted), ("p@ss", true));
        assert_eq!(uri.url.redacted, "amqp10s://anna@host");
    }

    #[test]
    fn reads_the_profile_from_options() {
        let text = "amqp10://h?profile=generic&topology=provisioned&queue_address=q/%7Bqueue%7D\
                    &exchange_address={exchange}";
        let expected = Profile::default()
            .with_broker(Broker::Generic)
            .with_queue_address("q/{queue}")
            .with_exchange_address("{exchange}")
            .provisioned();
        assert_eq!(parse(text).unwrap().profile, expected);
        assert_eq!(parse("amqp10://h").unwrap().profile, Profile::default());
        for url in
            ["amqp10://h?profile=kafka", "amqp10://h?topology=yes", "amqp10://h?bindings=yes"]
        {
            assert!(parse(url).is_err(), "{url}");
        }
    }

    #[test]
    fn uses_defaults_for_missing_parts() {
        let uri = parse("amqp10://localhost").unwrap();
        assert_eq!((uri.url.port, &*uri.user, uri.virtual_host), (5672, "guest", None));
        let uri = parse("amqp10s://anna:x@[::1]/%2f").unwrap();
        assert_eq!((&*uri.url.host, uri.url.port, uri.virtual_host), ("::1", 5671, None));
        assert_eq!(uri.url.redacted, "amqp10s://anna@[::1]");
    }
}
