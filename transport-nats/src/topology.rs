//! Plans and declares queues, exchanges and bindings.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use postrider_core::{
    Action, Binding, Difference, Entity, Error, ErrorKind, Exchange, Plan, Queue, QueueKind,
    Result, Step, Target, Topology, sync::lock,
};
use tokio::{sync::mpsc::unbounded_channel, time::sleep};
use tokio_util::sync::CancellationToken;

use crate::{
    export::Export,
    import::Import,
    link::{REQUEST_TIMEOUT, unavailable},
    record::{Arguments, ExchangeRecord, QueueRecord, Record, Source},
    removal::{delete_queue, target_key},
    session::Session,
    streams::{self, Outlet, TOPOLOGY, drops_head},
    temporary::Temporary,
};

fn check_supported(queue: &Queue) -> Result<()> {
    let (argument, what) = match queue {
        Queue { kind: QueueKind::Stream, .. } => ("kind", "stream queues"),
        Queue { max_priority: Some(_), .. } => ("max_priority", "priorities"),
        Queue { exclusive: true, .. } => return Ok(()),
        Queue { max_length: Some(0), .. } | Queue { max_length_bytes: Some(0), .. } => {
            ("max_length", "a maximum length of 0")
        }
        Queue { dead_letter: Some(_), .. } if drops_head(queue) => (
            "overflow",
            "dead-lettering the messages that a full queue drops; let it reject new ones",
        ),
        _ => return Ok(()),
    };
    Err(Error::new(
        ErrorKind::Unsupported,
        "declare",
        format!("the transport 'nats' does not support {what}"),
    )
    .with_context("queue", queue.name.clone())
    .with_context("argument", argument))
}

/// Compares in whole milliseconds, as the arguments are stored.
fn difference(wanted: &Queue, found: &Queue) -> Option<Difference> {
    let mut rounded = Arguments::of(wanted).queue();
    rounded.kind = wanted.kind;
    Difference::of_queues(&rounded, found)
}

fn check_same(wanted: &Queue, found: &Arguments) -> Result<()> {
    difference(wanted, &found.queue())
        .map_or(Ok(()), |it| Err(it.into_error(&Entity::Queue(Box::new(wanted.clone())))))
}

fn missing_end(binding: &Binding) -> Error {
    let why = "the queue or exchange of the binding does not exist; declare it too";
    Error::new(ErrorKind::NotFound, "declare", why).with_context("binding", binding.to_string())
}

/// Returns a queue of the view, unless an operator has deleted its stream.
pub(crate) async fn existing(
    session: &Session,
    operation: &'static str,
    name: &str,
) -> Result<Option<Queue>> {
    let Some(known) = session.known(operation, name)? else { return Ok(None) };
    let exists = known.queue.exclusive
        || streams::find(&session.link, &known.stream)
            .await?
            .is_some_and(|it| it.id() == known.record.id);
    Ok(exists.then(|| known.queue.clone()))
}

/// Idle services declare their bindings again and again. This answer is a sixth of the stream's description.
async fn still_has_stream(session: &Session, name: &str) -> bool {
    let known = session
        .catalog
        .view()
        .queue(name)
        .filter(|it| !it.queue.exclusive && session.catalog.is_quiet(None));
    let Some(known) = known else { return false };
    session.link.next(&known.stream, 1 << 62).await.is_ok()
}

pub(crate) async fn plan(
    session: &Session,
    operation: &'static str,
    topology: &Topology,
) -> Result<Plan> {
    session.catalog.refresh().await?;
    let action = |found: Option<Option<_>>| {
        found.map_or(Action::Create, |it| it.map_or(Action::Keep, Action::Conflict))
    };
    let mut steps = Vec::new();
    for wanted in &topology.exchanges {
        let found =
            session.catalog.view().exchanges.get(&*wanted.name).map(ExchangeRecord::exchange);
        let action = action(found.map(|it| Difference::of_exchanges(wanted, &it)));
        steps.push(Step { entity: Entity::Exchange(wanted.clone()), action });
    }
    for wanted in &topology.queues {
        let action = action(
            existing(session, operation, &wanted.name).await?.map(|it| difference(wanted, &it)),
        );
        if action == Action::Create {
            check_supported(wanted)?;
        }
        steps.push(Step { entity: Entity::Queue(Box::new(wanted.clone())), action });
    }
    // The record of a queue outlives a stream that an operator deletes.
    let mut checked: HashSet<_> = topology.queues.iter().map(|it| &it.name).collect();
    for binding in &topology.bindings {
        if let Target::Queue(name) = &binding.target
            && checked.insert(name)
            && !still_has_stream(session, name).await
            && existing(session, operation, name).await?.is_none()
        {
            return Err(missing_end(binding));
        }
    }
    let view = session.catalog.view();
    let will_exist = |target: &Target| {
        view.sources(target).is_some()
            || match target {
                Target::Queue(name) => topology.queues.iter().any(|it| it.name == *name),
                Target::Exchange(name) => topology.exchanges.iter().any(|it| it.name == *name),
            }
    };
    for wanted in &topology.bindings {
        if !will_exist(&wanted.target) || !will_exist(&Target::Exchange(wanted.exchange.clone())) {
            return Err(missing_end(wanted));
        }
        steps.push(Step {
            entity: Entity::Binding(wanted.clone()),
            action: action(view.has_binding(wanted).then_some(None)),
        });
    }
    Ok(Plan { steps })
}

