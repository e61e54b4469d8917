//! Declares and removes exchanges, queues and bindings.

use postrider_core::{
    Action, Binding, Difference, Entity, Error, ErrorKind, Exchange, ExchangeKind, Plan, Queue,
    QueueKind, Step, Target, Topology,
};
use rusqlite::{Params, params};

use super::{
    Tx,
    db::{Db, Outcome, blob},
    routing::Routes,
};
use crate::format;

/// As in RabbitMQ, these always exist.
const PREDECLARED: [(&str, ExchangeKind); 5] = [
    ("amq.direct", ExchangeKind::Direct),
    ("amq.fanout", ExchangeKind::Fanout),
    ("amq.topic", ExchangeKind::Topic),
    ("amq.headers", ExchangeKind::Headers),
    ("amq.match", ExchangeKind::Headers),
];

fn bindings(db: Db<'_>, condition: &str, params: impl Params) -> Outcome<Vec<Binding>> {
    let sql = format!(
        "select exchange, key, to_queue, target, arguments from postrider_broker_bindings where {condition}"
    );
    db.rows(&sql, params, |row| format::decode_binding(row.try_into()?))
}

pub(super) fn bindings_of(db: Db<'_>, exchange: &str) -> Outcome<Vec<Binding>> {
    bindings(db, "exchange = ?1", [exchange])
}

pub(super) fn bindings_with_key(db: Db<'_>, exchange: &str, key: &str) -> Outcome<Vec<Binding>> {
    bindings(db, "exchange = ?1 and key = ?2", [exchange, key])
}

pub(super) fn bindings_to(db: Db<'_>, target: &str, is_queue: bool) -> Outcome<Vec<Binding>> {
    bindings(db, "target = ?1 and to_queue = ?2", params![target, is_queue])
}

const IS_BINDING: &str =
    "exchange = ?1 and key = ?2 and to_queue = ?3 and target = ?4 and arguments = ?5";

fn action<T>(found: Option<T>, difference: impl FnOnce(T) -> Option<Difference>) -> Action {
    found.map_or(Action::Create, |found| difference(found).map_or(Action::Keep, Action::Conflict))
}

