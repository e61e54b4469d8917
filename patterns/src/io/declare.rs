//! Decides for all patterns whether their topology is created, adopted or only checked.
//!
//! | the queue or exchange | normally | if the topology is provisioned |
//! |---|---|---|
//! | is missing | it is created | an error |
//! | exists with the pattern's arguments | it is kept | it is used |
//! | exists with others, or may not be declared | it is adopted | it is used |
//! | is exclusive or auto-delete | it is created | it is created |

use std::{collections::BTreeMap, fmt::Display};

use postrider_core::{
    Entity, Error, ErrorKind, Escaped, Exchange, ExchangeKind, Existing, Overflow, Queue, Result,
    Topology, Transport, is_reserved_name,
};

use super::adopt::{exchange_lacks, queue_lacks};
use crate::message::Naming;

/// What [`declare`] has found.
#[derive(Debug, Clone, Default)]
pub(crate) struct Declared {
    /// The adopted and provisioned queues, on a broker that can look them up.
    foreign: BTreeMap<String, Existing<Queue>>,
    /// The queues that the broker is known to dead-letter as their pattern wants.
    dead_lettering: Vec<String>,
    /// The known kinds of adopted exchanges.
    kinds: BTreeMap<String, ExchangeKind>,
    /// Resources, each with a guarantee that it lacks.
    lacks: Vec<(String, String)>,
}

impl Declared {
    /// Returns what is known of an adopted or provisioned queue.
    pub(crate) fn foreign_queue(&self, queue: &str) -> Option<&Existing<Queue>> {
        self.foreign.get(queue)
    }

    /// Whether the broker moves a rejected message of this queue to its dead-letter queue.
    pub(crate) fn has_dead_letter_route(&self, queue: &str) -> bool {
        self.dead_lettering.iter().any(|it| it == queue)
    }

    /// Whether an adopted exchange ignores the keys of its bindings.
    pub(crate) fn broadcasts(&self, exchange: &str) -> bool {
        matches!(self.kinds.get(exchange), Some(ExchangeKind::Fanout | ExchangeKind::Headers))
    }

    fn lack(&mut self, kind: &str, name: &str, lacks: impl IntoIterator<Item: Display>) {
        let resource = format!("{kind} '{name}'");
        self.lacks.extend(lacks.into_iter().map(|lack| (resource.clone(), lack.to_string())));
    }

    fn warn(self) -> Self {
        for (resource, lacks) in &self.lacks {
            tracing::warn!(resource, lacks, "existing topology lacks a guarantee");
        }
        self
    }
}

/// Makes the topology of a pattern usable, and warns of each guarantee that its existing parts lack.
///
/// # Errors
///
/// [`ErrorKind::Mismatch`] for a difference that would break the order, a lock or the routing,
/// [`ErrorKind::NotFound`] for missing parts of a provisioned topology, and the errors of [`Transport::declare`].
pub(crate) async fn declare(
    transport: &dyn Transport,
    naming: &Naming,
    topology: &Topology,
) -> Result<Declared> {
    declare_or(transport, naming, topology, &[]).await
}

/// As [`declare`], but an existing queue with the name and the arguments of one of `alternatives` is also the pattern's own.
pub(crate) async fn declare_or(
    transport: &dyn Transport,
    naming: &Naming,
    topology: &Topology,
    alternatives: &[Queue],
) -> Result<Declared> {
    let mut declared = resolve(transport, naming, topology, alternatives).await?;
    // An operator may have left out the exchange or its binding.
    let is_managed = transport.capabilities().topology && !transport.capabilities().provisioned;
    for wanted in topology.queues.iter().filter(|it| is_managed && it.dead_letter.is_some()) {
        let found = declared.foreign_queue(&wanted.name).map_or(Some(wanted), Existing::found);
        if found.is_some_and(|found| found.dead_letter == wanted.dead_letter) {
            declared.dead_lettering.push(wanted.name.to_string());
        }
    }
    Ok(declared.warn())
}

/// As [`declare`] without warnings, for a topology that is also declared elsewhere.
pub(crate) async fn declare_quietly(
    transport: &dyn Transport,
    naming: &Naming,
    topology: &Topology,
) -> Result<()> {
    resolve(transport, naming, topology, &[]).await.map(drop)
}

