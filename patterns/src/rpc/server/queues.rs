//! The queues of a server. Each type of command has its own, so all services that handle it compete, and it runs once.

use std::{collections::BTreeMap, sync::Arc};

use postrider_core::{Address, Binding, Exchange, Overflow, Result, Topology, Transport};

use super::RpcServer;
use crate::{
    consumer::{ConsumerPlan, request_queue},
    message::{Naming, Route, RouteKind, dead_letter_topology},
    middleware::Defaults,
    rpc::{Bus, control::Instance},
};

impl RpcServer {
    /// Returns the queues that it shares with other servers, each with the names of its methods.
    pub(super) fn queues(&self, naming: &Naming) -> BTreeMap<String, Vec<&str>> {
        let Some(bus) = self.bus else {
            return [(naming.rpc_queue(&self.service), self.methods.names().collect())].into();
        };
        let mut queues = BTreeMap::<_, Vec<_>>::new();
        for method in self.methods.names() {
            queues.entry(bus.queue(naming, &self.service, method)).or_default().push(method);
        }
        queues
    }

    /// Returns the address and the queue of each command that a sender in this process may hand to it.
    pub(super) fn door(&self, naming: &Naming) -> Vec<(Address, Arc<str>)> {
        let Some(bus) = self.bus.filter(|_| self.has_door) else { return Vec::new() };
        let is_pure = |name: &&str| self.methods.named(name).all(|(it, _)| it.is_pure);
        let route = |name| {
            let address = Address::exchange(bus.exchange(naming), bus.routing_key(name));
            (address, bus.queue(naming, &self.service, name).into())
        };
        self.methods.names().filter(is_pure).map(route).collect()
    }

    /// Stands for all of its queues in logs and metrics.
    pub(super) fn label(&self, naming: &Naming) -> String {
        match self.bus {
            None => naming.rpc_queue(&self.service),
            Some(Bus::Commands) => format!("{}commands_{}", naming.prefix(), self.service),
            Some(Bus::Queries) => naming.query_queue(&self.service),
        }
    }

    pub(crate) fn plan(&self, transport: &Arc<dyn Transport>) -> Result<ConsumerPlan> {
        let defaults = Defaults::of(transport);
        self.check(&defaults)?;
        let naming = &defaults.naming;
        let topology = self.topology(naming, ConsumerPlan::ID);
        let other_keys = || self.idempotency_store.as_ref()?.backing_store();
        Ok(ConsumerPlan::new(topology, self.queues(naming).into_keys().collect(), self.settings)
            .handling(self.methods.names().map(|method| self.route(naming, method)))
            .using(self.store.clone().or_else(other_keys))
            .using(self.middleware.stores(&defaults.middleware)))
    }

    fn route(&self, naming: &Naming, method: &str) -> Route {
        match self.bus {
            None => {
                let address = Address::queue(naming.rpc_queue(&self.service));
                Route::new(RouteKind::Call, method, &address)
            }
            Some(bus) => {
                let address = Address::exchange(bus.exchange(naming), bus.routing_key(method));
                Route::new(bus.route_kind(), method, &address)
            }
        }
    }

    pub(crate) fn topology(&self, naming: &Naming, id: &str) -> Topology {
        let shared =
            self.shared_topologies(naming).into_iter().fold(Topology::new(), Topology::and);
        if self.bus.is_some() {
            return shared;
        }
        let instance = Instance::new(naming, &self.service, id.to_owned());
        shared.and(instance.topology(naming, &self.service, self.max_waiting))
    }

    /// Returns a topology for each of its [queues](Self::queues), which begins with that queue.
    pub(super) fn shared_topologies(&self, naming: &Naming) -> Vec<Topology> {
        let topology = |(queue, methods): (String, Vec<&str>)| {
            let requests = request_queue(queue.clone(), self.queue_kind)
                .with_max_length(self.max_waiting)
                .with_overflow(Overflow::RejectPublish);
            let topology =
                Topology::new().queue(requests).and(dead_letter_topology(naming, &queue));
            let Some(bus) = self.bus else { return topology };
            let exchange = bus.exchange(naming);
            let topology = topology.exchange(Exchange::topic(exchange.clone()));
            methods.into_iter().fold(topology, |topology, name| {
                topology.bind(Binding::queue(
                    exchange.clone(),
                    queue.clone(),
                    bus.routing_key(name),
                ))
            })
        };
        self.queues(naming).into_iter().map(topology).collect()
    }
}
