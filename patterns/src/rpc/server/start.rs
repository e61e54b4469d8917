//! Opens the queues of a server, and starts its consume loop.

use std::{collections::BTreeMap, future::ready, sync::Arc, time::Duration};

use futures_util::{StreamExt, future::try_join_all, stream};
use postrider_core::{
    Consumer, ConsumerOptions, Error, ErrorKind, Escaped, PublisherOptions, Result, Topology,
    Transport,
};
use tokio_util::sync::CancellationToken;

use super::{
    MAX_WAITING, RpcServer,
    active_calls::{self, ActiveCalls},
    crowd::Crowd,
    processor::Processor,
    reply_publisher::ReplyPublisher,
    withdraw,
};
use crate::{
    background::spawn_until,
    consumer::{Counters, DeadLetterWriter, FailedRequests, RequestQueue, Runner, Running},
    idempotency::{
        DurableIdempotencyStore, IdempotencyStore, InMemoryIdempotencyStore, Reaches, of_tenant,
    },
    io::{Need, if_permitted, keep_bound},
    message::Naming,
    middleware::Defaults,
    rpc::{Bus, control::Instance, owners::Owners, unconfirmed, withdraw::Withdraw},
    store::Tenant,
    version::{Accepts, Versions},
};

const CONTROL_PREFETCH: u16 = 1_000;

impl RpcServer {
    /// Declares the queues and exchanges of the service, and starts to handle requests.
    ///
    /// Cancellation safe: if the future is dropped, declared queues remain until they expire or the
    /// connection is closed.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::Invalid`] if there are no methods, if a method was added twice, if a middleware
    ///   was added twice but [must not be](crate::Middleware::resource_id), or if an option is out of range
    /// - [`ErrorKind::Mismatch`] if another service of the store has a command with the same name, for another type of entity
    /// - the errors of [`Transport::declare`], [`Transport::publisher`] and [`Transport::consumer`]
    pub async fn start(mut self, transport: &Arc<dyn Transport>) -> Result<Running> {
        let defaults = Defaults::of(transport);
        self.check(&defaults)?;
        let Defaults { naming, limits, middleware, .. } = &defaults;
        self.check_store()?;
        let (durable_keys, failed_requests) =
            (self.durable_keys(transport), self.failed_requests(transport));
        self.idempotency_store = match &durable_keys {
            Some(keys) => Some(Arc::new(keys.clone())),
            None => self.idempotency_store.map(|store| of_tenant(store, &Tenant::of(transport))),
        };
        let idempotency_store =
            self.idempotency_store.clone().unwrap_or_else(|| self.keys_in_memory());
        let (label, store) = (self.label(naming), idempotency_store.backing_store());
        let id = transport.env().new_id().to_string();
        match self.bus {
            Some(_) => {
                Need::BUS_HANDLER.check(&**transport)?;
                Need::bindings("a command or query handler").check(&**transport)?;
            }
            None => Need::RPC_SERVER.check(&**transport)?,
        }
        let handlers = self.methods.entries().iter().map(|(accepts, _)| accepts).collect();
        let of_commands = self.store.clone().filter(|_| self.bus == Some(Bus::Commands));
        let owners = Owners::start(of_commands, &self.service, handlers).await?;
        let names: Vec<_> = self.queues(naming).into_keys().collect();
        let (crowds, door) = (self.crowds(naming), self.door(naming));
        let topologies = self.shared_topologies(naming);
        // Together, because each waits for a node that is down.
        let queues = topologies.iter().map(|it| RequestQueue::declare(transport, naming, it));
        let queues = try_join_all(queues).await?;
        let mut instance = Instance::new(naming, &self.service, id);
        let instance_queues = self.open_instance(transport, naming, &mut instance).await?;
        let publisher = transport.publisher(PublisherOptions::default()).await?;
        let unconfirmed = unconfirmed::publisher(&**transport, self.confirms).await?;
        let counters = Arc::new(Counters::on(&**transport, &label));
        let (calls, ended) = (Arc::new(ActiveCalls::default()), CancellationToken::new());
        let control = ended.clone().drop_guard();
        if let Some(bus) = self.bus {
            spawn_until(ended.clone(), Arc::clone(&owners).renew());
            let watch = defaults.watch(transport, &bus.exchange(naming));
            let topology = topologies.into_iter().fold(Topology::new(), Topology::and);
            keep_bound(transport, watch, topology, defaults.check_interval(), &ended).await;
        }
        if self.bus != Some(Bus::Queries) {
            let keys = (Arc::clone(&idempotency_store), self.idempotency_store.is_some());
            let method = withdraw::method(&self.service, self.bus, keys, &owners, &self.methods);
            self = self.add(Accepts::of(Versions::<Withdraw>::of_request()), method);
        }
        let broadcast = match instance_queues {
            Some(queues) => Self::serve_instance(queues, &calls, ended),
            None => Consumer::new(stream::empty()),
        };
        // Last, because clients send requests as soon as the queue has a consumer.
        let requests = queues.into_iter().map(|it| it.consume(self.settings.options(), &counters));
        let mut consumers = try_join_all(requests).await?;
        consumers.extend(crowds.iter().map(|(queue, crowd)| crowd.consumer(transport, queue)));
        consumers.push(broadcast);
        let writer = |queue: &String| {
            DeadLetterWriter::new(transport, publisher.clone(), naming, queue, &counters).may_drop()
        };
        // `check` has demanded a method.
        let dead_letters = writer(&names[0]).beside(names[1..].iter().map(writer));
        counters.consumes(dead_letters.sources());
        let replies = ReplyPublisher {
            transport: Arc::clone(transport),
            publisher,
            unconfirmed,
            env: transport.env().clone(),
            bus: self.bus,
            result_exchange: self
                .bus
                .filter(|bus| *bus == Bus::Commands)
                .map(|bus| bus.exchange(naming)),
            limits: *limits,
            expose_details: self.expose_details,
            counters: Arc::clone(&counters),
            silent_callers: Arc::default(),
        };
        let process = Processor {
            reaches: Reaches::new(store.clone(), transport.env()),
            service: self.service,
            owners,
            crowds,
            methods: self.methods,
            replies,
            idempotency_store,
            durable_keys,
            failed_requests,
            calls,
            instance,
            clock_tolerance: self.clock_tolerance,
            middleware: self.middleware.inside(middleware).on(transport),
            _control: control,
        };
        let mut runner = Runner::new(process, dead_letters, self.settings);
        runner.stores.extend(store);
        runner.door = door;
        runner.admit(transport).await?;
        Ok(runner.run(Consumer::new(stream::select_all(consumers)), &label))
    }

