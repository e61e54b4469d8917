//! The options of a URL that only AMQP 1.0 has.

use std::time::Duration;

use postrider_amqp::{ConnectionUrl, Options};
use postrider_core::{Error, ErrorKind, Result, clamp_setting};

use crate::profile::{Broker, Profile};

/// The client library announces half of the heartbeat as its idle timeout. Brokers refuse less than one second.
const MIN_HEARTBEAT: Duration = Duration::from_secs(2);

/// The idle timeout has 32 bits.
const MAX_HEARTBEAT: Duration = Duration::from_millis(u32::MAX as u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mechanism {
    Plain,
    Anonymous,
    External,
}

/// A parsed broker URL.
pub(crate) struct Uri {
    pub(crate) url: ConnectionUrl,
    pub(crate) mechanism: Mechanism,
    pub(crate) profile: Profile,
}

fn invalid(why: &'static str) -> Error {
    Error::new(ErrorKind::Invalid, "connect", why)
}

/// Adds the options of the URL to `options`. Errors do not repeat the URL, because it contains a password.
pub(crate) fn parse(text: &str, options: &mut Options) -> Result<Uri> {
    let url = ConnectionUrl::parse(text, "amqp10")?;
    let mut uri = Uri { url, mechanism: Mechanism::Plain, profile: Profile::default() };
    for (option, value) in uri.url.options.clone() {
        uri.set_option(&option, &value, options)?;
    }
    Ok(uri)
}

impl Uri {
    pub(crate) fn heartbeat(&self) -> Option<Duration> {
        self.url.heartbeat.map(|heartbeat| {
            clamp_setting("heartbeat in the URL", heartbeat, MIN_HEARTBEAT..=MAX_HEARTBEAT)
        })
    }

    fn set_option(&mut self, option: &str, value: &str, options: &mut Options) -> Result<()> {
        match option {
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
            "topology" if value == "provisioned" => {
                (self.profile.provisioned, options.provisioned) = (true, true);
            }
            _ => {
                const OTHERS: &str = "auth_mechanism, profile, bindings, \
                     queue_address, exchange_address";
                self.url.set_option(options, (option, value), OTHERS)?;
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
    fn raises_a_heartbeat_that_brokers_refuse() {
        for (seconds, expected) in [(0, None), (1, Some(2)), (5, Some(5))] {
            let uri = parse(&format!("amqp10://h?heartbeat={seconds}")).unwrap();
            assert_eq!(uri.heartbeat(), expected.map(Duration::from_secs));
        }
    }

    #[test]
    fn lists_the_valid_options_after_an_unknown_one() {
        let Err(error) = parse("amqp10://h?haertbeat=5") else { panic!("it is accepted") };
        assert!(error.message().contains("heartbeat, auth_mechanism, profile"), "{error}");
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
}
