//! Locks and lists that the crates of Postrider share. This is not a stable API.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// Locks a mutex even if it is poisoned. Its data must stay valid after a panic.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A list of weak references, in insertion order.
#[derive(Debug)]
pub struct WeakList<T>(Mutex<Vec<Weak<T>>>);

impl<T> Default for WeakList<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> WeakList<T> {
    fn items(&self) -> MutexGuard<'_, Vec<Weak<T>>> {
        lock(&self.0)
    }

    /// Appends a value, without keeping it alive.
    pub fn add(&self, value: &Arc<T>) {
        let mut items = self.items();
        // Dropped values are removed only when the list must grow, so that adding is cheap.
        if items.len() == items.capacity() {
            items.retain(|item| item.strong_count() > 0);
        }
        items.push(Arc::downgrade(value));
    }

    /// Returns the values that have not been dropped.
    #[must_use]
    pub fn alive(&self) -> Vec<Arc<T>> {
        self.items().iter().filter_map(Weak::upgrade).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_values_are_removed() {
        let list = WeakList::default();
        let kept = Arc::new(0);
        list.add(&kept);
        for n in 1..10_000 {
            list.add(&Arc::new(n));
        }
        assert_eq!(list.alive().len(), 1);
        assert!(list.items().capacity() < 64);
    }
}
