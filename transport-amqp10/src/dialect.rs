//! Addresses and features of different brokers.

use std::borrow::Cow;

use postrider_amqp::Version;
use postrider_core::{Address, Capabilities, Error, ErrorKind, Result, amqp_rules};

use crate::{
    address,
    profile::{Broker, Profile},
    replies,
    wire::WireState,
};

/// The first version of RabbitMQ with native AMQP 1.0.
const FIRST_NATIVE: Version = Version { major: 4, minor: 0 };

/// The address prefix of existing queues on RabbitMQ 3.
const V1_QUEUE: &str = "/amq/queue/";

/// How to use a broker.
#[derive(Debug)]
pub(crate) enum Dialect {
    /// RabbitMQ 4 and later.
    RabbitMq(Version),
    Unmanaged(Unmanaged),
}

/// A broker without topology management over AMQP 1.0.
#[derive(Debug)]
pub(crate) struct Unmanaged {
    addresses: Addresses,
    /// See [`Profile::provisioned`].
    pub(crate) is_provisioned: bool,
    trusts_bindings: bool,
    has_anonymous_relay: bool,
}

#[derive(Debug)]
enum Addresses {
    /// "Address v1" of RabbitMQ 3.
    V1,
    Templates {
        /// The parts before and after the name.
        queue: (String, String),
        exchange: String,
    },
}

impl Dialect {
    /// Selects the dialect of a connected broker.
    pub(crate) fn of(profile: &Profile, state: &WireState) -> Result<Self> {
        let version = state.version();
        let broker = profile.broker.unwrap_or(match version {
            Some(version) if version >= FIRST_NATIVE => Broker::RabbitMq,
            Some(_) => Broker::RabbitMq3,
            None => Broker::Generic,
        });
        let addresses = match broker {
            Broker::RabbitMq => {
                let version = version.filter(|version| *version >= FIRST_NATIVE);
                return version.map(Self::RabbitMq).ok_or_else(|| {
                    let product = state.product().unwrap_or("unknown");
                    let why = format!("the broker is not RabbitMQ 4 or later, but '{product}'");
                    Error::new(ErrorKind::Unsupported, "connect", why)
                });
            }
            Broker::RabbitMq3 => Addresses::V1,
            Broker::Generic => Addresses::of(profile),
        };
        Ok(Self::Unmanaged(Unmanaged {
            addresses,
            is_provisioned: profile.provisioned,
            trusts_bindings: profile.trusts_bindings,
            has_anonymous_relay: state.has_anonymous_relay(),
        }))
    }

    /// Zero for brokers without the features of RabbitMQ.
    pub(crate) const fn version(&self) -> Version {
        match self {
            Self::RabbitMq(version) => *version,
            Self::Unmanaged(_) => Version { major: 0, minor: 0 },
        }
    }

    pub(crate) const fn unmanaged(&self) -> Option<&Unmanaged> {
        match self {
            Self::RabbitMq(_) => None,
            Self::Unmanaged(broker) => Some(broker),
        }
    }

    pub(crate) fn capabilities(&self) -> Capabilities {
        let version = match self {
            Self::RabbitMq(version) => version,
            Self::Unmanaged(broker) => return broker.capabilities(),
        };
        let mut capabilities = version.capabilities();
        amqp_rules::restrict_to_amqp10(&mut capabilities);
        capabilities.reply_mode = replies::cheapest_mode(*version);
        capabilities
    }

    /// Others forward the value of the publisher.
    pub(crate) fn sets_first_acquirer(&self) -> bool {
        self.unmanaged().is_none() || self.is_v1()
    }

    /// All returns count towards the delivery limit, but the header omits releases and returns over AMQP 0.9.1.
    pub(crate) fn counts_returns(&self) -> bool {
        matches!(self, Self::RabbitMq(version) if !version.counts_failures_separately())
    }

    /// Whether a quorum queue counts deliveries separately from failures.
    pub(crate) fn counts_acquired(&self) -> bool {
        matches!(self, Self::RabbitMq(version) if version.counts_failures_separately())
    }

