//! The examples with RabbitMQ, PostgreSQL and NATS.

mod booking;
mod brokers;
mod cloud_events;
mod command_bus;
#[path = "../common/mod.rs"]
mod common;
mod cqrs;
mod drills;
mod nats;
mod outbox_crashes;
mod postgres;
mod postgres_guide;
mod processes;
mod protobuf;
mod slow_link;
mod step_saga;
mod store_faults;
mod tag_producers;
mod user_service;