pub(crate) async fn declare(session: &Arc<Session>, topology: &Topology) -> Result<()> {
    for queue in topology.queues.iter().filter(|it| it.auto_delete) {
        session.flush(&queue.name).await;
    }
    let plan = plan(session, "declare", topology).await?;
    if let Some((entity, difference)) = plan.differences().next() {
        return Err(difference.clone().into_error(entity));
    }
    let mut has_changed = false;
    for Step { entity, action } in &plan.steps {
        match entity {
            Entity::Exchange(exchange) if *action == Action::Create => {
                match declare_exchange(session, exchange).await {
                    Err(error) if error.kind() == ErrorKind::Rejected && may_wait(exchange) => {
                        session.catalog.defer_exchange(exchange).await?;
                    }
                    declared => declared?,
                }
            }
            Entity::Queue(queue)
                if *action == Action::Create || queue.auto_delete || queue.expires.is_some() =>
            {
                declare_queue(session, queue).await?;
            }
            _ => continue,
        }
        has_changed = true;
    }
    if has_changed {
        session.catalog.refresh().await?;
    }
    // The bindings of one target are one write. Targets keep the order of their first binding.
    let mut missing: Vec<_> =
        topology.bindings.iter().filter(|it| !session.catalog.view().has_binding(it)).collect();
    while let Some(&first) = missing.first() {
        let bindings: Vec<_> = missing.extract_if(.., |it| it.target == first.target).collect();
        bind(session, &bindings).await?;
    }
    Ok(())
}

/// Whether an exchange can wait for room in the catalog. An import or export must last once it is declared.
fn may_wait(exchange: &Exchange) -> bool {
    Import::of_exchange(&exchange.name).is_none() && Export::of_exchange(&exchange.name).is_none()
}

async fn declare_exchange(session: &Session, wanted: &Exchange) -> Result<()> {
    let new = Record::Exchange(ExchangeRecord::new(
        wanted,
        format!("{:016x}", session.link.env.random()),
    ));
    let key = session.catalog.exchange_key(&wanted.name);
    let found = session
        .catalog
        .update(&key, |record| _ = record.get_or_insert_with(|| new.clone()))
        .await?;
    let Some(Record::Exchange(found)) = found else { return Ok(()) };
    Difference::of_exchanges(wanted, &found.exchange())
        .map_or(Ok(()), |it| Err(it.into_error(&Entity::Exchange(wanted.clone()))))
}

/// Waits while a queue of that name is being deleted.
async fn declare_queue(session: &Arc<Session>, wanted: &Queue) -> Result<()> {
    let deadline = session.link.env.deadline(REQUEST_TIMEOUT);
    while session.link.env.now() < deadline {
        let is_declared = match wanted.exclusive {
            true => declare_exclusive(session, wanted).await?,
            false => declare_stream(session, wanted).await?,
        };
        if is_declared {
            return Ok(());
        }
        sleep(Duration::from_millis(20)).await;
        session.catalog.refresh().await?;
        session.known("declare", &wanted.name)?;
    }
    Err(unavailable("a queue of this name is still being deleted")
        .with_context("queue", wanted.name.clone()))
}