    /// Whether one link can send to all addresses.
    pub(crate) const fn has_anonymous_relay(&self) -> bool {
        match self {
            Self::RabbitMq(_) => true,
            Self::Unmanaged(broker) => broker.has_anonymous_relay,
        }
    }

    /// Whether a refused link ends its session, with all other links in it.
    pub(crate) fn refusal_ends_session(&self) -> bool {
        self.is_v1()
    }

    fn is_v1(&self) -> bool {
        self.unmanaged().is_some_and(|broker| matches!(broker.addresses, Addresses::V1))
    }

    /// Whether the broker accepts and drops messages to this address if the queue does not exist.
    pub(crate) fn drops_messages_to_missing(&self, target: &str) -> bool {
        self.is_v1() && target.starts_with(V1_QUEUE)
    }

    pub(crate) fn check(&self, operation: &'static str, address: &Address) -> Result<()> {
        let name = match address.exchange_name() {
            "" => address.routing_key(),
            exchange => exchange,
        };
        if self.is_v1() && name.contains(SLASH) {
            let why = "on RabbitMQ 3, names cannot contain '%2F'";
            let error = Error::new(ErrorKind::Invalid, operation, why);
            return Err(error.with_context("address", address.to_string()));
        }
        Ok(())
    }

    pub(crate) fn queue(&self, name: &str) -> String {
        match self {
            Self::RabbitMq(_) => address::queue(name),
            Self::Unmanaged(broker) => broker.queue(name),
        }
    }

    pub(crate) fn target(&self, address: &Address) -> String {
        match self {
            Self::RabbitMq(_) => address::target(address),
            Self::Unmanaged(broker) => broker.target(address),
        }
    }

    /// The routing key, for brokers without routing keys in addresses.
    pub(crate) fn subject<'a>(&self, address: &'a Address) -> Option<&'a str> {
        let has_subject = self.unmanaged().is_some() && !address.exchange_name().is_empty();
        Some(address.routing_key()).filter(|_| has_subject)
    }

    /// The reply address of a queue. RabbitMQ 4.2 and later converts it for consumers over AMQP 0.9.1. Before, both
    /// protocols use the queue name.
    pub(crate) fn reply_to(&self, queue: &str) -> String {
        match self {
            Self::RabbitMq(version) if !version.converts_reply_addresses() => queue.to_owned(),
            _ => self.queue(queue),
        }
    }

    /// Returns other text unchanged, as a queue name.
    pub(crate) fn queue_of<'a>(&self, address: &'a str) -> Cow<'a, str> {
        match self {
            Self::RabbitMq(_) => address::queue_of(address),
            Self::Unmanaged(broker) => broker.queue_of(address),
        }
    }
}

/// A slash in a name on RabbitMQ 3. Nothing else is encoded, so names cannot contain this text.
const SLASH: &str = "%2F";

/// Encodes a name for RabbitMQ 3, which reads each character as one byte.
fn v1_name(name: &str) -> String {
    name.bytes().map(char::from).collect::<String>().replace('/', SLASH)
}

fn from_v1_name(name: &str) -> Option<String> {
    let name = name.replace(SLASH, "/");
    let bytes = name.chars().map(u8::try_from).collect::<Result<Vec<_>, _>>().ok()?;
    String::from_utf8(bytes).ok()
}

impl Addresses {
    fn of(profile: &Profile) -> Self {
        let queue = profile.queue_address.as_deref().unwrap_or("{queue}");
        let (prefix, suffix) = queue.split_once("{queue}").unwrap_or((queue, ""));
        let exchange = profile.exchange_address.as_deref().unwrap_or("{exchange}");
        Self::Templates {
            queue: (prefix.to_owned(), suffix.to_owned()),
            exchange: exchange.to_owned(),
        }
    }
}

