use postrider_core::Env;

/// Random decisions from a seed.
pub(crate) struct Random(Env);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Env::simulated(seed))
    }

    pub(crate) fn chance(&self, probability: f64) -> bool {
        self.0.random_unit() < probability
    }

    /// Returns a number below `end`.
    pub(crate) fn below(&self, end: usize) -> usize {
        (self.0.random() % end as u64) as usize
    }

    pub(crate) fn choose<T: Copy>(&self, items: &[T]) -> Option<T> {
        (!items.is_empty()).then(|| items[self.below(items.len())])
    }
}
