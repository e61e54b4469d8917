mod client;
mod outgoing;
mod reply_queue;
mod sender_task;
mod source;
mod transfer;
mod window;

pub use client::{StreamSender, StreamSenderBuilder};
pub use outgoing::Outgoing;
pub use source::Receipt;
pub use transfer::Transfer;
