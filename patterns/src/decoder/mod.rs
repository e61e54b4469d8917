//! Reads the messages of other systems.
//!
//! A [`Decoder`] reads the type, data and ID of a message in another format, for a [`Worker`](crate::Worker) or a
//! [`Subscription`](crate::Subscription). [`Celery`], [`CloudEvents`], [`MassTransit`] and [`NestJs`] are built in.
//!
//! The message itself is not changed. Retries, dead letters and redrives have its original body and headers.
//!
//! # Example: lines of text
//!
//! ```
//! use postrider::{Worker, decoder::{DecodeError, Decoded, Received}};
//!
//! /// Reads `resize 7 photo.png`.
//! fn line(received: &Received<'_>) -> Result<Option<Decoded>, DecodeError> {
//!     let words: Vec<_> = str::from_utf8(&received.message().body)?.splitn(3, ' ').collect();
//!     let [task_type, id, path] = words[..] else { return Err("expected three words".into()) };
//!     Ok(Some(Decoded::new(task_type).with_id(id).with_data(&path)))
//! }
//!
//! let worker = Worker::new("photos").decoder(line);
//! # drop(worker);
//! ```

mod celery;
mod celery_body;
pub(crate) mod cloud_events;
mod decode;
mod decoded;
mod json_key;
mod kombu;
mod mass_transit;
mod nestjs;
mod received;
mod transcode;

pub(crate) use self::decode::{Decoding, Foreign};
pub use self::{
    celery::Celery,
    cloud_events::CloudEvents,
    decode::Decoder,
    decoded::{DecodeError, Decoded},
    mass_transit::MassTransit,
    nestjs::NestJs,
    received::Received,
};
