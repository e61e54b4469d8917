//! Commands for operators, which need a store, a broker or a running service.

mod abbreviations;
mod admin;
mod asyncapi;
mod backlog;
mod bulk;
mod call;
mod changes;
mod completions;
mod connection;
mod consent;
mod console;
mod dead_letters;
mod entities;
mod fleet;
mod forget;
mod json_input;
mod keys;
mod liveness;
mod log;
mod messages;
mod migrate;
mod output;
mod parked;
mod pause;
mod private_file;
mod projections;
mod publish;
mod purge;
mod queue_kind;
mod recording;
mod relocate;
mod restore;
mod retire;
mod running;
mod sagas;
mod schedules;
mod services;
mod signals;
mod status;
mod submit;
mod tail;
mod tasks;
mod tenant_option;
mod tenants;
mod topology;
mod unhandled;

use clap::Subcommand;
use postrider::operations::{ChangeRecord, ChangedSubjects};

pub(crate) use self::{
    connection::UsageError,
    recording::{run_recorded, with_recording},
    status::FoundProblems,
};
use crate::Result;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Show problems, services, instances and queues. Exits with 3 if it finds a problem
    Status(status::Arguments),
    /// List the messages that handlers have now, the oldest first
    Running(running::Arguments),
    /// Count the waiting, running and parked work of queues, or serve the counts to an autoscaler
    Backlog(backlog::Arguments),
    /// Stop a part of a service from taking messages, or a scheduler from ticking, on all instances
    Pause(pause::Arguments),
    /// Let a paused part take messages again
    Resume(pause::Arguments),
    /// Remove a retired service from the status
    Forget(forget::Arguments),
    /// Serve a web console that shows problems, and repairs them
    Console(console::Arguments),
    /// List sagas; repair, pause, restart or delete them
    Sagas(sagas::Arguments),
    /// List schedules with their next and last run; set, run, pause or remove one
    Schedules(schedules::Arguments),
    /// List stored tasks; await, change or cancel them
    Tasks(tasks::Arguments),
    /// List the tasks that wait for a limit, or drop them
    Parked(parked::Arguments),
    /// Count the messages that wait for an instance with a handler, or drop them
    Unhandled(unhandled::Arguments),
    /// List dead letters, redrive or discard them
    DeadLetters(dead_letters::Arguments),
    /// Delete the waiting messages of a queue
    Purge(purge::Arguments),
    /// Show the events of an entity, with their origins
    Entities(entities::Arguments),
    /// List projections with their lag, or their rows; skip a failing event, rebuild or remove one
    Projections(projections::Arguments),
    /// List the messages of the outbox, publish or discard those that could not be published
    Messages(messages::Arguments),
    /// List the recorded changes, with their operators and reasons
    Changes(changes::Arguments),
    /// Declare that the store or the broker was restored; list and repair where they disagree
    Restore(restore::Arguments),
    /// Create, count and rotate the keys of sealed values, or erase a subject
    Keys(keys::Arguments),
    /// Call a method of a service, or send it a command or a query
    Call(call::Arguments),
    /// Publish an event
    Publish(publish::Arguments),
    /// Submit a task
    Submit(submit::Arguments),
    /// Print copies of events as lines of JSON
    Tail(tail::Arguments),
    /// List the programs that may use a store; admit or replace one, or switch its broker
    Tenants(tenants::Arguments),
    /// Show and export the queues of a service, migrate those of a subscription, or remove one
    #[command(subcommand)]
    Topology(topology::Command),
    /// Print what a running service sends and handles, as AsyncAPI 3
    Asyncapi(asyncapi::Arguments),
    /// Create or update the tables of a store, and of PostgreSQL or SQLite as a broker
    Migrate(migrate::Arguments),
    /// Copy a stopped program from its SQLite file to PostgreSQL and a broker
    Move(relocate::Arguments),
    /// Print the completion script for a shell
    Completions(completions::Arguments),
}

impl Command {
    /// `record` describes the command, if it changes something. `changed` collects the subjects that it does not name.
    async fn run(self, record: Option<&ChangeRecord>, changed: &ChangedSubjects) -> Result<String> {
        match self {
            Self::Status(arguments) => status::run(arguments).await,
            Self::Running(arguments) => running::run(arguments).await,
            Self::Backlog(arguments) => backlog::run(arguments).await,
            Self::Pause(arguments) => pause::run(arguments, true).await,
            Self::Resume(arguments) => pause::run(arguments, false).await,
            Self::Forget(arguments) => forget::run(arguments).await,
            Self::Console(arguments) => console::run(arguments).await,
            Self::Sagas(arguments) => sagas::run(arguments, record).await,
            Self::Schedules(arguments) => schedules::run(arguments).await,
            Self::Tasks(arguments) => tasks::run(arguments, record).await,
            Self::Parked(arguments) => parked::run(arguments).await,
            Self::Unhandled(arguments) => unhandled::run(arguments).await,
            Self::DeadLetters(arguments) => dead_letters::run(arguments, changed).await,
            Self::Entities(arguments) => entities::run(arguments).await,
            Self::Projections(arguments) => projections::run(arguments).await,
            Self::Messages(arguments) => messages::run(arguments).await,
            Self::Purge(arguments) => purge::run(arguments).await,
            Self::Changes(arguments) => changes::run(arguments).await,
            Self::Restore(arguments) => restore::run(arguments, changed).await,
            Self::Keys(arguments) => keys::run(arguments).await,
            Self::Call(arguments) => call::run(arguments).await,
            Self::Publish(arguments) => publish::run(arguments).await,
            Self::Submit(arguments) => submit::run(arguments).await,
            Self::Tail(arguments) => tail::run(arguments).await,
            Self::Completions(arguments) => completions::run(&arguments),
            Self::Tenants(arguments) => tenants::run(arguments).await,
            Self::Topology(command) => topology::run(command).await,
            Self::Asyncapi(arguments) => asyncapi::run(&arguments),
            Self::Migrate(arguments) => migrate::run(arguments).await,
            Self::Move(arguments) => relocate::run(arguments).await,
        }
    }
}
