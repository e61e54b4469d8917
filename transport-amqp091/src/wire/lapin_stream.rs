use std::{
    cell::RefCell,
    fmt, io,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker, ready},
    time::{Duration, Instant},
};

use async_rs::{
    Tokio,
    traits::{Executor, Reactor, RuntimeKit},
    util::Task,
};
use bytes::{Buf, BytesMut};
use futures_util::{
    Stream,
    future::BoxFuture,
    io::{AsyncRead, AsyncWrite},
};
use postrider_amqp::OutgoingBytes;
use tokio_util::sync::CancellationToken;
use tracing::{
    dispatcher::{DefaultGuard, Dispatch, set_default},
    instrument::WithSubscriber,
};

use crate::codec::FrameHeader;

#[derive(Debug, Default)]
pub(super) struct Incoming {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    bytes: BytesMut,
    waker: Option<Waker>,
    has_ended: bool,
    is_aborted: bool,
}

impl Incoming {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn push(&self, frame: &[u8]) {
        let mut state = self.state();
        state.bytes.extend_from_slice(frame);
        wake(state);
    }

    pub(super) fn end(&self) {
        let mut state = self.state();
        state.has_ended = true;
        wake(state);
    }

    /// Fails all reads, which ends the thread of lapin.
    ///
    /// The end of the stream is not enough: if both sides close at once, lapin ignores it and waits for an answer forever.
    pub(super) fn abort(&self) {
        let mut state = self.state();
        state.is_aborted = true;
        wake(state);
    }

    fn poll_read(&self, cx: &Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut state = self.state();
        if state.is_aborted {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        if state.bytes.is_empty() {
            // Also at the end of the stream, for `abort`.
            state.waker = Some(cx.waker().clone());
            return if state.has_ended { Poll::Ready(Ok(0)) } else { Poll::Pending };
        }
        let count = state.bytes.len().min(buffer.len());
        state.bytes.copy_to_slice(&mut buffer[..count]);
        Poll::Ready(Ok(count))
    }
}

fn wake(mut state: MutexGuard<'_, State>) {
    let waker = state.waker.take();
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// The stream that lapin uses as its socket. It writes whole frames, because others are written between them.
pub(crate) struct LapinStream {
    incoming: Arc<Incoming>,
    outgoing: Arc<OutgoingBytes>,
    /// An incomplete frame of lapin.
    unfinished: BytesMut,
    closing: CancellationToken,
    /// Unlike `closing`, it is cancelled only after lapin has ended the connection.
    dropped: CancellationToken,
}

impl fmt::Debug for LapinStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LapinStream").finish_non_exhaustive()
    }
}

impl LapinStream {
    pub(super) fn new(outgoing: Arc<OutgoingBytes>, closing: CancellationToken) -> Self {
        let (unfinished, dropped) = (BytesMut::new(), CancellationToken::new());
        Self { incoming: Arc::default(), outgoing, unfinished, closing, dropped }
    }

    pub(super) const fn incoming(&self) -> &Arc<Incoming> {
        &self.incoming
    }

    /// The size of the complete frames in `unfinished`.
    fn complete_size(&self) -> usize {
        let mut size = 0;
        while let Some(rest) = self.unfinished.get(size..) {
            let frame = if rest.starts_with(b"AMQP") {
                // The protocol header is not a frame.
                8
            } else if let Some(header) = FrameHeader::read(rest) {
                header.frame_size()
            } else {
                break;
            };
            if rest.len() < frame {
                break;
            }
            size += frame;
        }
        size
    }

    fn close(&self) {
        self.closing.cancel();
        self.outgoing.close();
    }
}

impl AsyncRead for LapinStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.incoming.poll_read(cx, buffer)
    }
}

impl AsyncWrite for LapinStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.outgoing.poll_ready(cx))?;
        self.unfinished.extend_from_slice(bytes);
        let complete = self.complete_size();
        if complete > 0 {
            let frames = self.unfinished.split_to(complete);
            self.outgoing.append(|buffer| buffer.extend_from_slice(&frames));
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.close();
        Poll::Ready(Ok(()))
    }
}

