//! Tests on RabbitMQ, each in a virtual host of its own and over both protocols.

mod blocked_runtime;
mod delayed_tasks;
mod destinations;
mod footprint;
mod limits;
mod operations;
mod permissions;
mod policies;
mod prefetch;
mod released_queues;
mod support;
mod virtual_host;