impl Tx<'_> {
    pub(crate) fn exchange(&self, name: &str) -> Outcome<Option<Exchange>> {
        if let Some((name, kind)) = PREDECLARED.into_iter().find(|(known, _)| *known == name) {
            return Ok(Some(Exchange::new(name, kind)));
        }
        let sql = "select definition from postrider_broker_exchanges where name = ?1";
        self.db.row(sql, [name], |row| format::decode_exchange(blob(row, 0)?))
    }

    pub(crate) fn queue(&mut self, operation: &'static str, name: &str) -> Outcome<Option<Queue>> {
        Ok(self.accessible(operation, name)?.map(|it| it.spec.clone()))
    }

    pub(crate) fn plan(&mut self, wanted: &Topology) -> Outcome<Plan> {
        wanted.check()?;
        let mut steps = Vec::new();
        for exchange in &wanted.exchanges {
            let action = action(self.exchange(&exchange.name)?, |found| {
                Difference::of_exchanges(exchange, &found)
            });
            steps.push(Step { entity: Entity::Exchange(exchange.clone()), action });
        }
        for queue in &wanted.queues {
            if queue.kind == QueueKind::Stream {
                let error = Error::new(
                    ErrorKind::Unsupported,
                    "declare",
                    "SQLite does not support stream queues",
                );
                return Err(error
                    .with_context("queue", queue.name.clone())
                    .with_context("argument", "kind")
                    .into());
            }
            let action = action(self.queue("plan", &queue.name)?, |found| {
                Difference::of_queues(queue, &found)
            });
            steps.push(Step { entity: Entity::Queue(Box::new(queue.clone())), action });
        }
        for binding in &wanted.bindings {
            if !self.will_exist(&Target::Exchange(binding.exchange.clone()), wanted)?
                || !self.will_exist(&binding.target, wanted)?
            {
                let why = "the queue or exchange of the binding does not exist; declare it too";
                return Err(Error::new(ErrorKind::NotFound, "declare", why)
                    .with_context("binding", binding.to_string())
                    .into());
            }
            let found = bindings(self.db, IS_BINDING, format::encode_binding(binding)?)?.pop();
            steps.push(Step {
                entity: Entity::Binding(binding.clone()),
                action: action(found, |_| None),
            });
        }
        Ok(Plan { steps })
    }

    fn will_exist(&mut self, end: &Target, wanted: &Topology) -> Outcome<bool> {
        Ok(match end {
            Target::Exchange(name) => {
                self.exchange(name)?.is_some() || wanted.exchanges.iter().any(|it| it.name == *name)
            }
            Target::Queue(name) => {
                self.accessible("plan", name)?.is_some()
                    || wanted.queues.iter().any(|it| it.name == *name)
            }
        })
    }

    /// A refusal changes nothing.
    pub(crate) fn declare(&mut self, wanted: &Topology) -> Outcome {
        let (plan, db) = (self.plan(wanted)?, self.db);
        if let Some((entity, difference)) = plan.differences().next() {
            return Err(difference.clone().into_error(entity).into());
        }
        // A topology can repeat its parts.
        for Step { entity, action } in plan.steps {
            match (entity, action) {
                (Entity::Exchange(exchange), Action::Create) => {
                    let sql = "insert or ignore into postrider_broker_exchanges (name, definition) values (?1, ?2)";
                    db.run(sql, params![exchange.name, format::encode_exchange(&exchange)?])?;
                }
                (Entity::Queue(queue), action)
                    if action == Action::Create || queue.expires.is_some() =>
                {
                    let sql = "insert or ignore into postrider_broker_queues (name, definition, owner, used) values (?1, ?2, ?3, ?4)";
                    let owner = queue.exclusive.then_some(self.session);
                    db.run(sql, params![queue.name, format::encode_queue(&queue)?, owner, db.now])?;
                    self.ids.remove(&*queue.name);
                    let id = self.existing("declare", &queue.name)?;
                    self.update(id, |queue| {
                        queue.used = db.now;
                        Ok(())
                    })?;
                }
                (Entity::Binding(binding), Action::Create) => {
                    let sql = "insert or ignore into postrider_broker_bindings (exchange, key, to_queue, target, arguments)
                        values (?1, ?2, ?3, ?4, ?5)";
                    db.run(sql, format::encode_binding(&binding)?)?;
                }
                _ => {}
            }
        }
        self.routes = Routes::default();
        Ok(())
    }

    pub(crate) fn remove(&mut self, unwanted: &Topology) -> Outcome {
        for queue in &unwanted.queues {
            if let Some(id) = self.accessible("remove", &queue.name)?.map(|it| it.id) {
                self.delete_queue(id)?;
            }
        }
        self.unbind(unwanted.bindings.clone())?;
        for exchange in &unwanted.exchanges {
            exchange.check()?;
            let bindings = self.delete_exchange(&exchange.name)?;
            self.unbind(bindings)?;
        }
        Ok(())
    }

    pub(super) fn delete_queue(&mut self, id: i64) -> Outcome {
        self.open(id)?;
        let Some(queue) = self.queues.remove(&id) else { return Ok(()) };
        self.ids.remove(&*queue.spec.name);
        for sql in [
            "delete from postrider_broker_contents where id in (select content from postrider_broker_messages where queue = ?1)",
            "delete from postrider_broker_messages where queue = ?1",
            "delete from postrider_broker_consumers where queue = ?1",
            "delete from postrider_broker_queues where id = ?1",
        ] {
            self.db.run(sql, [id])?;
        }
        let bindings = bindings_to(self.db, &queue.spec.name, true)?;
        self.removed.queues.push(queue.spec);
        self.unbind(bindings)
    }

    /// Returns its bindings, which the caller must remove.
    fn delete_exchange(&mut self, name: &str) -> Outcome<Vec<Binding>> {
        self.removed.exchanges.extend(self.exchange(name)?);
        self.db.run("delete from postrider_broker_exchanges where name = ?1", [name])?;
        self.routes = Routes::default();
        Ok([bindings_of(self.db, name)?, bindings_to(self.db, name, false)?].concat())
    }

    /// Also deletes the auto-delete exchanges that lose their last binding.
    fn unbind(&mut self, mut bindings: Vec<Binding>) -> Outcome {
        while let Some(binding) = bindings.pop() {
            let sql = format!("delete from postrider_broker_bindings where {IS_BINDING}");
            if self.db.run(&sql, format::encode_binding(&binding)?)? == 0 {
                continue;
            }
            let sql = "select 1 from postrider_broker_bindings where exchange = ?1 limit 1";
            if self.exchange(&binding.exchange)?.is_some_and(|it| it.auto_delete)
                && self.db.value::<i64>(sql, [&binding.exchange])?.is_none()
            {
                bindings.extend(self.delete_exchange(&binding.exchange)?);
            }
            self.removed.bindings.push(binding);
        }
        self.routes = Routes::default();
        Ok(())
    }
}