/// Checks the temporary queue of a `feature` that a pattern can do without. Returns `None`, with a warning, if the
/// topology is provisioned and does not allow it.
pub(crate) fn if_permitted<T>(
    transport: &dyn Transport,
    feature: &str,
    opened: Result<T>,
) -> Result<Option<T>> {
    match opened {
        Err(error)
            if transport.capabilities().provisioned
                && matches!(error.kind(), ErrorKind::Unauthorized | ErrorKind::NotFound) =>
        {
            tracing::warn!(feature, error = %Escaped(&error), "feature disabled");
            Ok(None)
        }
        opened => opened.map(Some),
    }
}

/// Returns the queue without at-least-once dead-lettering. An existing queue in that form also counts as the pattern's own.
fn at_most_once(queue: &Queue) -> Option<Queue> {
    queue.at_least_once_dead_letters.then(|| {
        let mut plain = queue.clone().with_overflow(Overflow::DropHead);
        plain.at_least_once_dead_letters = false;
        plain
    })
}

async fn resolve(
    transport: &dyn Transport,
    naming: &Naming,
    topology: &Topology,
    alternatives: &[Queue],
) -> Result<Declared> {
    let keeps_dead_letters = topology.queues.iter().any(|it| it.at_least_once_dead_letters);
    let resolved = resolve_as_given(transport, naming, topology, alternatives).await;
    if !keeps_dead_letters
        || !resolved.as_ref().is_err_and(|it| it.kind() == ErrorKind::Unsupported)
    {
        return resolved;
    }
    // No capability says whether a broker can keep dead letters.
    let queues = topology.queues.iter().map(|it| at_most_once(it).unwrap_or_else(|| it.clone()));
    let plain = Topology { queues: queues.collect(), ..topology.clone() };
    Box::pin(resolve_as_given(transport, naming, &plain, alternatives)).await
}

async fn resolve_as_given(
    transport: &dyn Transport,
    naming: &Naming,
    topology: &Topology,
    alternatives: &[Queue],
) -> Result<Declared> {
    let capabilities = transport.capabilities();
    let has_reserved = topology.exchanges.iter().any(|it| is_reserved_name(&it.name));
    if !capabilities.topology {
        // Dead letters are sent directly to their queue on such a broker.
        let (mut needed, exchange) = (topology.clone(), naming.dead_letter_exchange());
        needed.exchanges.retain(|it| it.name != exchange && !is_reserved_name(&it.name));
        needed.bindings.retain(|it| it.exchange != exchange);
        transport.declare(&needed).await?;
        return Ok(Declared::default());
    }
    if !capabilities.provisioned && !has_reserved {
        match transport.declare(topology).await {
            Ok(()) => return Ok(Declared::default()),
            Err(error) if is_foreign(&error) => {}
            Err(error) => return Err(error),
        }
    }
    let (declared, is_provisioned) = (Declared::default(), capabilities.provisioned);
    let (rest, missing) = (Topology::new(), Vec::new());
    let adoption =
        Adoption { transport, naming, topology, is_provisioned, declared, rest, missing };
    // Boxed, because this future is part of that of each submitted task.
    Box::pin(adoption.run(alternatives)).await
}

fn is_foreign(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Mismatch | ErrorKind::Unauthorized)
}

/// A transport that cannot read arguments has still reported that they differ.
fn or_hidden<T>(existing: Result<Existing<T>>) -> Result<Existing<T>> {
    match existing {
        Err(error) if error.kind() == ErrorKind::Unsupported => Ok(Existing::Hidden),
        existing => existing,
    }
}

/// Decides for each queue and exchange separately, before anything is created.
struct Adoption<'a> {
    transport: &'a dyn Transport,
    naming: &'a Naming,
    topology: &'a Topology,
    is_provisioned: bool,
    declared: Declared,
    /// What the transport declares afterwards.
    rest: Topology,
    /// The missing parts of a provisioned topology.
    missing: Vec<Entity>,
}

