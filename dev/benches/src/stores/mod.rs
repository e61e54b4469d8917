//! Workloads on a database, with default options and the in-memory broker.
//!
//! Each run needs an empty database and a process of its own, because it reports the peak memory of the process.

pub mod backlog;
mod closed_loop;
pub mod throughput;
pub mod workflows;

pub use self::closed_loop::{Load, Speed};

/// A broker that adds nothing to the time of the store.
fn broker() -> std::sync::Arc<dyn postrider::Transport> {
    std::sync::Arc::new(postrider::inmemory::InMemory::connect("memory://").expect("a broker"))
}
