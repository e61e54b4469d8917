//! Encoding and decoding of AMQP 0.9.1 messages.
//!
//! lapin closes the connection if a message contains bytes that it cannot represent. This codec omits them instead, and
//! reports the reason.

mod frame;
mod properties;
mod table;

pub(crate) use frame::{
    FRAME_END, FrameHeader, HEARTBEAT, METHOD, Method, write_ack, write_nack, write_publish,
    write_reject, write_reopen, write_requeue_up_to,
};
pub(crate) use properties::{Content, read_content};
pub(crate) use table::read_table;
