//! Tests on RabbitMQ, each in a virtual host of its own and over both protocols. Those with two versions also run on
//! PostgreSQL, SQLite and NATS.

mod blocked_runtime;
mod delayed_tasks;
mod destinations;
mod footprint;
mod instances;
mod jobs_beside_a_release;
mod limits;
mod operations;
mod permissions;
mod policies;
mod prefetch;
mod released_queues;
mod support;
mod virtual_host;
mod workers_beside_a_release;
