use std::{
    fmt,
    sync::{Arc, Mutex},
};

/// Everything that a saga function has observed, in order.
#[derive(Clone, Default)]
pub(crate) struct Observations(Arc<Mutex<Vec<String>>>);

impl Observations {
    pub(crate) fn add(&self, value: impl fmt::Debug) {
        self.0.lock().unwrap().push(format!("{value:?}"));
    }

    pub(crate) fn clear(&self) {
        self.0.lock().unwrap().clear();
    }

    pub(crate) fn all(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }
}
