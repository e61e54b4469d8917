//! Sagas and appends at saturation.

use std::sync::Arc;

use postrider::{
    Aggregate, Entity, Event, HandlerError, Repository, Saga, Sagas, Store, saga::RunningSagas,
};
use serde::{Deserialize, Serialize};

use super::{Load, Speed, closed_loop::Operation};

const STEPS: [&str; 4] = ["reserve", "charge", "ship", "mail"];

/// The number of entities, which the callers divide among themselves.
const STREAMS: usize = 1_000;

/// Runs sagas of four steps, each of which adds 1 in this process. Their events are published.
pub async fn sagas(store: &Arc<dyn Store>, load: Load) -> Speed {
    let transport = super::broker();
    let sagas = Sagas::new(&transport, store).on("order", order).start().await.expect("started");
    load.run(|caller| Orders { sagas: sagas.clone(), caller }).await
}

pub(super) async fn order(saga: Saga, mut number: u64) -> Result<u64, HandlerError> {
    for step in STEPS {
        number = saga.run(step, move |_| async move { Ok(number + 1) }).await?;
    }
    Ok(number)
}

/// Runs the saga function `order`.
pub(super) struct Orders {
    pub(super) sagas: RunningSagas,
    pub(super) caller: usize,
}

impl Operation for Orders {
    async fn run(&mut self, number: u64) {
        let id = format!("order-{}-{number}", self.caller);
        let result: u64 = self.sagas.run("order", &id, &number).await.expect("completed");
        assert_eq!(result, number + STEPS.len() as u64);
    }
}

/// Saves one event of about 200 bytes at a time, with a check of the version and without conflicts.
pub async fn appends(store: &Arc<dyn Store>, load: Load) -> Speed {
    let share = STREAMS.div_ceil(load.at_once);
    let caller = |caller| Notes {
        repository: Repository::new(store),
        customers: (0..share).map(|number| Entity::new(format!("{caller}-{number}"))).collect(),
    };
    load.run(caller).await
}

#[derive(Serialize, Deserialize)]
pub(super) struct Noted {
    pub(super) number: u64,
    note: String,
}

impl Noted {
    pub(super) fn new(number: u64) -> Self {
        Self { number, note: format!("{number:>160}") }
    }
}

impl Event for Noted {
    const TYPE: &'static str = "customer.noted";
}

#[derive(Default)]
struct Customer {
    sum: u64,
}

impl Aggregate for Customer {
    const TYPE: &'static str = "customer";
    type Event = Noted;

    fn apply(&mut self, event: &Noted) {
        self.sum += event.number;
    }
}

struct Notes {
    repository: Repository<Customer>,
    customers: Vec<Entity<Customer>>,
}

impl Operation for Notes {
    async fn run(&mut self, number: u64) {
        let index = number as usize % self.customers.len();
        let customer = &mut self.customers[index];
        customer.record(Noted::new(number));
        self.repository.save(customer).await.expect("saved");
    }
}
