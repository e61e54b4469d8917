use std::{any::Any, fmt, sync::Arc, time::Duration};

use chrono::{DateTime, TimeDelta, Utc};
use serde::{Serialize, de::DeserializeOwned};
use uuid::{Builder, Uuid};

use super::{
    attempt::Attempt,
    definition::step_closure,
    forward::Forward,
    state::Shared,
    step::{Step, decode},
};
use crate::{
    error::HandlerError,
    message::derived_id,
    rpc::Request,
    saga::format::{Action, Call, CommandParams, InputFingerprint, Method, whole_millis},
};

/// The handle of a saga function, which creates its steps.
///
/// All waiting must happen in steps, such as [`request`](Self::request), [`run`](Self::run), [`task`](Self::task),
/// [`child`](Self::child), [`sleep`](Self::sleep) and [`receive`](Self::receive). Steps can be combined with `join!`, `try_join!`, `select!`,
/// `join_all` and `FuturesUnordered`. A saga that waits for anything else is [stuck](crate::saga::StuckReason::ForeignWait).
///
/// After a restart, the function runs again, and its finished steps return their recorded results. Everything else in
/// the function must therefore return the same values again. Use [`now`](Self::now), [`uuid`](Self::uuid) and
/// [`random`](Self::random) instead of clocks and random numbers, and `BTreeMap` instead of `HashMap` for loops that
/// wait.
#[doc(alias = "workflow")]
pub struct Saga {
    pub(crate) shared: Arc<Shared>,
    /// `None`: the steps belong to the whole saga.
    pub(crate) attempt: Option<usize>,
}

impl Saga {
    pub(crate) const fn new(shared: Arc<Shared>, attempt: Option<usize>) -> Self {
        Self { shared, attempt }
    }

