//! Streams of large payloads through the broker, in bounded memory.
//!
//! A [`StreamSender`] sends any [`AsyncRead`](tokio::io::AsyncRead) to a [`StreamReceiver`]. The receiver's handler reads it or
//! saves it to a file. The chunks of 256 KiB go to one of the receivers of a service.
//!
//! - Bounded memory: all transfers of a sender or receiver share a limit.
//! - Integrity: a reader only sees the end of the stream after the BLAKE3 hash was verified.
//! - Lost connections: missing chunks are sent again. If a receiver is silent for 5 seconds, the stream is offered
//!   to the other receivers of the service.
//! - Resuming: the same payload under the same ID, saved to the same file, continues where it stopped.
//! - A transfer ends with a receipt after the handler has finished, or with a [`StreamError`] on both sides.
//!
//! # Example: send a file to a service
//!
//! Add the receiver to a service with `configure`, and create the sender on `Postrider::transport`:
//!
//! ```
//! use postrider::{Incoming, Outgoing, StreamReceiver, StreamSender, prelude::*};
//!
//! async fn save(incoming: Incoming, _: Context) -> Result<(), HandlerError> {
//!     // `file_name` is `None` for names that lead to another directory.
//!     let path = format!("/srv/archive/{}", incoming.file_name().unwrap_or("unnamed"));
//!     incoming.save_to(path).await?;
//!     Ok(())
//! }
//!
//! fn archive(post: &Postrider) -> ServiceBuilder {
//!     let receiver = StreamReceiver::new("archive").on(save);
//!     post.service("archive").configure(|service| service.receiver(receiver))
//! }
//!
//! async fn upload(post: &Postrider) -> anyhow::Result<()> {
//!     let sender = StreamSender::new(post.transport()).await?;
//!     sender.send("archive", Outgoing::file("film.mp4").await?).await?;
//!     Ok(())
//! }
//! ```
//!
//! # Example: read a payload, without a service
//!
//! ```
//! use std::{io::Cursor, time::Duration};
//! use postrider::{Incoming, Outgoing, StreamReceiver, StreamSender};
//! use tokio::io::AsyncReadExt;
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let transport = postrider::connect("memory://").await?;
//! let receiver = StreamReceiver::new("archive")
//!     .on(|mut incoming: Incoming, _context| async move {
//!         let mut text = String::new();
//!         incoming.read_to_string(&mut text).await?;
//!         println!("{:?} has {} lines", incoming.name(), text.lines().count());
//!         Ok(())
//!     })
//!     .start(&transport)
//!     .await?;
//!
//! let sender = StreamSender::new(&transport).await?;
//! let report = Outgoing::seekable(Cursor::new("cd-1,17\ncd-2,4\n")).with_name("stock.csv");
//! let receipt = sender.send("archive", report).await?;
//! assert_eq!(receipt.length, 15);
//! receiver.stop(Duration::from_secs(5)).await;
//! # Ok(())
//! # }
//! ```

mod budget;
mod integrity;
mod limits;
mod progress;
mod reassembly;
mod receiver;
mod sender;
mod wire;

pub use crate::error::{StreamError, stream_codes as codes};
pub use integrity::{ContentHash, NoContentHash};
pub use progress::Progress;
pub use receiver::{Incoming, Saved, StreamReceiver};
pub use sender::{Outgoing, Receipt, StreamSender, StreamSenderBuilder, Transfer};
