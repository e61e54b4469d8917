//! The examples with RabbitMQ and PostgreSQL.

#[path = "../common/mod.rs"]
mod common;
mod cqrs;
mod outbox_crashes;
mod processes;
mod rabbitmq;
mod step_saga;
mod user_service;
