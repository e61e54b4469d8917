//! Frames (AMQP 0.9.1, section 4.2.3) and the methods that bypass lapin.

use bytes::{BufMut, BytesMut};
use postrider_core::{Address, Message};

use super::{
    properties::write_properties,
    table::{Reader, write_short},
};

pub(crate) const METHOD: u8 = 1;
const HEADER: u8 = 2;
const BODY: u8 = 3;

/// The last byte of every frame.
pub(crate) const FRAME_END: u8 = 0xce;

pub(crate) const HEARTBEAT: [u8; 8] = [8, 0, 0, 0, 0, 0, 0, FRAME_END];

const BASIC: u16 = 60;

/// The size of a frame without its payload, in bytes.
const OVERHEAD: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    kind: u8,
    pub(crate) channel: u16,
    payload: usize,
}

impl FrameHeader {
    /// In bytes.
    pub(crate) const SIZE: usize = 7;

    /// Returns `None` if the header is incomplete.
    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        let (kind, channel, payload) = (reader.u8()?, reader.u16()?, reader.u32()?);
        Some(Self { kind, channel, payload: payload as usize })
    }

    /// The size of the whole frame, in bytes.
    pub(crate) const fn frame_size(self) -> usize {
        self.payload.saturating_add(OVERHEAD)
    }

    /// Whether the frame contains the properties of a message.
    pub(crate) const fn is_content_header(self) -> bool {
        self.kind == HEADER
    }

    pub(crate) const fn is_body(self) -> bool {
        self.kind == BODY
    }

    pub(crate) const fn is_method(self) -> bool {
        self.kind == METHOD
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Method<'a> {
    ConnectionStart {
        server_properties: &'a [u8],
    },
    ConnectionClose {
        code: u16,
        text: &'a [u8],
    },
    ConnectionBlocked {
        reason: &'a [u8],
    },
    ConnectionUnblocked,
    ChannelOpenOk,
    ChannelClose {
        code: u16,
        text: &'a [u8],
    },
    ChannelCloseOk,
    ConsumeOk,
    Cancel,
    CancelOk {
        consumer: &'a [u8],
    },
    Deliver {
        tag: u64,
        redelivered: bool,
        exchange: &'a [u8],
        routing_key: &'a [u8],
    },
    /// An unroutable message follows.
    Return,
    Ack {
        tag: u64,
        multiple: bool,
    },
    Nack {
        tag: u64,
        multiple: bool,
    },
    /// Handled by lapin.
    Other,
}

impl<'a> Method<'a> {
    pub(crate) fn read(payload: &'a [u8]) -> Option<Self> {
        let mut reader = Reader(payload);
        Some(match (reader.u16()?, reader.u16()?) {
            (10, 10) => {
                reader.u16()?;
                Self::ConnectionStart { server_properties: reader.long()? }
            }
            (10, 50) => Self::ConnectionClose { code: reader.u16()?, text: reader.short()? },
            (10, 60) => Self::ConnectionBlocked { reason: reader.short()? },
            (10, 61) => Self::ConnectionUnblocked,
            (20, 11) => Self::ChannelOpenOk,
            (20, 40) => Self::ChannelClose { code: reader.u16()?, text: reader.short()? },
            (20, 41) => Self::ChannelCloseOk,
            (BASIC, 21) => Self::ConsumeOk,
            (BASIC, 30) => Self::Cancel,
            (BASIC, 31) => Self::CancelOk { consumer: reader.short()? },
            (BASIC, 50) => Self::Return,
            (BASIC, 60) => {
                reader.short()?;
                Self::Deliver {
                    tag: reader.u64()?,
                    redelivered: reader.u8()? & 1 != 0,
                    exchange: reader.short()?,
                    routing_key: reader.short()?,
                }
            }
            (BASIC, 80) => Self::Ack { tag: reader.u64()?, multiple: reader.u8()? & 1 != 0 },
            (BASIC, 120) => Self::Nack { tag: reader.u64()?, multiple: reader.u8()? & 1 != 0 },
            _ => Self::Other,
        })
    }
}

fn write_frame(buffer: &mut BytesMut, kind: u8, channel: u16, write: impl FnOnce(&mut BytesMut)) {
    buffer.put_u8(kind);
    buffer.put_u16(channel);
    super::table::write_sized(buffer, write);
    buffer.put_u8(FRAME_END);
}