    fn durable_keys(&self, transport: &Arc<dyn Transport>) -> Option<DurableIdempotencyStore> {
        let keys = DurableIdempotencyStore::new(self.store.as_ref()?)
            .with_env(transport.env())
            .with_tenant(&Tenant::of(transport));
        Some(match self.retention {
            Some(retention) => keys.with_retention(retention),
            None => keys,
        })
    }

    fn failed_requests(&self, transport: &Arc<dyn Transport>) -> Arc<FailedRequests> {
        const DAY: Duration = Duration::from_secs(24 * 60 * 60);

        let default = if self.store.is_some() { 7 * DAY } else { DAY };
        let retention = self.retention.map_or(default, |time| time.min(default));
        let (tenant, env) = (Tenant::of(transport), transport.env().clone());
        Arc::new(FailedRequests::new(self.store.clone(), tenant, env, retention))
    }

    /// Not a part of the plan, which needs no store.
    fn check_store(&self) -> Result<()> {
        let has_store = self.store.is_some() || self.idempotency_store.is_some();
        let Some(method) = self.idempotent_method.filter(|_| !has_store && !self.is_memory_chosen)
        else {
            return Ok(());
        };
        let why = format!(
            "'{method}' is idempotent, but the server has no store, so another server would handle a repeat again; give the \
             client a store or set `idempotent_with`, or accept that with `idempotent_in_memory`"
        );
        Err(Error::new(ErrorKind::Invalid, "start", why)
            .with_context("service", self.service.clone()))
    }

    fn keys_in_memory(&self) -> Arc<dyn IdempotencyStore> {
        let keys = InMemoryIdempotencyStore::default();
        Arc::new(match self.retention {
            Some(retention) => keys.with_retention(retention),
            None => keys,
        })
    }

    /// Starts to receive cancellations until `ended`. Returns the requests to all servers.
    fn serve_instance(
        (control, broadcast): (Consumer, Consumer),
        calls: &Arc<ActiveCalls>,
        ended: CancellationToken,
    ) -> Consumer {
        let receive_control = active_calls::receive_control(control, Arc::clone(calls));
        spawn_until(ended, receive_control);
        // The server continues without requests to all servers.
        Consumer::new(broadcast.take_while(|delivery| {
            if let Err(error) = delivery {
                tracing::error!(
                    error = %Escaped(&error),
                    "server no longer receives requests to all servers"
                );
            }
            ready(delivery.is_ok())
        }))
    }

    /// Returns a crowd for each queue with commands to entities, unless the program has limited the prefetch.
    fn crowds(&self, naming: &Naming) -> BTreeMap<String, Arc<Crowd>> {
        let has_entity =
            |name: &&str| self.methods.named(name).any(|(it, _)| it.entity_type.is_some());
        let mut queues = self.queues(naming);
        queues.retain(|_, names| self.settings.prefetch.is_none() && names.iter().any(has_entity));
        queues.into_keys().map(|queue| (queue, Arc::new(Crowd::new(self.settings)))).collect()
    }

    /// A limit that the program has chosen needs a queue that rejects further requests.
    const fn shares_broadcast_queue(&self) -> bool {
        self.max_waiting == MAX_WAITING
    }

    /// Returns the consumers of control messages and of requests to all servers, if the server may have them. Streamed replies
    /// cannot do without.
    async fn open_instance(
        &self,
        transport: &Arc<dyn Transport>,
        naming: &Naming,
        instance: &mut Instance,
    ) -> Result<Option<(Consumer, Consumer)>> {
        if self.bus.is_some() {
            return Ok(None);
        }
        let control = instance.control(naming, &self.service);
        let control =
            Defaults::instance_queue(transport, control, &instance.control_queue).addressed();
        let broadcast = instance.broadcast(naming, &self.service, self.max_waiting);
        let mut broadcast =
            Defaults::instance_queue(transport, broadcast, &instance.broadcast_queue);
        if !self.shares_broadcast_queue() {
            broadcast = broadcast.within(None);
        }
        let options = ConsumerOptions::default().with_prefetch(CONTROL_PREFETCH);
        let opened = async {
            Ok((control.open(options).await?, broadcast.open(self.settings.options()).await?))
        }
        .await;
        control.name().clone_into(&mut instance.control_queue);
        match self.methods.names().any(|name| self.streams(name)) {
            true => opened.map(Some),
            false => if_permitted(&**transport, "gathering and cancelling calls", opened),
        }
    }
}
