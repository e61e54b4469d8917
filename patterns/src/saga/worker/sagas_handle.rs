use postrider_core::{Error, ErrorKind, Result, watch};

use super::running::RunningSagas;
use crate::background::spawn_boxed;

/// Gives handlers access to [`Sagas`](crate::saga::Sagas) that their service starts later. Clones are cheap.
///
/// # Example
///
/// ```
/// use postrider::{HandlerError, RpcServer, Saga, Sagas, Service, saga::SagasHandle, with_state};
///
/// async fn double(_saga: Saga, number: u32) -> Result<u32, HandlerError> {
///     Ok(2 * number)
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let transport = postrider::connect("memory://").await?;
/// let store = postrider::store("memory:").await?;
/// let sagas = Sagas::new(&transport, &store).on("double", double);
/// let handle = sagas.handle();
/// let start = with_state(&handle, async |sagas: SagasHandle, number: u32, _| {
///     Ok::<_, HandlerError>(sagas.get().await?.start_saga("double", "1", &number).await?)
/// });
/// let server = RpcServer::new("numbers").method_named("double", start);
/// let _service = Service::new("numbers", &transport).rpc(server).with_sagas(sagas).start().await?;
/// assert_eq!(handle.get().await?.run::<u32>("double", "2", &21).await?, 42);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct SagasHandle(pub(super) watch::Receiver<Option<RunningSagas>>);

impl SagasHandle {
    /// Waits until the sagas have started. Cancellation safe.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`] if they were dropped before, or could not start.
    pub async fn get(&self) -> Result<RunningSagas> {
        let mut started = self.0.clone();
        let started = started.wait_for(Option::is_some).await.ok().and_then(|sagas| sagas.clone());
        started.ok_or_else(|| {
            let reason = "the sagas have not started; add them to the service, and check its error";
            Error::new(ErrorKind::Unavailable, "start", reason)
        })
    }
}

/// Gives the started sagas to their handles, until the runtime ends.
///
/// A saga function can own a handle, and so itself. Its store would then never be closed.
pub(super) fn share(handles: watch::Sender<Option<RunningSagas>>, sagas: &RunningSagas) {
    struct Shared(watch::Sender<Option<RunningSagas>>);

    impl Drop for Shared {
        fn drop(&mut self) {
            self.0.send_replace(None);
        }
    }

    if handles.receiver_count() > 0 {
        handles.send_replace(Some(sagas.clone()));
        let shared = Shared(handles);
        spawn_boxed(async move { shared.0.closed().await });
    }
}

impl From<&RunningSagas> for SagasHandle {
    fn from(sagas: &RunningSagas) -> Self {
        Self(watch::Sender::new(Some(sagas.clone())).subscribe())
    }
}

impl From<&Self> for SagasHandle {
    fn from(handle: &Self) -> Self {
        handle.clone()
    }
}
