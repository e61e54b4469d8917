use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::Arc,
};

/// Numbered items, with a queue for each key. Only the first item of a key can be handled.
#[derive(Debug)]
pub(super) struct KeyQueues<T> {
    next_number: u64,
    items: BTreeMap<u64, Item<T>>,
    queues: HashMap<Arc<str>, VecDeque<u64>>,
    /// The number of items behind others.
    waiting: usize,
}

#[derive(Debug)]
pub(super) struct Item<T> {
    pub(super) value: T,
    pub(super) key: Option<Arc<str>>,
}

impl<T> Default for KeyQueues<T> {
    fn default() -> Self {
        Self { next_number: 0, items: BTreeMap::new(), queues: HashMap::new(), waiting: 0 }
    }
}

impl<T> KeyQueues<T> {
    /// Returns the item's number if it can be handled now.
    pub(super) fn push(&mut self, key: Option<Arc<str>>, value: T) -> Option<u64> {
        let number = self.next_number;
        self.next_number += 1;
        let is_first = key.as_ref().is_none_or(|key| {
            let queue = self.queues.entry(Arc::clone(key)).or_default();
            queue.push_back(number);
            queue.len() == 1
        });
        self.items.insert(number, Item { value, key });
        self.waiting += usize::from(!is_first);
        is_first.then_some(number)
    }

    pub(super) const fn has_waiting(&self) -> bool {
        self.waiting > 0
    }

    pub(super) fn get(&self, number: u64) -> Option<&Item<T>> {
        self.items.get(&number)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.items.values().map(|item| &item.value)
    }

    /// Returns the item, and the number of the next one of its key.
    pub(super) fn remove(&mut self, number: u64) -> Option<(T, Option<u64>)> {
        let Item { value, key } = self.items.remove(&number)?;
        let Some(key) = key else { return Some((value, None)) };
        let queue = self.queues.get_mut(&key)?;
        queue.retain(|waiting| *waiting != number);
        let next = queue.front().copied();
        if next.is_none() {
            self.queues.remove(&key);
        } else {
            self.waiting -= 1;
        }
        Some((value, next))
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = T> + use<T> {
        self.queues.clear();
        self.waiting = 0;
        std::mem::take(&mut self.items).into_values().map(|item| item.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_item_of_a_key_can_be_handled() {
        let mut queues = KeyQueues::default();
        let key = |key: &str| Some(Arc::from(key));
        assert_eq!(queues.push(key("a"), "a1"), Some(0));
        assert_eq!(queues.push(key("a"), "a2"), None);
        assert_eq!(queues.push(key("b"), "b1"), Some(2));
        assert_eq!(queues.push(None, "x"), Some(3));
        assert_eq!(queues.push(None, "y"), Some(4));
        assert_eq!(queues.get(1).map(|item| item.value), Some("a2"));
        assert!(queues.has_waiting());
        assert_eq!(queues.remove(0), Some(("a1", Some(1))));
        assert!(!queues.has_waiting());
        assert_eq!(queues.remove(0), None);
        assert_eq!(queues.remove(3), Some(("x", None)));
        assert_eq!(queues.drain().collect::<Vec<_>>(), ["a2", "b1", "y"]);
        assert_eq!(queues.remove(1), None);
        assert_eq!(queues.push(key("a"), "a3"), Some(5));
        assert_eq!(queues.remove(5), Some(("a3", None)));
        assert!(queues.queues.is_empty() && queues.items.is_empty());
    }
}
