//! Tests on RabbitMQ, each in a virtual host of its own and over both protocols.

mod delayed_tasks;
mod destinations;
mod last_release;
mod operations;
mod permissions;
mod policies;
mod support;
mod virtual_host;