/// The stream decides between concurrent declarations, and the record follows it. For an operator's stream, the record decides.
async fn declare_stream(session: &Session, wanted: &Queue) -> Result<bool> {
    let (link, catalog) = (&session.link, &session.catalog);
    if catalog.view().queues.get(&*wanted.name).is_some_and(|it| it.record.remover.is_some()) {
        return Ok(false);
    }
    let stream = link.names.queue_stream(&wanted.name);
    let mut config = streams::queue_config(&link.names, wanted);
    if link.url.has_stable_names {
        // A late acknowledgement for an earlier stream of this name then matches no message.
        config["first_seq"] = link.clock.after(Duration::ZERO).timestamp_micros().into();
    }
    let info = streams::ensure(link, &stream, REQUEST_TIMEOUT, config)
        .await
        .map_err(|error| error.with_context("queue", wanted.name.clone()))?;
    let mut new = QueueRecord {
        id: info.id().to_owned(),
        arguments: info.arguments().unwrap_or_else(|| Arguments::of(wanted)),
        ..QueueRecord::default()
    };
    check_same(wanted, &new.arguments)?;
    let is_unused = catalog.view().consumers(&new.id).next().is_none();
    let restarts = is_unused && (wanted.auto_delete || wanted.expires.is_some());
    new.declaration = link.env.random() as u32;
    let key = catalog.queue_key(&new);
    let updating = catalog.update(&key, |record| match record {
        Some(Record::Queue(old))
            if old.remover.is_some()
                || (old.id == new.id && (!restarts || old.arguments != new.arguments)) => {}
        Some(Record::Queue(old)) => {
            **old = QueueRecord { sources: std::mem::take(&mut old.sources), ..new.clone() }
        }
        _ => *record = Some(Record::Queue(Box::new(new.clone()))),
    });
    let is_recorded = match updating.await {
        // A full disk must not keep a service from starting.
        Err(error)
            if error.kind() == ErrorKind::Rejected
                && catalog.view().has_queue(&wanted.name, &new.id) =>
        {
            true
        }
        record => match record? {
            Some(Record::Queue(it)) if it.remover.is_none() => {
                check_same(wanted, &it.arguments).map(|()| true)?
            }
            _ => false,
        },
    };
    Ok(is_recorded && Outlet::of_queue(link, &stream, &new.id).ensure(link).await?.is_some())
}

async fn declare_exclusive(session: &Arc<Session>, wanted: &Queue) -> Result<bool> {
    let (_changing, link) = (session.changing.lock().await, &session.link);
    if let Some(own) = session.temporary(&wanted.name) {
        return check_same(wanted, &Arguments::of(&own.queue)).map(|()| true);
    }
    let (id, owner) = (format!("{:016x}", link.env.random()), Some(link.id.clone()));
    let record = QueueRecord {
        id: id.clone(),
        arguments: Arguments::of(wanted),
        owner,
        ..QueueRecord::default()
    };
    let (key, new) =
        (session.catalog.queue_key(&record), Some(Record::Queue(Box::new(record.clone()))));
    let updating = session.catalog.update(&key, |found| {
        if found.as_ref().is_none_or(|it| it.owner() == Some(&link.id)) {
            found.clone_from(&new);
        }
    });
    if updating.await? != new {
        return Ok(false);
    }
    let messages = link.subscribe(link.names.queue_subject(&wanted.name)).await?;
    let (commands, receiver) = unbounded_channel();
    let own = Arc::new(Temporary {
        id,
        queue: wanted.clone(),
        link: link.clone(),
        router: session.router.clone(),
        reports: session.reports.clone(),
        commands,
        ended: CancellationToken::new(),
        state: Mutex::default(),
    });
    lock(&session.temporary).insert(wanted.name.to_string(), own.clone());
    session.spawn(|session| async move {
        own.run(messages, receiver).await;
        delete_queue(&session, &record, |_| true).await
    });
    Ok(true)
}

/// All `bindings` have the same target.
async fn bind(session: &Session, bindings: &[&Binding]) -> Result<()> {
    let key = target_key(session, "declare", &bindings[0].target)?
        .ok_or_else(|| missing_end(bindings[0]))?;
    let mut ends =
        bindings.iter().map(|it| session.catalog.exchange_key(&it.exchange)).chain([key.clone()]);
    if key.0 == TOPOLOGY && !ends.all(|it| session.catalog.is_stored(&it)) {
        let why =
            "the storage of NATS has no room for a new exchange; empty a queue, or raise its limit";
        return Err(Error::new(ErrorKind::Rejected, "declare", why)
            .with_context("binding", bindings[0].to_string()));
    }
    let mut wanted = Vec::new();
    for &binding in bindings {
        let id = session.catalog.view().exchanges.get(&*binding.exchange).map(|it| it.id.clone());
        wanted.push((binding, Source::new(binding, id.ok_or_else(|| missing_end(binding))?)));
    }
    let updating = session.catalog.update(&key, |record| {
        let Some(sources) = record.as_mut().and_then(Record::sources_mut) else { return };
        for (binding, new) in &wanted {
            match sources.iter_mut().find(|it| it.is(binding)) {
                Some(old) => old.exchange_id.clone_from(&new.exchange_id),
                None => sources.push(new.clone()),
            }
        }
    });
    updating.await?.ok_or_else(|| missing_end(bindings[0]))?;
    for (binding, source) in wanted {
        if session.catalog.view().exchange_of(&source).is_none_or(|it| it.auto_delete) {
            let (key, mark) =
                (session.catalog.exchange_key(&source.exchange), session.link.env.random() as u32);
            let marking = session.catalog.update(&key, |record| {
                if let Some(Record::Exchange(exchange)) = record {
                    exchange.binding = mark;
                }
            });
            let is_same = |record: &Record| matches!(record, Record::Exchange(it) if it.id == source.exchange_id);
            marking.await?.filter(is_same).ok_or_else(|| missing_end(binding))?;
        }
    }
    session.catalog.refresh().await
}