impl Drop for LapinStream {
    fn drop(&mut self) {
        self.close();
        self.dropped.cancel();
    }
}

thread_local! {
    static WITHOUT_LOGS: RefCell<Option<DefaultGuard>> = const { RefCell::new(None) };
}

/// Disables the logs of the current thread, which must belong to lapin.
///
/// lapin logs an error for each queue that is looked up before it exists. Postrider returns or logs all errors itself.
pub(crate) fn disable_logs() {
    WITHOUT_LOGS.with_borrow_mut(|guard| {
        guard.get_or_insert_with(|| set_default(&Dispatch::none()));
    });
}

/// Tokio as the runtime of lapin, with [`LapinStream`] as the socket.
#[derive(Debug, Clone)]
pub(crate) struct LapinRuntime(Tokio, CancellationToken);

impl LapinRuntime {
    pub(crate) fn of(stream: &LapinStream) -> async_rs::Runtime<Self> {
        async_rs::Runtime::new(Self(Tokio::current(), stream.dropped.clone()))
    }
}

impl RuntimeKit for LapinRuntime {}

impl Executor for LapinRuntime {
    type Task<T: Send + 'static> = <Tokio as Executor>::Task<T>;

    fn block_on<T, F: Future<Output = T>>(&self, future: F) -> T {
        self.0.block_on(future)
    }

    fn spawn<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        future: F,
    ) -> Task<Self::Task<T>> {
        // `disable_logs` does not cover lapin's tasks, which log an error if a channel opens while the connection closes.
        self.0.spawn(future.with_subscriber(Dispatch::none()))
    }

    fn spawn_blocking<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
        &self,
        work: F,
    ) -> Task<Self::Task<T>> {
        self.0.spawn_blocking(work)
    }
}

/// lapin receives an open socket, so it never opens one.
fn unsupported() -> io::Error {
    io::Error::from(io::ErrorKind::Unsupported)
}

impl Reactor for LapinRuntime {
    type TcpStream = LapinStream;
    type Sleep = BoxFuture<'static, ()>;

    fn register<H: Send + 'static>(
        &self,
        _: H,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + 'static> {
        Err::<LapinStream, _>(unsupported())
    }

    fn sleep(&self, duration: Duration) -> Self::Sleep {
        // The heartbeat task of lapin notices the end of its connection only when it wakes up. Later sleeps take their time, so
        // that no loop spins.
        let is_dropped = self.1.is_cancelled();
        let dropped = if is_dropped { CancellationToken::new() } else { self.1.clone() };
        let sleep = self.0.sleep(duration);
        Box::pin(async move { _ = dropped.run_until_cancelled(sleep).await })
    }

    fn interval(&self, duration: Duration) -> impl Stream<Item = Instant> + Send + 'static {
        self.0.interval(duration)
    }

    fn tcp_connect_addr(
        &self,
        _: SocketAddr,
    ) -> impl Future<Output = io::Result<Self::TcpStream>> + Send + 'static {
        std::future::ready(Err(unsupported()))
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicBool, Ordering},
        task::Wake,
    };

    use super::*;

    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Release);
        }
    }

    #[test]
    fn abort_wakes_and_fails_a_reader_that_has_ignored_the_end() {
        let (incoming, woken) = (Incoming::default(), Arc::new(Woken(false.into())));
        let waker = Waker::from(woken.clone());
        let read = || incoming.poll_read(&Context::from_waker(&waker), &mut [0; 8]);
        incoming.push(b"close");
        incoming.end();
        assert!(matches!((read(), read()), (Poll::Ready(Ok(5)), Poll::Ready(Ok(0)))));

        incoming.abort();
        assert!(woken.0.load(Ordering::Acquire));
        assert!(matches!(read(), Poll::Ready(Err(_))));
    }
}