impl Adoption<'_> {
    async fn run(mut self, alternatives: &[Queue]) -> Result<Declared> {
        let Topology { exchanges, queues, bindings } = self.topology;
        self.rest.bindings.clone_from(bindings);
        for (index, exchange) in exchanges.iter().enumerate() {
            if !exchanges[..index].contains(exchange) {
                self.exchange(exchange).await?;
            }
        }
        for queue in queues {
            self.queue(queue, alternatives).await?;
        }
        if !self.missing.is_empty() {
            let names: Vec<_> = self.missing.iter().map(Entity::to_string).collect();
            let why = format!(
                "the topology is provisioned, but lacks the {}; import the definitions of \
                 `postrider topology export`",
                names.join(", the ")
            );
            if queues.is_empty() {
                // The transport then reports a deleted exchange in its health.
                let _missing = self.transport.declare(self.topology).await;
            }
            return Err(Error::new(ErrorKind::NotFound, "declare", why));
        }
        self.transport.declare(&self.rest).await?;
        Ok(self.declared)
    }

    /// Whether `part` is missing, or exists as it is and may be declared.
    async fn is_declarable(&self, part: Topology) -> Result<bool> {
        if self.is_provisioned {
            return Ok(false);
        }
        match self.transport.plan(&part).await {
            Ok(plan) => Ok(plan.differences().next().is_none()),
            Err(error) if is_foreign(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn exchange(&mut self, wanted: &Exchange) -> Result<()> {
        let name = &*wanted.name;
        let is_temporary = wanted.auto_delete || !wanted.durable;
        if is_temporary || self.is_declarable(Topology::new().exchange(wanted.clone())).await? {
            self.rest.exchanges.push(wanted.clone());
            return Ok(());
        }
        let is_for_dead_letters = name == self.naming.dead_letter_exchange();
        match or_hidden(self.transport.adopt_exchange(wanted).await)? {
            Existing::Found(found) => {
                let bindings = self.topology.bindings.iter().filter(|it| it.exchange == name);
                let may_broadcast = name == self.naming.event_exchange();
                let lacks =
                    exchange_lacks(wanted, &found, &bindings.collect::<Vec<_>>(), may_broadcast)?;
                self.declared.lack("exchange", name, lacks);
                self.declared.kinds.insert(name.to_owned(), found.kind);
            }
            Existing::Missing if !self.is_provisioned => {
                self.rest.exchanges.push(wanted.clone());
            }
            // Failed messages are then sent directly to their dead-letter queue.
            Existing::Missing if is_for_dead_letters => {
                self.rest.bindings.retain(|it| it.exchange != name);
                let lack = "existence: messages that the broker dead-letters to it are dropped";
                self.declared.lack("exchange", name, [lack]);
            }
            Existing::Missing => self.missing.push(Entity::Exchange(wanted.clone())),
            // Its arguments keep instances with other partitions apart, so the broker must compare them.
            _ if wanted.alternate.is_some() => self.rest.exchanges.push(wanted.clone()),
            _ => {}
        }
        Ok(())
    }

    async fn queue(&mut self, wanted: &Queue, alternatives: &[Queue]) -> Result<()> {
        let name = &*wanted.name;
        let is_temporary = wanted.exclusive || wanted.auto_delete;
        let plain = at_most_once(wanted);
        for own in [wanted]
            .into_iter()
            .chain(&plain)
            .chain(alternatives.iter().filter(|it| it.name == name))
        {
            if is_temporary || self.is_declarable(Topology::new().queue(own.clone())).await? {
                self.rest.queues.push(own.clone());
                return Ok(());
            }
        }
        let is_provisioned = self.is_provisioned;
        let existing = or_hidden(self.transport.adopt_queue(wanted).await)?;
        let lacks = match &existing {
            Existing::Found(found) if alternatives.contains(found) => Vec::new(),
            Existing::Found(found) => queue_lacks(wanted, found, self.transport.capabilities())?,
            Existing::Missing if is_provisioned => {
                self.missing.push(Entity::Queue(Box::new(wanted.clone())));
                return Ok(());
            }
            _ if is_provisioned => Vec::from_iter(wanted.single_active_consumer.then(|| {
                "a check of its single active consumer, without which it keeps no order".to_owned()
            })),
            Existing::Hidden if !wanted.single_active_consumer => {
                vec![
                    "known arguments: they may differ from the options, but cannot be read"
                        .to_owned(),
                ]
            }
            _ => {
                self.rest.queues.push(wanted.clone());
                return Ok(());
            }
        };
        self.declared.lack("queue", name, lacks);
        self.declared.foreign.insert(name.to_owned(), existing);
        Ok(())
    }
}