impl Unmanaged {
    fn capabilities(&self) -> Capabilities {
        let mut capabilities = Capabilities::minimal();
        capabilities.bindings = self.trusts_bindings.then_some(true);
        capabilities
    }

    fn queue(&self, name: &str) -> String {
        match &self.addresses {
            Addresses::V1 => format!("{V1_QUEUE}{}", v1_name(name)),
            Addresses::Templates { queue: (prefix, suffix), .. } => {
                format!("{prefix}{name}{suffix}")
            }
        }
    }

    fn target(&self, address: &Address) -> String {
        match (address.exchange_name(), &self.addresses) {
            ("", _) => self.queue(address.routing_key()),
            (exchange, Addresses::V1) => format!("/exchange/{}", v1_name(exchange)),
            // The key first, because the exchange name may contain `{key}`.
            (name, Addresses::Templates { exchange, .. }) => exchange
                .split("{exchange}")
                .map(|part| part.replace("{key}", address.routing_key()))
                .collect::<Vec<_>>()
                .join(name),
        }
    }

    fn queue_of<'a>(&self, address: &'a str) -> Cow<'a, str> {
        let name = match &self.addresses {
            Addresses::V1 => {
                let name = address.strip_prefix(V1_QUEUE).and_then(from_v1_name);
                return name.map_or(Cow::Borrowed(address), Cow::Owned);
            }
            Addresses::Templates { queue: (prefix, suffix), .. } => address
                .strip_prefix(prefix.as_str())
                .and_then(|name| name.strip_suffix(suffix.as_str())),
        };
        Cow::Borrowed(name.unwrap_or(address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dialect(profile: &Profile) -> Dialect {
        Dialect::of(profile, &WireState::new(1)).unwrap()
    }

    #[test]
    fn formats_addresses_by_the_profile() {
        let address = Address::exchange("events", "a.b");
        let plain = dialect(&Profile::default());
        assert_eq!((&*plain.queue("a/b"), &*plain.target(&address)), ("a/b", "events"));
        assert_eq!(plain.subject(&address), Some("a.b"));
        assert_eq!(plain.subject(&Address::queue("q")), None);
        assert_eq!(plain.queue_of("a/b"), "a/b");

        let prefixed = dialect(
            &Profile::default()
                .with_queue_address("queue://{queue}?x")
                .with_exchange_address("topic://{exchange}/{key}"),
        );
        assert_eq!(prefixed.queue("q"), "queue://q?x");
        assert_eq!(prefixed.queue_of("queue://q?x"), "q");
        assert_eq!(prefixed.queue_of("other"), "other");
        assert_eq!(prefixed.target(&address), "topic://events/a.b");
        assert_eq!(prefixed.target(&Address::exchange("{key}", "k")), "topic://{key}/k");

        let v1 = dialect(&Profile::default().with_broker(Broker::RabbitMq3));
        assert_eq!(v1.queue("a/b é%"), "/amq/queue/a%2Fb \u{c3}\u{a9}%");
        assert_eq!(v1.queue_of("/amq/queue/\u{e9}"), "/amq/queue/\u{e9}");
        assert_eq!(v1.queue_of(&v1.queue("a/b é%")), "a/b é%");
        v1.check("publish", &address).unwrap();
        v1.check("publish", &Address::queue("a%2Fb")).unwrap_err();
        assert!(v1.drops_messages_to_missing(&v1.queue("q")));
        assert!(!v1.drops_messages_to_missing(&v1.target(&address)));
        assert_eq!(
            (&*v1.target(&address), v1.subject(&address)),
            ("/exchange/events", Some("a.b"))
        );
    }

    #[test]
    fn treats_unknown_brokers_as_unmanaged() {
        let unknown = dialect(&Profile::default());
        assert!(unknown.unmanaged().is_some() && !unknown.has_anonymous_relay());
        assert_eq!(unknown.capabilities(), Capabilities::minimal());
        let profile = Profile::default().with_broker(Broker::RabbitMq);
        let error = Dialect::of(&profile, &WireState::new(1)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported);
    }
}