    /// The ID of the saga.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.shared.saga_id
    }

    /// Calls a service.
    ///
    /// The call is repeated under the same idempotency key until the service replies or the retries are used up.
    pub fn call<R: Request>(
        &self,
        service: &str,
        request: &R,
    ) -> Step<'_, Result<R::Reply, HandlerError>> {
        Step::call(self, Call::new(service, Method::of::<R>(), request), request, decode)
    }

    /// [Calls](Self::call) the service that the type of the request [names](Request::SENT_TO).
    pub fn request<R: Request>(&self, request: &R) -> Step<'_, Result<R::Reply, HandlerError>> {
        self.call(const { R::SENT_TO.service() }, request)
    }

    /// Calls a method of a service by its name.
    pub fn call_named<R: DeserializeOwned>(
        &self,
        service: &str,
        method: &str,
        params: &impl Serialize,
    ) -> Step<'_, Result<R, HandlerError>> {
        Step::call(self, Call::new(service, Method::named(method), params), params, decode)
    }

    /// Sends a command to an aggregate, as [`CommandBus::send`](crate::cqrs::CommandBus::send) does.
    ///
    /// It is retried and undone like a [call](Self::call). Its ID is the idempotency key of the step.
    pub fn command<C: Request>(
        &self,
        aggregate_id: &str,
        command: &C,
    ) -> Step<'_, Result<C::Reply, HandlerError>> {
        let params = CommandParams { aggregate_id, data: command };
        Step::call(self, Call::command(Method::of::<C>(), &params), &params, decode)
    }

    /// Runs other work, such as an HTTP request, and records its result.
    ///
    /// The work runs again if it fails or the process crashes before the result is stored. It always receives the same
    /// idempotency key. An [undo](Step::undo_at) may arrive although the work never ran.
    ///
    /// The journal cannot have what the closure captures. So if a name is repeated, as in a loop or a join, such a step needs a
    /// [key](Step::key). Without one, the saga is stuck.
    pub fn run<R, W, F>(&self, name: &str, work: W) -> Step<'_, Result<R, HandlerError>>
    where
        R: Serialize + DeserializeOwned,
        W: FnOnce(String) -> F + Clone + Send + 'static,
        F: Future<Output = Result<R, HandlerError>> + Send + 'static,
    {
        let step = Step::new(self, Ok(Action::Run(name.to_owned())), decode);
        step.with_closure(step_closure(work)).with_input(InputFingerprint::of_closure::<W>())
    }

    /// Waits for a duration, also across restarts. If no instance runs at the deadline, the saga continues when one starts.
    pub fn sleep(&self, duration: Duration) -> Step<'_, ()> {
        let duration = TimeDelta::from_std(duration).unwrap_or(TimeDelta::MAX);
        let until = self.now().checked_add_signed(duration).unwrap_or(DateTime::<Utc>::MAX_UTC);
        self.sleep_until(until)
    }

    /// Waits until a time. One that has passed still comes before the signals that were sent after it.
    pub fn sleep_until(&self, time: DateTime<Utc>) -> Step<'_, ()> {
        Step::new(self, Ok(Action::Sleep(whole_millis(time))), |_| Some(()))
    }

    /// Waits for a signal, which may have arrived before. Each signal is received once, in the order of arrival.
    ///
    /// In a race with a [sleep](Self::sleep), the signal wins if it was sent before the deadline, even if no instance ran.
    pub fn signal<T: DeserializeOwned>(&self, name: &str) -> Step<'_, Result<T, HandlerError>> {
        Step::new(self, Ok(Action::Signal(name.to_owned())), decode)
    }

    /// Returns the time at which the function received its last result.
    #[must_use]
    pub fn now(&self) -> DateTime<Utc> {
        self.shared.state().now
    }

    /// Returns an ID derived from the ID of the saga and a name. Within a run, the same name always returns the same ID.
    ///
    /// A later saga with the same ID gets the same values. [`fresh_uuid`](Self::fresh_uuid) avoids that.
    #[must_use]
    pub fn uuid(&self, name: &str) -> Uuid {
        let mut hash = blake3::Hasher::new();
        // The length separates the ID from the name.
        hash.update(&(self.id().len() as u64).to_le_bytes());
        hash.update(self.id().as_bytes()).update(name.as_bytes());
        let earlier_runs = self.shared.state().earlier_runs;
        if earlier_runs > 0 {
            // No name has this byte.
            hash.update(&[0xff]).update(&earlier_runs.to_le_bytes());
        }
        let mut bytes = [0; 16];
        hash.finalize_xof().fill(&mut bytes);
        Builder::from_custom_bytes(bytes).into_uuid()
    }

    /// As [`uuid`](Self::uuid), but also derived from the millisecond in which the run began. A later saga with the same ID
    /// thus gets other values.
    #[must_use]
    pub fn fresh_uuid(&self, name: &str) -> Uuid {
        let began = self.shared.state().began.timestamp_millis();
        derived_id([self.uuid(name).as_bytes().as_slice(), &began.to_le_bytes()])
    }

    /// Returns a random number derived from the ID of the saga and a name. Within a run, the same name always returns the
    /// same number. A later saga with the same ID gets the same values.
    #[must_use]
    pub fn random(&self, name: &str) -> u64 {
        let (high, low) = self.uuid(name).as_u64_pair();
        // Some bits of each half are the version and variant of the UUID.
        high.rotate_left(32) ^ low
    }

    /// Returns whether the saga uses a change of its code. The first answer for a name is final: false if the saga had
    /// passed this point before the change was deployed.
    ///
    /// After it has returned true, an instance continues the saga only if its function asks for this name. To
    /// remove the call, first replace it by [`retire_patch`](Self::retire_patch).
    ///
    /// ```
    /// # use postrider_patterns::{HandlerError, saga::Saga};
    /// async fn ship(saga: Saga, order: u64) -> Result<(), HandlerError> {
    ///     saga.call_named::<()>("inventory", "pack", &order).await?;
    ///     if saga.patched("insurance") {
    ///         saga.call_named::<()>("insurance", "insure", &order).await?;
    ///     }
    ///     saga.call_named("shipping", "ship", &order).await
    /// }
    /// ```
    #[must_use]
    pub fn patched(&self, name: &str) -> bool {
        self.shared.state().is_patched(name)
    }

    /// Replaces [`patched`](Self::patched) once no unfinished saga needs the old code.
    ///
    /// Instances that still call `patched` receive true for new sagas, and instances without either call can run them.
    /// Remove this call when the sagas have ended that passed this point before it was deployed.
    /// [`Sagas::verify`](crate::saga::Sagas::verify) lists them.
    pub fn retire_patch(&self, name: &str) {
        self.shared.state().retire_patch(name);
    }

    /// Lets the crate `postrider` pass the state of a service to its local steps.
    #[doc(hidden)]
    pub fn set_extension(&self, extension: Arc<dyn Any + Send + Sync>) {
        self.shared.state().extension = Some(extension);
    }

    #[doc(hidden)]
    #[must_use]
    pub fn extension(&self) -> Option<Arc<dyn Any + Send + Sync>> {
        self.shared.state().extension.clone()
    }

    /// Starts a part of the saga that is undone at once if it is dropped before [`Attempt::keep`].
    pub fn attempt(&self) -> Attempt<'_> {
        Attempt::new(self)
    }

    /// Passes the point of no return: no earlier step is undone any more, and later calls are retried until they
    /// succeed.
    ///
    /// No step can be running, because each one borrows the saga.
    #[must_use = "steps after the pivot need the returned handle"]
    pub fn pivot(self) -> Forward {
        self.shared.state().turn.pivot = true;
        Forward::new(self)
    }
}

impl fmt::Debug for Saga {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Saga").field("id", &self.id()).finish_non_exhaustive()
    }
}
