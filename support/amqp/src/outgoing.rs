use std::{
    future::poll_fn,
    io,
    sync::{Arc, Mutex, MutexGuard, Weak},
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::BytesMut;
use postrider_core::Env;
use tokio::{
    io::WriteHalf,
    sync::Notify,
    task::yield_now,
    time::{sleep, timeout},
};

use crate::{
    Stream, lock,
    writer::{Writer, send_heartbeats},
};

/// The buffer size in bytes above which writers should wait.
const MAX_WAITING: usize = 512 * 1024;

/// The time limit for writing the remaining bytes after [`OutgoingBytes::close`].
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection is under load if it has more to write this soon after a write.
const BUSY: Duration = Duration::from_micros(100);

/// A write buffer that sends many frames with one system call.
#[derive(Debug, Default)]
pub struct OutgoingBytes {
    state: Mutex<State>,
    changed: Notify,
    closed: Notify,
    /// The socket ends with the task that writes to it.
    writer: Weak<Mutex<Writer>>,
}

#[derive(Debug, Default)]
struct State {
    bytes: BytesMut,
    waiting: Vec<Waker>,
    is_closed: bool,
    is_aborted: bool,
    failure: Option<io::ErrorKind>,
    /// Nothing is written any more, so writers must not wait.
    is_ended: bool,
}

impl OutgoingBytes {
    /// Starts the task that writes to `socket`.
    #[must_use]
    pub fn start(socket: WriteHalf<Box<dyn Stream>>) -> Arc<Self> {
        let writer = Writer::new(socket);
        let outgoing = Arc::new(Self { writer: Arc::downgrade(&writer), ..Self::default() });
        tokio::spawn(write(writer, outgoing.clone()));
        outgoing
    }

    /// Starts a thread that writes `frame` after each `interval` until the buffer is closed, even while the runtime is
    /// blocked. It calls `on_beat` each time.
    ///
    /// # Errors
    ///
    /// If the thread cannot be started.
    pub fn send_heartbeats(
        self: &Arc<Self>,
        frame: &'static [u8],
        interval: Duration,
        on_beat: impl Fn() + Send + 'static,
    ) -> io::Result<()> {
        let Some(writer) = self.writer.upgrade().filter(|_| !interval.is_zero()) else {
            return Ok(());
        };
        let outgoing = Arc::clone(self);
        send_heartbeats(&writer, frame, interval, move || {
            on_beat();
            !outgoing.state().is_closed
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Appends complete frames to the buffer.
    pub fn append<T>(&self, write: impl FnOnce(&mut BytesMut) -> T) -> T {
        let mut state = self.state();
        let was_empty = state.bytes.is_empty();
        let written = write(&mut state.bytes);
        drop(state);
        if was_empty {
            self.changed.notify_one();
        }
        written
    }

    /// Whether writers should wait.
    #[must_use]
    pub fn is_congested(&self) -> bool {
        let state = self.state();
        state.bytes.len() >= MAX_WAITING && !state.is_ended
    }

    /// Waits until the buffer is below its limit.
    ///
    /// # Errors
    ///
    /// The error of the socket.
    pub fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.state();
        if let Some(failure) = state.failure {
            return Poll::Ready(Err(failure.into()));
        }
        if state.bytes.len() < MAX_WAITING || state.is_ended {
            return Poll::Ready(Ok(()));
        }
        state.waiting.push(cx.waker().clone());
        Poll::Pending
    }

    /// Writes the remaining bytes and closes the socket, within one second.
    pub fn close(&self) {
        self.state().is_closed = true;
        self.changed.notify_one();
        self.closed.notify_one();
    }

    /// Closes the socket without writing the remaining bytes, or any that are appended later.
    pub fn abort(&self) {
        self.state().is_aborted = true;
        self.close();
    }

    /// Waits for bytes to write; `None` if the buffer is closed. Cancellation safe.
    async fn take(&self) -> Option<BytesMut> {
        let idle_since = Env::system().now();
        loop {
            {
                let mut state = self.state();
                if !state.bytes.is_empty() && !state.is_aborted {
                    state.waiting.drain(..).for_each(Waker::wake);
                    return Some(state.bytes.split());
                }
                if state.is_closed {
                    return None;
                }
            }
            self.changed.notified().await;
            // Under load, other tasks append first, which saves system calls. Otherwise that would only add latency.
            if idle_since.elapsed() < BUSY {
                yield_now().await;
            }
        }
    }

    fn end(&self, result: io::Result<()>) {
        let mut state = self.state();
        state.failure = result.err().map(|error| error.kind());
        state.is_ended = true;
        state.waiting.drain(..).for_each(Waker::wake);
    }
}

async fn write(writer: Arc<Mutex<Writer>>, outgoing: Arc<OutgoingBytes>) {
    let result = write_until_closed(&writer, &outgoing).await;
    let is_ok = result.is_ok();
    outgoing.end(result);
    if is_ok {
        let _closed = timeout(CLOSE_TIMEOUT, poll_fn(|cx| lock(&writer).poll_shutdown(cx))).await;
    }
}

async fn write_until_closed(writer: &Mutex<Writer>, outgoing: &OutgoingBytes) -> io::Result<()> {
    let mut deadline = Box::pin(async {
        outgoing.closed.notified().await;
        sleep(CLOSE_TIMEOUT).await;
    });
    while let Some(bytes) = outgoing.take().await {
        lock(writer).push(bytes);
        let writing = poll_fn(|cx| lock(writer).poll_flush(cx));
        tokio::select! {
            biased;
            written = writing => written?,
            () = &mut deadline => return Err(io::ErrorKind::TimedOut.into()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, duplex, split};

    use super::*;

    #[tokio::test]
    async fn closing_writes_the_remaining_bytes_and_aborting_does_not() {
        for (aborts, expected) in [(false, &b"ab"[..]), (true, b"")] {
            let (socket, mut other) = duplex(8);
            let socket: Box<dyn Stream> = Box::new(socket);
            let outgoing = OutgoingBytes::start(split(socket).1);
            outgoing.append(|buffer| buffer.extend_from_slice(b"a"));
            if aborts {
                outgoing.abort();
            } else {
                outgoing.close();
            }
            outgoing.append(|buffer| buffer.extend_from_slice(b"b"));
            let mut received = Vec::new();
            other.read_to_end(&mut received).await.unwrap();
            assert_eq!(received, expected);
        }
    }

    #[tokio::test]
    async fn heartbeats_need_no_runtime_and_never_split_a_frame() {
        let (socket, mut other) = duplex(4);
        let socket: Box<dyn Stream> = Box::new(socket);
        let outgoing = OutgoingBytes::start(split(socket).1);
        outgoing.append(|buffer| buffer.extend_from_slice(b"abcdef"));
        yield_now().await;
        let (beat, beats) = std::sync::mpsc::channel();
        let on_beat = move || beat.send(()).unwrap_or_default();
        outgoing.send_heartbeats(b"-", Duration::from_millis(1), on_beat).unwrap();
        // This blocks the only thread of the runtime.
        let mut received = Vec::new();
        for () in beats {
            let _is_read = futures_util::FutureExt::now_or_never(tokio::task::unconstrained(
                other.read_buf(&mut received),
            ));
            if received.len() >= 8 {
                break;
            }
        }
        assert_eq!(received[..8], *b"abcdef--");
    }

    #[tokio::test(start_paused = true)]
    async fn writers_do_not_wait_for_a_closed_connection() {
        // The other side does not read.
        let (socket, _other) = duplex(1);
        let socket: Box<dyn Stream> = Box::new(socket);
        let outgoing = OutgoingBytes::start(split(socket).1);
        for _ in 0..2 {
            outgoing.append(|buffer| buffer.resize(MAX_WAITING, 0));
            sleep(Duration::from_millis(1)).await;
        }
        assert!(outgoing.is_congested());
        let ready = poll_fn(|cx| outgoing.poll_ready(cx));
        let (ready, ()) = tokio::join!(timeout(2 * CLOSE_TIMEOUT, ready), async {
            sleep(Duration::from_millis(1)).await;
            outgoing.close();
        });
        assert!(ready.is_ok(), "a writer waits for ever");
        assert!(!outgoing.is_congested());
    }
}
