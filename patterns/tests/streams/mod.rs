//! Streams of large payloads.

mod connection_loss;
mod files;
mod large;
mod protocol;
mod transfers;

use std::{
    fs, io,
    path::{Path, PathBuf},
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use postrider_core::{Env, Transport};
use postrider_patterns::{
    ContentHash, Incoming, Outgoing, Progress, Running, StreamReceiver, StreamSender,
    StreamSenderBuilder, Transfer,
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncSeek, ReadBuf},
    sync::{mpsc, watch},
};

use crate::support::{self, Test, in_time};

const SERVICE: &str = "archive";
const CHUNK: usize = 16 * 1024;

fn new_receiver() -> StreamReceiver {
    StreamReceiver::new(SERVICE)
}

fn sender_builder(transport: &Arc<dyn Transport>) -> StreamSenderBuilder {
    StreamSender::builder(transport).chunk_size(CHUNK as u32)
}

async fn new_sender(transport: &Arc<dyn Transport>) -> StreamSender {
    sender_builder(transport).connect().await.unwrap()
}

type Reads = mpsc::Receiver<io::Result<Read>>;

/// A stream that was read to its end.
#[derive(Debug)]
struct Read {
    name: Option<String>,
    content_type: Option<String>,
    metadata: Vec<(String, String)>,
    length: Option<u64>,
    body: Vec<u8>,
}

async fn read_all(mut incoming: Incoming) -> io::Result<Read> {
    let mut body = Vec::new();
    assert_eq!(incoming.hash(), None);
    incoming.read_to_end(&mut body).await?;
    assert_eq!(incoming.hash(), Some(ContentHash::of(&body)));
    Ok(Read {
        name: incoming.name().map(str::to_owned),
        content_type: incoming.content_type().map(str::to_owned),
        metadata: incoming.metadata().clone().into_iter().collect(),
        length: incoming.length(),
        body,
    })
}

/// Starts a receiver that reads each stream to its end.
async fn start_reader(transport: &Arc<dyn Transport>) -> (Running, Reads) {
    let (sender, reads) = mpsc::channel(64);
    let receiver = new_receiver().on(move |incoming, _| {
        let sender = sender.clone();
        async move {
            let read = read_all(incoming).await;
            let error = read.as_ref().err().map(io::Error::kind);
            sender.send(read).await?;
            error.map_or(Ok(()), |kind| Err(io::Error::from(kind).into()))
        }
    });
    (receiver.start(transport).await.unwrap(), reads)
}

/// A directory for received files.
struct Directory(TempDir);

impl Directory {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    /// The file that [`start_saver`](Self::start_saver) writes.
    fn target(&self) -> PathBuf {
        self.path().join("film.mp4")
    }

    /// The sorted names of all files.
    fn files(&self) -> Vec<String> {
        let entries = fs::read_dir(self.path()).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        support::sorted(names)
    }

    /// Starts a receiver that saves each stream to the same file, and sends its progress before.
    async fn start_saver(
        &self,
        transport: &Arc<dyn Transport>,
    ) -> (Running, mpsc::Receiver<watch::Receiver<Progress>>) {
        let (sender, saves) = mpsc::channel(64);
        let target = self.target();
        let receiver = new_receiver().on(move |incoming: Incoming, _| {
            let (sender, target) = (sender.clone(), target.clone());
            async move {
                sender.send(incoming.progress()).await?;
                incoming.save_to(target).await?;
                Ok(())
            }
        });
        (receiver.start(transport).await.unwrap(), saves)
    }
}

/// Returns pseudorandom bytes.
fn payload(length: usize, seed: u64) -> Bytes {
    let env = Env::simulated(seed);
    let words = std::iter::repeat_with(|| env.random().to_le_bytes());
    words.flatten().take(length).collect()
}

/// Starts a transfer that can be read up to `bytes`, and waits until they are sent.
async fn start_partially(
    sender: &StreamSender,
    body: &Bytes,
    bytes: usize,
    outgoing: fn(Source) -> Outgoing,
) -> (Transfer, Limit) {
    let (source, limit) = limited(body.clone());
    limit.set(bytes as u64);
    let transfer = sender.start(SERVICE, outgoing(source)).unwrap();
    wait_for_bytes(&mut transfer.progress(), bytes as u64).await;
    (transfer, limit)
}

/// Waits until a transfer has reached `bytes`.
async fn wait_for_bytes(progress: &mut watch::Receiver<Progress>, bytes: u64) {
    in_time(progress.wait_for(|progress| progress.bytes >= bytes)).await.unwrap();
}

/// A source that can be read up to a limit.
#[derive(Clone)]
struct Source {
    data: Bytes,
    position: u64,
    limit: Limit,
}

#[derive(Clone, Default)]
struct Limit(Arc<Mutex<LimitState>>);

#[derive(Default)]
struct LimitState {
    bytes: u64,
    read: u64,
    waker: Option<Waker>,
}

impl Limit {
    fn set(&self, bytes: u64) {
        let mut state = self.0.lock().unwrap();
        state.bytes = bytes;
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
    }

    /// How far the source was read.
    fn read(&self) -> u64 {
        self.0.lock().unwrap().read
    }
}

/// A source that cannot be read before its limit is set.
fn limited(data: Bytes) -> (Source, Limit) {
    let limit = Limit::default();
    (Source { data, position: 0, limit: limit.clone() }, limit)
}

impl AsyncRead for Source {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let limit = self.limit.clone();
        let mut state = limit.0.lock().unwrap();
        let end = state.bytes.min(self.data.len() as u64);
        if self.position >= end && end < self.data.len() as u64 {
            state.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let size = (end - self.position).min(buffer.remaining() as u64);
        let start = self.position as usize;
        buffer.put_slice(&self.data[start..start + size as usize]);
        self.position += size;
        state.read = state.read.max(self.position);
        Poll::Ready(Ok(()))
    }
}

impl AsyncSeek for Source {
    fn start_seek(mut self: Pin<&mut Self>, position: io::SeekFrom) -> io::Result<()> {
        let io::SeekFrom::Start(offset) = position else { panic!("{position:?}") };
        self.position = offset;
        Ok(())
    }

    fn poll_complete(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<u64>> {
        Poll::Ready(Ok(self.position))
    }
}

pub(crate) const MODULES: &[&[Test]] =
    &[transfers::TESTS, connection_loss::TESTS, files::TESTS, protocol::TESTS, large::TESTS];
