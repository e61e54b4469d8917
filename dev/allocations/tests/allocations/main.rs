//! Limits allocations and memory, which do not depend on the machine.

mod decoders;
mod in_memory;
mod rabbitmq;

use std::sync::{Mutex, MutexGuard, PoisonError};

#[global_allocator]
static ALLOCATOR: dhat::Alloc = dhat::Alloc;

/// Waits for the other tests, because the profiler counts all allocations of the process.
fn alone() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}
