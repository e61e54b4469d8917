//! Keeps the work on large bodies away from the threads of the runtime, which may be those of a user's application.

use std::{
    future::pending,
    panic::resume_unwind,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
};

use tokio::{
    sync::Notify,
    task::{JoinError, spawn_blocking},
};

#[derive(Default)]
struct Woken(Notify);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Polls `work` on the blocking pool. It occupies no thread while it waits, and ends when this is dropped.
pub(crate) async fn on_blocking_pool<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    let (mut work, woken) = (Box::pin(work), Arc::new(Woken::default()));
    loop {
        let waker = Waker::from(Arc::clone(&woken));
        let polled =
            spawn_blocking(move || (work.as_mut().poll(&mut Context::from_waker(&waker)), work));
        work = match polled.await.map_err(JoinError::try_into_panic) {
            Ok((Poll::Ready(output), _)) => return output,
            Ok((Poll::Pending, work)) => work,
            Err(Ok(panic)) => resume_unwind(panic),
            Err(Err(_shutdown)) => return pending().await,
        };
        woken.0.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use super::*;

    #[tokio::test]
    async fn other_tasks_run_while_it_blocks() {
        let ((sender, receiver), (started, has_started)) =
            (mpsc::channel(), tokio::sync::oneshot::channel());
        tokio::spawn(async move { sender.send(has_started.await) });
        let work = async move {
            tokio::time::sleep(Duration::from_millis(1)).await;
            started.send(7).unwrap();
            receiver.recv_timeout(Duration::from_secs(60))
        };
        assert_eq!(on_blocking_pool(work).await, Ok(Ok(7)));
    }
}
