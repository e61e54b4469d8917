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

use postrider_patterns::{Aggregate, Entity};

/// Creates an entity from its earlier events. If the compiler cannot infer its type, write `given::<User>([…])`.
pub fn given<A: Aggregate>(events: impl IntoIterator<Item = A::Event>) -> Given<A> {
    Given(Entity::from_history("given", events))
}

/// An entity before a decision; see [`given`].
#[derive(Debug)]
#[must_use = "call when"]
pub struct Given<A: Aggregate>(Entity<A>);

impl<A: Aggregate> Given<A> {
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
