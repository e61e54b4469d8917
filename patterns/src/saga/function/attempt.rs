use std::ops::Deref;

use super::handle::Saga;

/// A part of a saga. Dropping it without [`keep`](Self::keep) undoes its steps at once.
///
/// Use it for a branch of several steps that may lose a race or fail. Without it, the finished steps of the branch
/// would remain until the whole saga fails.
///
/// # Example
///
/// ```
/// use std::time::Duration;
/// use postrider::{HandlerError, saga::Saga};
///
/// async fn book(saga: Saga, trip: u64) -> Result<&'static str, HandlerError> {
///     let flight_and_hotel = async {
///         let attempt = saga.attempt();
///         attempt.call_named::<()>("flights", "book", &trip).undo_named("cancel", &trip).await?;
///         attempt.call_named::<()>("hotels", "book", &trip).undo_named("cancel", &trip).await?;
///         attempt.keep();
///         Ok::<_, HandlerError>("flight")
///     };
///     tokio::select! {
///         Ok(trip) = flight_and_hotel => Ok(trip),
///         () = saga.sleep(Duration::from_secs(60)) => {
///             saga.call_named::<()>("trains", "book", &trip).await?;
///             Ok("train")
///         }
///     }
/// }
/// ```
#[derive(Debug)]
#[must_use = "the steps of an attempt are undone when it is dropped"]
pub struct Attempt<'a> {
    saga: Saga,
    attempt: usize,
    outer: &'a Saga,
}

impl<'a> Attempt<'a> {
    pub(crate) fn new(outer: &'a Saga) -> Self {
        let attempt = outer.shared.state().start_attempt();
        Self { saga: Saga::new(outer.shared.clone(), Some(attempt)), attempt, outer }
    }

    /// Keeps the steps. From now on, they are undone only together with the surrounding attempt or saga.
    pub fn keep(self) {
        self.saga.shared.state().keep_attempt(self.attempt, self.outer.attempt);
    }
}

impl Deref for Attempt<'_> {
    type Target = Saga;

    fn deref(&self) -> &Saga {
        &self.saga
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        self.saga.shared.state().drop_attempt(self.attempt);
    }
}
