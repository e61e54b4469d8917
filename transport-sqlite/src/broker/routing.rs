//! Brings published messages and dead letters to their queues.

use std::{collections::HashMap, rc::Rc};

use chrono::DateTime;
use postrider_core::{
    Binding, Envelope, Exchange, ExchangeKind, Target, Verdict, deaths::DeathHistory, matching,
};

use super::{
    Tx,
    db::Outcome,
    entry::Content,
    queue::Dead,
    topology::{bindings_of, bindings_with_key},
};

/// What a transaction has read about exchanges.
#[derive(Default)]
pub(super) struct Routes {
    exchanges: HashMap<String, Option<Rc<Exchange>>>,
    bindings: HashMap<String, Rc<[Binding]>>,
}

impl Tx<'_> {
    pub(crate) fn publish(&mut self, envelope: &Envelope) -> Outcome<Verdict> {
        let exchange = envelope.address.exchange_name();
        if !exchange.is_empty() {
            match self.cached_exchange(exchange)? {
                None => {
                    return Ok(Verdict::Rejected(
                        format!("there is no exchange '{exchange}'").into(),
                    ));
                }
                Some(it) if it.internal => {
                    return Ok(Verdict::Rejected("clients cannot publish to this exchange".into()));
                }
                Some(_) => {}
            }
        }
        let mut verdict = Verdict::Unroutable;
        for id in self.route(envelope)? {
            self.update(id, |queue| {
                if queue.refuses(envelope) {
                    verdict =
                        Verdict::Rejected(format!("queue '{}' is full", queue.spec.name).into());
                    return Ok(());
                } else if verdict == Verdict::Unroutable {
                    verdict = Verdict::Accepted;
                }
                queue.admit(envelope, None)
            })?;
        }
        Ok(verdict)
    }

    fn cached_exchange(&mut self, name: &str) -> Outcome<Option<Rc<Exchange>>> {
        if let Some(known) = self.routes.exchanges.get(name) {
            return Ok(known.clone());
        }
        let exchange = self.exchange(name)?.map(Rc::new);
        self.routes.exchanges.insert(name.to_owned(), exchange.clone());
        Ok(exchange)
    }

    /// Returns the bindings that may match a key.
    fn candidates(&mut self, exchange: &Exchange, key: &str) -> Outcome<Rc<[Binding]>> {
        if exchange.kind == ExchangeKind::Direct {
            return Ok(bindings_with_key(self.db, &exchange.name, key)?.into());
        }
        if let Some(known) = self.routes.bindings.get(&*exchange.name) {
            return Ok(Rc::clone(known));
        }
        let bindings: Rc<[_]> = bindings_of(self.db, &exchange.name)?.into();
        self.routes.bindings.insert(exchange.name.to_string(), Rc::clone(&bindings));
        Ok(bindings)
    }

    /// Returns the IDs of the queues of a message, each once.
    fn route(&mut self, Envelope { address, message, .. }: &Envelope) -> Outcome<Vec<i64>> {
        let (mut queues, key) = (Vec::new(), address.routing_key());
        if address.exchange_name().is_empty() {
            return Ok(self.queue_id(key)?.into_iter().collect());
        }
        let (mut exchanges, mut visited) = (vec![address.exchange_name().to_owned()], 0);
        while let Some(name) = exchanges.get(visited) {
            visited += 1;
            let Some(exchange) = self.cached_exchange(name)? else { continue };
            let bindings = self.candidates(&exchange, key)?;
            let matches = |binding: &&Binding| {
                matching::matches(exchange.kind, binding, key, &message.headers)
            };
            let mut targets: Vec<_> =
                bindings.iter().filter(matches).map(|it| it.target.clone()).collect();
            if targets.is_empty() {
                targets.extend(exchange.alternate.clone().map(Target::Exchange));
            }
            for target in targets {
                match target {
                    Target::Queue(name) => queues.extend(self.queue_id(&name)?),
                    Target::Exchange(name) if exchanges.iter().any(|known| *known == name) => {}
                    Target::Exchange(name) => exchanges.push(name.into_owned()),
                }
            }
        }
        queues.sort_unstable();
        queues.dedup();
        Ok(queues)
    }

    /// Forwards the dead letters so far, and those that they push out of other queues.
    pub(super) fn forward(&mut self) -> Outcome {
        while let Some((source, dead)) = self.dead.pop_front() {
            self.forward_one(source, dead)?;
        }
        Ok(())
    }

    /// As in RabbitMQ, a dead letter that no queue takes is dropped, unless its own queue keeps it.
    fn forward_one(&mut self, source: i64, Dead { mut entry, cause }: Dead) -> Outcome {
        let db = self.db;
        let spec = self.open(source)?.map(|it| it.spec.clone());
        let Some((spec, target)) =
            spec.as_ref().and_then(|it| Some((it, it.dead_letter.as_ref()?)))
        else {
            return entry.delete_content(db);
        };
        let Some(Content { mut envelope, deaths, .. }) = entry.read_content(db, &spec.name)? else {
            return Ok(());
        };
        let (mut deaths, is_new): (DeathHistory, _) = (deaths.unwrap_or_default(), cause.is_some());
        if let Some((reason, text)) = cause {
            deaths.failures = entry.failures;
            let now = DateTime::from_timestamp_micros(db.now).unwrap_or_default();
            envelope = deaths.dead_letter(&envelope, &spec.name, target, reason, text, now);
        }
        let (mut targets, mut is_refused) = (Vec::new(), false);
        for id in self.route(&envelope)? {
            match self.open(id)?.filter(|it| !deaths.is_cycle(&it.spec.name)) {
                Some(queue) if queue.refuses(&envelope) => is_refused = true,
                Some(_) => targets.push(id),
                None => {}
            }
        }
        // All queues take it together, so that none receives it twice.
        if spec.at_least_once_dead_letters && (is_refused || targets.is_empty()) {
            if is_new {
                entry.delete_content(db)?;
                entry.content = Content::insert(db, &envelope, Some(&deaths))?;
            }
            return self.change(source, |queue| queue.keep(&entry)).map(drop);
        }
        entry.delete_content(db)?;
        for id in targets {
            self.change(id, |queue| queue.admit(&envelope, Some(&deaths)))?;
        }
        Ok(())
    }
}
