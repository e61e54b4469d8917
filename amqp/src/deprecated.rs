//! Names of 0.1.0. `docs/upgrading.md` lists their replacements.
//!
//! The crate `postrider-rabbitmq` exports them. They are here because they need private items.

#![allow(deprecated, reason = "old names refer to each other")]

use std::{any::Any, fmt, panic::RefUnwindSafe, sync::Arc, time::Duration};

use postrider_core::{Queue, Result, Topology, sync::WeakList};

use crate::{Options, TopologyRecord, Version, record, url};

/// The `Profile` of the AMQP 1.0 transport, which depends on this crate.
pub trait AnyProfile: Any + fmt::Debug + Send + Sync + RefUnwindSafe {}

/// Returns the argument of `Options::with_profile`.
pub fn profile<P: AnyProfile>(options: &Options) -> Option<&P> {
    let profile: &dyn Any = options.profile.as_deref()?;
    profile.downcast_ref()
}

impl Options {
    #[doc(hidden)]
    #[deprecated(note = "use `with_max_reconnect_pause`")]
    pub const fn with_reconnect_pause(self, pause: Duration) -> Self {
        self.with_max_reconnect_pause(pause)
    }

    #[doc(hidden)]
    #[deprecated(note = "use `Amqp10::connect_to`")]
    pub fn with_profile(mut self, profile: impl AnyProfile) -> Self {
        self.profile = Some(Arc::new(profile));
        self
    }
}

impl Version {
    #[doc(hidden)]
    #[deprecated(note = "use `counts_failures_separately`")]
    pub const fn counts_failures_apart(self) -> bool {
        self.counts_failures_separately()
    }

    #[doc(hidden)]
    #[deprecated(note = "compare the version with 4.1")]
    pub const fn has_temporary_queues(self) -> bool {
        self.major > 4 || (self.major == 4 && self.minor >= 1)
    }
}

#[doc(hidden)]
#[deprecated(note = "`AmqpTransport` restores the topology")]
#[derive(Debug, Default)]
pub struct Record(TopologyRecord);

impl Record {
    pub fn add(&mut self, topology: &Topology) {
        self.0.add(topology);
    }

    pub fn wants_pruning(&self) -> bool {
        self.0.needs_pruning()
    }

    pub fn note_pruned(&mut self) {
        self.0.set_pruned();
    }

    pub fn remove(&mut self, topology: &Topology) {
        self.0.remove(topology);
    }

    pub fn forget_exchange(&mut self, name: &str) {
        self.0.remove_exchange(name);
    }

    pub fn forget_queue(&mut self, name: &str) {
        self.0.remove_queue(name);
    }

    pub fn queue(&self, name: &str) -> Option<&Queue> {
        self.0.queue(name)
    }

    pub const fn topology(&self) -> &Topology {
        self.0.topology()
    }
}

#[doc(hidden)]
#[deprecated(note = "`AmqpTransport` tracks its consumers and publishers")]
#[derive(Debug)]
pub struct Roster<T>(WeakList<T>);

impl<T> Default for Roster<T> {
    fn default() -> Self {
        Self(WeakList::default())
    }
}

impl<T> Roster<T> {
    pub fn enter(&self, member: &Arc<T>) {
        self.0.add(member);
    }

    pub fn alive(&self) -> Vec<Arc<T>> {
        self.0.alive()
    }
}

#[doc(hidden)]
#[deprecated(note = "`AmqpTransport` restores the topology")]
pub const fn queue_goes_by_itself(queue: &Queue) -> bool {
    record::is_temporary_queue(queue)
}

#[doc(hidden)]
#[deprecated(note = "connecting checks the name")]
pub fn check_connection_name(name: &str) -> Result<()> {
    url::check_connection_name(name)
}

#[doc(hidden)]
#[deprecated(note = "`AmqpTransport` delays messages")]
pub mod delay {
    use std::{sync::Arc, time::Duration};

    use chrono::{DateTime, Utc};
    use postrider_core::{
        Address, Capabilities, DeadLetter, DeliveryInfo, Env, Envelope, Overflow, Queue,
    };
    use uuid::Uuid;

    pub use crate::delay::{
        Counts, DELIVERY_TIME, FIRST_FAILED, remove_delay_deaths as hide_deaths, take_count,
        take_counts, take_first_failed, was_delayed as has_waited,
    };
    use crate::{
        Argument, Delivered,
        delay::{
            headers::PREFIX,
            levels,
            retry::{Retry, retry},
        },
    };

    pub const LONGEST: Duration = Duration::from_secs(47 * 24 * 60 * 60);
    pub const STRATEGY: (&str, Argument) = levels::STRATEGY;

    #[derive(Debug)]
    pub enum Retried {
        Again(Envelope),
        Dead(Envelope),
        Gone,
    }

    pub fn rung(address: &Address, delay: Duration) -> Option<Queue> {
        let millis = u64::from(u32::try_from(delay.as_nanos().div_ceil(1_000_000)).ok()?).max(1);
        let ttl = millis.next_multiple_of((millis / 64).next_power_of_two());
        // The queue expires a fixed time after its creation, so each period has its own.
        let period = (ttl / 4).clamp(600_000, 86_400_000);
        let expires = u32::try_from(ttl + period + 1_200_000).ok()?;
        let number = Env::system().timestamp().timestamp().unsigned_abs() / (period / 1_000);
        let (exchange, key) =
            (address.exchange_name().to_owned(), address.routing_key().to_owned());
        let id = Uuid::new_v5(&Uuid::NAMESPACE_OID, format!("{exchange}\0{key}").as_bytes());
        let queue = Queue::durable(format!("{PREFIX}{ttl}.{number}.{}", id.simple()))
            .with_message_ttl(Duration::from_millis(ttl))
            .with_expires(Duration::from_millis(expires.into()))
            .with_overflow(Overflow::RejectPublish);
        Some(queue.with_dead_letter(DeadLetter::to(exchange).with_routing_key(key)))
    }

    pub fn retried(
        queue: Option<&Queue>,
        envelope: &Envelope,
        info: &DeliveryInfo,
        after: Duration,
        now: DateTime<Utc>,
    ) -> Retried {
        let delivered = Delivered { envelope: Arc::new(envelope.clone()), info: info.clone() };
        let mut capabilities = Capabilities::minimal();
        capabilities.nested_headers = true;
        match retry(queue, &delivered, after.min(LONGEST), now, &capabilities) {
            Retry::Copy(copy) => Retried::Again(copy),
            Retry::DeadLetter(letter) => Retried::Dead(letter),
            Retry::Drop => Retried::Gone,
        }
    }
}

#[cfg(feature = "tls")]
#[doc(hidden)]
#[deprecated(note = "use `postrider_amqp::Encryption`")]
pub mod encryption {
    use std::{io, sync::Arc};

    use postrider_core::{ErrorKind, Result};
    use rustls::{ClientConfig, pki_types::ServerName};

    use crate::{Tls, encryption};

    pub fn client_config(tls: &Tls) -> Result<Arc<ClientConfig>> {
        encryption::client_config(tls)
    }

    pub fn server_name(host: &str) -> Result<ServerName<'static>> {
        encryption::server_name(host)
    }

    pub fn explain(error: &io::Error) -> Option<(ErrorKind, String)> {
        encryption::explain(error)
    }
}
