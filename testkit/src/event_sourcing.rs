//! Tests the decisions of event-sourced entities, without a store.
//!
//! # Example
//!
//! ```
//! use postrider::{Aggregate, Entity, Event, HandlerError};
//! use postrider_testkit::event_sourcing::given;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Debug, PartialEq, Serialize, Deserialize)]
//! enum DoorEvent { Opened, Closed }
//! impl Event for DoorEvent { const TYPE: &'static str = "door"; }
//!
//! #[derive(Default)]
//! struct Door { is_open: bool }
//! impl Aggregate for Door {
//!     const TYPE: &'static str = "door";
//!     type Event = DoorEvent;
//!     fn apply(&mut self, event: &DoorEvent) { self.is_open = *event == DoorEvent::Opened; }
//! }
//!
//! fn close(door: &mut Entity<Door>) -> Result<(), HandlerError> {
//!     if !door.is_open {
//!         return Err(HandlerError::rejected("CLOSED", "the door is closed already"));
//!     }
//!     door.record(DoorEvent::Closed);
//!     Ok(())
//! }
//!
//! // In a `#[test]`:
//! given([DoorEvent::Opened]).when(close).then([DoorEvent::Closed]);
//! let error = given([DoorEvent::Opened, DoorEvent::Closed]).when(close).then_error();
//! assert_eq!(error.code(), "CLOSED");
//! ```

use std::fmt::{self, Debug};

use postrider_patterns::{
    Aggregate, Entity, Request, Task,
    event_sourcing::{Unique, UniqueValue},
    reexports::chrono::{DateTime, Utc},
    saga::SagaInput,
};

/// Creates an entity from its earlier events. If the compiler cannot infer its type, write `given::<User>([…])`.
pub fn given<A: Aggregate>(events: impl IntoIterator<Item = A::Event>) -> Given<A> {
    Given(Entity::from_history("given", events))
}

/// An entity before a decision; see [`given`].
#[derive(Debug)]
#[must_use = "call when"]
pub struct Given<A: Aggregate>(Entity<A>);

impl<A: Aggregate> Given<A> {
    /// Sets the time that [`Entity::now`] returns. Default: that of the system.
    pub fn at(mut self, time: DateTime<Utc>) -> Self {
        self.0.set_now(time);
        self
    }

    /// Makes the decision. For a function of `ServiceBuilder::decide`, pass `|account| book(account, &command)`.
    pub fn when<T, E>(
        mut self,
        decide: impl FnOnce(&mut Entity<A>) -> Result<T, E>,
    ) -> Decision<A, T, E> {
        let result = decide(&mut self.0);
        Decision { entity: self.0, result }
    }
}

/// The result of a decision; see [`given`].
#[must_use = "call then or then_error"]
pub struct Decision<A: Aggregate, T, E> {
    entity: Entity<A>,
    result: Result<T, E>,
}

/// The effects of `on_commit`, in their order. A decision that has failed has none. The entity has the ID `given`.
impl<A: Aggregate, T, E> Decision<A, T, E> {
    fn effects<V: 'static>(&self, kind: &str) -> Vec<(&str, &V)> {
        let effects = self.entity.noted_effects().filter(|it| self.result.is_ok() && it.0 == kind);
        effects.filter_map(|(_, target, value)| Some((target, value.downcast_ref()?))).collect()
    }

    /// Returns the submitted tasks of a type.
    pub fn tasks<V: Task>(&self) -> Vec<&V> {
        self.effects("task").into_iter().map(|(_, task)| task).collect()
    }

    /// Returns the sent commands of a type, each with the ID of its entity.
    pub fn commands<C: Request>(&self) -> Vec<(&str, &C)> {
        self.effects("command")
    }

    /// Returns the inputs of the started sagas of a type, each with the ID of its saga.
    pub fn sagas<I: SagaInput>(&self) -> Vec<(&str, &I)> {
        self.effects("saga")
    }

    /// Returns the value that the decision has reserved. No other entity exists here, so none is taken.
    pub fn reserved<V: UniqueValue>(&self, unique: &Unique<A, V>) -> Option<&V> {
        self.claim(unique)?.as_ref()
    }

    /// Returns whether the decision has released the value.
    pub fn has_released<V: UniqueValue>(&self, unique: &Unique<A, V>) -> bool {
        self.claim(unique).is_some_and(Option::is_none)
    }

    fn claim<V: UniqueValue>(&self, unique: &Unique<A, V>) -> Option<&Option<V>> {
        Some(self.effects("unique").into_iter().rfind(|(name, _)| *name == unique.name())?.1)
    }
}

impl<A: Aggregate<Event: Debug + PartialEq>, T, E: Debug> Decision<A, T, E> {
    /// Checks the recorded events, and returns the value of the decision.
    ///
    /// # Panics
    ///
    /// If the decision has failed, or recorded other events.
    #[track_caller]
    pub fn then(self, expected: impl IntoIterator<Item = A::Event>) -> T {
        let value = self.result.unwrap_or_else(|error| panic!("the decision failed: {error:?}"));
        let expected: Vec<_> = expected.into_iter().collect();
        assert_eq!(self.entity.uncommitted(), expected, "the recorded events differ");
        value
    }

    /// Returns the error of the decision.
    ///
    /// # Panics
    ///
    /// If the decision has succeeded.
    #[track_caller]
    pub fn then_error(self) -> E {
        let Err(error) = self.result else {
            panic!("the decision succeeded, and recorded {:?}", self.entity.uncommitted());
        };
        error
    }
}

impl<A: Aggregate, T, E> Debug for Decision<A, T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Decision").field("entity", &self.entity).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use postrider_patterns::{Event, HandlerError};
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Counted(u32);

    impl Event for Counted {
        const TYPE: &'static str = "counted";
    }

    #[derive(Default)]
    struct Counter(u32);

    impl Aggregate for Counter {
        const TYPE: &'static str = "counter";
        type Event = Counted;

        fn apply(&mut self, event: &Counted) {
            self.0 += event.0;
        }
    }

    fn count(counter: &mut Entity<Counter>) -> Result<u32, HandlerError> {
        if counter.0 == 3 {
            return Err(HandlerError::rejected("FULL", "that is enough"));
        }
        counter.record(Counted(1));
        Ok(counter.0)
    }

    #[test]
    fn returns_the_value_after_the_expected_events() {
        assert_eq!(given([Counted(1)]).when(count).then([Counted(1)]), 2);
    }

    #[test]
    #[should_panic(expected = "the recorded events differ")]
    fn panics_if_the_events_differ() {
        given([]).when(count).then([Counted(2)]);
    }

    #[test]
    #[should_panic(expected = "the decision failed: HandlerError")]
    fn panics_if_the_decision_failed_unexpectedly() {
        given([Counted(3)]).when(count).then([]);
    }

    #[test]
    #[should_panic(expected = "the decision succeeded, and recorded [Counted(1)]")]
    fn panics_if_the_decision_succeeded_unexpectedly() {
        given([Counted(2)]).when(count).then_error();
    }
}
