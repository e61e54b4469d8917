/// Adds a state to a handler, so that `async fn(state, message, context)` can be registered in any server, worker or
/// subscription. The handler receives a clone of the state, usually of an [`Arc`](std::sync::Arc).
///
/// It also fits saga functions and projections. In a closure, write the type of each parameter that it uses.
///
/// # Example
///
/// ```
/// use std::sync::{Arc, atomic::{AtomicU64, Ordering}};
/// use postrider::{Context, HandlerError, RpcServer, Task, Worker, with_state};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Default)]
/// struct App { photos: AtomicU64 }
///
/// #[derive(Serialize, Deserialize)]
/// struct Resize { photo: String }
///
/// impl Task for Resize { const TYPE: &'static str = "resize"; }
///
/// async fn resize(app: Arc<App>, _task: Resize, _context: Context) -> Result<(), HandlerError> {
///     app.photos.fetch_add(1, Ordering::Relaxed);
///     Ok(())
/// }
///
/// impl App {
///     async fn count(self: Arc<Self>, _: (), _: Context) -> Result<u64, HandlerError> {
///         Ok(self.photos.load(Ordering::Relaxed))
///     }
/// }
///
/// let app = Arc::new(App::default());
/// let worker = Worker::new("resize").on(with_state(&app, resize));
/// let server = RpcServer::new("photos").method_named("count", with_state(&app, App::count));
/// # drop((worker, server));
/// ```
pub fn with_state<S, T, C, F, Fut>(
    state: &S,
    handler: F,
) -> impl Fn(T, C) -> Fut + Send + Sync + 'static
where
    S: Clone + Send + Sync + 'static,
    F: Fn(S, T, C) -> Fut + Send + Sync + 'static,
{
    let state = state.clone();
    move |message, context| handler(state.clone(), message, context)
}
