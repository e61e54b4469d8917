use std::{
    env, io,
    pin::Pin,
    sync::LazyLock,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use postrider_patterns::{Incoming, Outgoing, StreamSender};
use tokio::{
    io::{AsyncRead, AsyncReadExt, ReadBuf},
    sync::mpsc,
    time::timeout,
};

use crate::{
    streams::{SERVICE, new_receiver, payload},
    support::{TIMEOUT, World, tests},
};

tests! {
    any_broker: transfers_a_large_payload_over_five_connection_losses;
}

/// In bytes. Each sixth must exceed the window of the sender, so that every loss interrupts the transfer.
static LENGTH: LazyLock<u64> = LazyLock::new(|| {
    let mebibytes = env::var("POSTRIDER_STREAM_MIB").map_or(Ok(64), |text| text.parse::<u64>());
    mebibytes.expect("POSTRIDER_STREAM_MIB is a number") << 20
});

/// Timeout on a busy machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(300);

/// Repeated content. Its length is a prime number, so that all chunks differ.
static PERIOD: LazyLock<Bytes> = LazyLock::new(|| payload(1_000_003, 11));

/// Returns the content from `offset` up to its next repetition.
fn bytes_at(offset: u64) -> &'static [u8] {
    &PERIOD[(offset % PERIOD.len() as u64) as usize..]
}

/// A source that cannot seek, at this offset.
struct Source(u64);

impl AsyncRead for Source {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let bytes = bytes_at(self.0);
        let most = (*LENGTH - self.0).min(buffer.remaining() as u64) as usize;
        let bytes = &bytes[..bytes.len().min(most)];
        buffer.put_slice(bytes);
        self.0 += bytes.len() as u64;
        Poll::Ready(Ok(()))
    }
}

/// Compares a stream with the source, and returns its length.
async fn compare(incoming: &mut Incoming) -> io::Result<u64> {
    let mut buffer = vec![0; 64 * 1024];
    let mut offset = 0;
    loop {
        let size = incoming.read(&mut buffer).await?;
        let mut read = &buffer[..size];
        if read.is_empty() {
            return Ok(offset);
        }
        while !read.is_empty() {
            let expected = bytes_at(offset);
            let (piece, rest) = read.split_at(read.len().min(expected.len()));
            if piece != &expected[..piece.len()] {
                return Err(io::Error::other(format!("wrong content after {offset}")));
            }
            offset += piece.len() as u64;
            read = rest;
        }
    }
}

async fn transfers_a_large_payload_over_five_connection_losses(world: &World) {
    let (sending, receiving) = (world.connect().await, world.connect().await);
    let (done, mut finished) = mpsc::channel(1);
    let receiver = new_receiver()
        .on(move |mut incoming: Incoming, _| {
            let done = done.clone();
            async move {
                let compared = compare(&mut incoming).await;
                Ok(done.send((compared, incoming.hash())).await?)
            }
        })
        .start(&receiving.transport)
        .await
        .unwrap();
    let sender = StreamSender::builder(&sending.transport);
    let sender = sender.connect().await.unwrap();
    let mut transfer = sender.start(SERVICE, Outgoing::reader(Source(0))).unwrap();
    for round in 1..=5 {
        let mut progress = transfer.progress();
        let far = progress.wait_for(|progress| progress.bytes >= *LENGTH / 6 * round);
        if timeout(LONG_TIMEOUT, far).await.unwrap().is_err() {
            panic!("the transfer ended in round {round}: {:?}", transfer.finish().await);
        }
        match round {
            1 | 4 => sending.cut().await,
            2 | 5 => receiving.cut().await,
            _ => {
                sending.cut().await;
                receiving.cut().await;
            }
        }
    }
    let receipt = timeout(LONG_TIMEOUT, transfer.finish()).await.unwrap().unwrap();
    let (compared, hash) = finished.recv().await.unwrap();
    assert_eq!(compared.unwrap(), *LENGTH);
    assert_eq!((receipt.length, Some(receipt.hash)), (*LENGTH, hash));
    receiver.stop(TIMEOUT).await;
}
