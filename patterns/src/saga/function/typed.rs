//! The traits that give sagas, their signals and their tasks a type.

use std::{
    fmt,
    hash::{Hash, Hasher},
    marker::PhantomData,
};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::DeserializeOwned};
use uuid::Uuid;

use crate::work_queue::Task;

/// The input of a saga, which names its function. `postrider::prelude` has the derive `Saga` for it.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not the input of a saga",
    note = "add `#[derive(Serialize, Deserialize, Saga)]` and `#[saga(\"name\")]` to it",
    note = "a saga that needs no data takes a struct without fields"
)]
pub trait SagaInput: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The name of the function. It is stored with each saga, so keep it while there are unfinished ones.
    const NAME: &'static str;

    /// The names of the signals that the saga receives. A typed client that sends another one does not build. Default: `None`,
    /// which allows all.
    const SIGNALS: Option<&'static [&'static str]> = None;

    /// What the function returns.
    type Output: Serialize + DeserializeOwned + Send + 'static;

    /// Returns a tag, such as a customer or an order number, by which [`SagaQuery::with_tag`](crate::saga::SagaQuery::with_tag), the
    /// command line and the console find the saga. Its children and tasks have the same tag, unless they declare their own.
    /// Default: none.
    ///
    /// The tag stays through restarts and later runs. It is readable in the store, so it should not be personal data.
    fn declared_tag(&self) -> Option<String> {
        None
    }
}

/// A saga that declares the type of its status. The derive `Saga` implements it for the option `status = Type`.
#[diagnostic::on_unimplemented(
    message = "the saga `{Self}` declares no status",
    note = "add `status = Type` to its `#[saga(…)]`"
)]
pub trait SagaWithStatus: SagaInput {
    /// What the function [sets](crate::saga::SagaOf::set_status), and clients [read](crate::saga::SagaRef::declared_status).
    type Status: Serialize + DeserializeOwned + Send + 'static;
}

/// Whether [`SagaInput::SIGNALS`] allow a signal.
pub(super) const fn allows(signals: Option<&[&str]>, name: &str) -> bool {
    let Some(mut names) = signals else { return true };
    while let [first, rest @ ..] = names {
        let (mut left, mut right) = (first.as_bytes(), name.as_bytes());
        // `==` is not constant for texts.
        while let ([a, more_left @ ..], [b, more_right @ ..]) = (left, right)
            && *a == *b
        {
            (left, right) = (more_left, more_right);
        }
        if left.is_empty() && right.is_empty() {
            return true;
        }
        names = rest;
    }
    false
}

pub(crate) const fn assert_signal<I: SagaInput, S: Signal>() {
    assert!(
        allows(I::SIGNALS, S::NAME),
        "the saga does not declare this signal; add it to `signals = […]` in its `#[saga(…)]`"
    );
}

/// A message to one running saga. `postrider::prelude` has a derive for it.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a signal",
    note = "add `#[derive(Serialize, Deserialize, Signal)]` and `#[signal(\"name\")]` to it"
)]
pub trait Signal: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// The name under which it is stored.
    const NAME: &'static str;

    /// What the saga answers; `()` if it only confirms that it has read the signal.
    type Reply: Serialize + DeserializeOwned + Send + 'static;
}

/// A task that a saga can [wait for](crate::saga::Saga::task). The derive `Task` implements it.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be a step of a saga",
    note = "derive `Task` for it, or implement `saga::TaskStep`"
)]
pub trait TaskStep: Task {
    /// The output of its handler; `()` if it has none.
    type Value: Serialize + DeserializeOwned;
}

/// The ID of a saga with the input `I`. Its serde form is its text, so it can be part of a URL, a row or a message.
pub struct SagaId<I>(String, PhantomData<fn() -> I>);

impl<I> SagaId<I> {
    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl<I> From<String> for SagaId<I> {
    fn from(id: String) -> Self {
        Self(id, PhantomData)
    }
}

impl<I> From<&str> for SagaId<I> {
    fn from(id: &str) -> Self {
        id.to_owned().into()
    }
}

impl<I> From<&String> for SagaId<I> {
    fn from(id: &String) -> Self {
        id.clone().into()
    }
}

/// For the ID of a tick, which is also that of its saga.
impl<I> From<Uuid> for SagaId<I> {
    fn from(id: Uuid) -> Self {
        id.to_string().into()
    }
}

impl<I> From<&Self> for SagaId<I> {
    fn from(id: &Self) -> Self {
        id.clone()
    }
}

// Derives would require each of these traits of `I`.
impl<I> Clone for SagaId<I> {
    fn clone(&self) -> Self {
        self.as_str().into()
    }
}

impl<I> PartialEq for SagaId<I> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<I> Eq for SagaId<I> {}

impl<I> Hash for SagaId<I> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.hash(state);
    }
}

impl<I> fmt::Debug for SagaId<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SagaId").field(&self.0).finish()
    }
}

impl<I> fmt::Display for SagaId<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<I> Serialize for SagaId<I> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&self.0)
    }
}

impl<'de, I> Deserialize<'de> for SagaId<I> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        String::deserialize(from).map(Self::from)
    }
}
