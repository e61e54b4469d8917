use std::{any::Any, error::Error, fmt, sync::Arc};

/// The error from which a [`HandlerError`](super::HandlerError) was converted, if there is one.
#[derive(Clone, Default)]
pub(super) struct Source(Option<Arc<Owned>>);

enum Owned {
    /// A box would hide the type of its outermost error.
    Anyhow(anyhow::Error),
    Boxed(Box<dyn Error + Send + Sync>),
}

impl Source {
    pub(super) fn new<E: Into<Box<dyn Error + Send + Sync>> + 'static>(error: E) -> Self {
        let mut error = Some(error);
        let anyhow = (&mut error as &mut dyn Any).downcast_mut().and_then(Option::take);
        let owned = anyhow.map(Owned::Anyhow).or_else(|| error.map(|it| Owned::Boxed(it.into())));
        Self(owned.map(Arc::new))
    }

    pub(super) fn get(&self) -> Option<&(dyn Error + 'static)> {
        match self.0.as_deref()? {
            Owned::Anyhow(error) => Some(&**error),
            Owned::Boxed(error) => Some(&**error),
        }
    }

    /// Returns the value of `anyhow!(value)`, which is no error and so no part of the chain.
    pub(super) fn anyhow_message<T: fmt::Display + fmt::Debug + Send + Sync + 'static>(
        &self,
    ) -> Option<&T> {
        match self.0.as_deref()? {
            Owned::Anyhow(error) => error.downcast_ref(),
            Owned::Boxed(_) => None,
        }
    }
}

/// An error equals its stored or sent copy, which has no source.
impl PartialEq for Source {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Source {}

/// The message of the error already has its text.
impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Some(..)" } else { "None" })
    }
}
