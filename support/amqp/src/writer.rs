//! The writing half of a socket, which a task and a thread for heartbeats share.
//!
//! Messages are written by a task of the user's runtime, so that none passes between two threads. Handlers can block
//! that runtime, so heartbeats come from a thread that needs none.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc, Mutex,
        mpsc::{self, RecvTimeoutError},
    },
    task::{Context, Poll, Waker, ready},
    thread,
    time::Duration,
};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncWrite, WriteHalf};

use crate::{Stream, lock};

pub(crate) struct Writer {
    socket: WriteHalf<Box<dyn Stream>>,
    /// The rest of whole frames.
    unwritten: BytesMut,
    /// That of the task, while it waits for the socket.
    waker: Option<Waker>,
    /// Ends the thread when it is dropped.
    heartbeats: Option<mpsc::Sender<()>>,
}

impl Writer {
    pub(crate) fn new(socket: WriteHalf<Box<dyn Stream>>) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self {
            socket,
            unwritten: BytesMut::new(),
            waker: None,
            heartbeats: None,
        }))
    }

    pub(crate) fn push(&mut self, frames: BytesMut) {
        self.unwritten.unsplit(frames);
    }

    /// Writes all frames.
    pub(crate) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let written = self.poll_write(cx);
        self.waker = written.is_pending().then(|| cx.waker().clone());
        written
    }

    pub(crate) fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.heartbeats = None;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unwritten.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.unwritten))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.unwritten.advance(written),
            }
        }
        // Otherwise the buffer that these frames came from could not be used again.
        self.unwritten = BytesMut::new();
        // Encrypted streams buffer data.
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    /// Never waits. The task finds an error of the socket itself.
    fn write_heartbeat(&mut self, frame: &[u8]) {
        if self.heartbeats.is_none() {
            return;
        }
        if self.unwritten.is_empty() {
            self.unwritten.extend_from_slice(frame);
        }
        let _written = self.poll_write(&mut Context::from_waker(Waker::noop()));
        // The socket has forgotten its waker.
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}

/// Writes `frame` after each `interval` at which `is_wanted`, until the writer is dropped.
pub(crate) fn send_heartbeats(
    writer: &Arc<Mutex<Writer>>,
    frame: &'static [u8],
    interval: Duration,
    is_wanted: impl Fn() -> bool + Send + 'static,
) -> io::Result<()> {
    let (alive, ended) = mpsc::channel();
    lock(writer).heartbeats = Some(alive);
    let writer = Arc::downgrade(writer);
    let beat = move || {
        while ended.recv_timeout(interval) == Err(RecvTimeoutError::Timeout)
            && is_wanted()
            && let Some(writer) = writer.upgrade()
        {
            lock(&writer).write_heartbeat(frame);
        }
    };
    thread::Builder::new().name("postrider-heartbeat".to_owned()).spawn(beat).map(drop)
}
