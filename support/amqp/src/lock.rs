use std::sync::{Mutex, MutexGuard};

/// Locks a mutex even if it is poisoned. Its data must stay valid after a panic.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    postrider_core::sync::lock(mutex)
}