fn write_method(
    buffer: &mut BytesMut,
    channel: u16,
    method: u16,
    write: impl FnOnce(&mut BytesMut),
) {
    write_frame(buffer, METHOD, channel, |buffer| {
        buffer.put_u16(BASIC);
        buffer.put_u16(method);
        write(buffer);
    });
}

/// Writes a mandatory publish, in frames of up to `frame_max` bytes.
pub(crate) fn write_publish(
    buffer: &mut BytesMut,
    channel: u16,
    frame_max: usize,
    address: &Address,
    message: &Message,
    publish_id: Option<u64>,
) {
    const MANDATORY: u8 = 1;
    write_method(buffer, channel, 40, |buffer| {
        buffer.put_u16(0);
        write_short(buffer, address.exchange_name());
        write_short(buffer, address.routing_key());
        buffer.put_u8(MANDATORY);
    });
    write_frame(buffer, HEADER, channel, |buffer| {
        buffer.put_u16(BASIC);
        buffer.put_u16(0);
        buffer.put_u64(message.body.len() as u64);
        write_properties(buffer, message, publish_id);
    });
    for part in message.body.chunks(frame_max.saturating_sub(OVERHEAD).max(1)) {
        write_frame(buffer, BODY, channel, |buffer| buffer.put_slice(part));
    }
}

/// Acknowledges a delivery, or all up to it if `multiple`.
pub(crate) fn write_ack(buffer: &mut BytesMut, channel: u16, tag: u64, multiple: bool) {
    write_method(buffer, channel, 80, |buffer| {
        buffer.put_u64(tag);
        buffer.put_u8(u8::from(multiple));
    });
}

pub(crate) fn write_nack(buffer: &mut BytesMut, channel: u16, tag: u64, requeue: bool) {
    write_method(buffer, channel, 120, |buffer| {
        buffer.put_u64(tag);
        buffer.put_u8(u8::from(requeue) << 1);
    });
}

/// Requeues all unsettled deliveries up to `tag`.
pub(crate) fn write_requeue_up_to(buffer: &mut BytesMut, channel: u16, tag: u64) {
    write_method(buffer, channel, 120, |buffer| {
        buffer.put_u64(tag);
        // The bits `multiple` and `requeue`.
        buffer.put_u8(0b11);
    });
}

/// RabbitMQ 4.3 and later counts a `reject` as a failure, but not a `nack`.
pub(crate) fn write_reject(buffer: &mut BytesMut, channel: u16, tag: u64) {
    write_method(buffer, channel, 90, |buffer| {
        buffer.put_u64(tag);
        buffer.put_u8(1);
    });
}

/// Writes `channel.close-ok` and `channel.open`.
pub(crate) fn write_reopen(buffer: &mut BytesMut, channel: u16) {
    write_frame(buffer, METHOD, channel, |buffer| buffer.put_slice(&[0, 20, 0, 41]));
    write_frame(buffer, METHOD, channel, |buffer| buffer.put_slice(&[0, 20, 0, 10, 0]));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_the_body_into_frames() {
        let mut buffer = BytesMut::new();
        let message = Message::new(vec![7; 100]);
        write_publish(&mut buffer, 3, 48, &Address::queue("q"), &message, None);
        let (mut bytes, mut sizes) = (&buffer[..], Vec::new());
        while let Some(header) = FrameHeader::read(bytes) {
            assert_eq!((header.channel, bytes[header.frame_size() - 1]), (3, FRAME_END));
            sizes.push((header.kind, header.payload));
            bytes = &bytes[header.frame_size()..];
        }
        assert_eq!(sizes[2..], [(BODY, 40), (BODY, 40), (BODY, 20)]);
    }

    #[test]
    fn reads_methods_and_rejects_truncated_ones() {
        let mut buffer = BytesMut::new();
        write_ack(&mut buffer, 1, 9, true);
        let payload = &buffer[FrameHeader::SIZE..buffer.len() - 1];
        assert_eq!(Method::read(payload), Some(Method::Ack { tag: 9, multiple: true }));
        for length in 0..payload.len() {
            assert_eq!(Method::read(&payload[..length]), None);
        }
    }
}
