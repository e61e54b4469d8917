//! Transfers: AMQP 1.0 part 2, section 2.7.5.

use bytes::{BufMut, BytesMut};

use crate::codec::{
    Cursor, Problem,
    constructor::{BINARY_8, DESCRIBED, FALSE, LIST_8, TRUE, UINT, UINT_0, ULONG_8},
};

/// The size of what [`write()`] writes.
pub(super) const TRANSFER_BYTES: usize = 25;

/// Writes the performative. Each frame of a message may repeat its ID, which is also its tag.
pub(super) fn write(
    frames: &mut BytesMut,
    handle: u32,
    delivery: u32,
    is_settled: bool,
    more: bool,
) {
    let flag = |is_set| if is_set { TRUE } else { FALSE };
    // The descriptor, and the size and number of the fields.
    frames.put_slice(&[DESCRIBED, ULONG_8, 0x14, LIST_8, 20, 6, UINT]);
    frames.put_u32(handle);
    frames.put_u8(UINT);
    frames.put_u32(delivery);
    frames.put_slice(&[BINARY_8, 4]);
    frames.put_u32(delivery);
    frames.put_slice(&[UINT_0, flag(is_settled), flag(more)]);
}

/// The decoded body of a transfer frame.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Transfer<'a> {
    pub(crate) handle: u32,
    /// The delivery ID, in the first transfer of a message.
    pub(crate) delivery: Option<u32>,
    /// Whether the message continues in the next transfer.
    pub(crate) more: bool,
    pub(crate) aborted: bool,
    /// A message or a part of it.
    pub(crate) payload: &'a [u8],
}

impl<'a> Transfer<'a> {
    pub(crate) fn read(body: &'a [u8]) -> Result<Self, Problem> {
        let mut cursor = Cursor::new(body);
        cursor.descriptor()?;
        let fields = cursor.value()?;
        let payload = cursor.rest();
        let mut transfer = Self { payload, ..Self::default() };
        for (index, field) in fields.fields()?.enumerate().take(10) {
            let field = field?;
            let number = || field.as_unsigned().and_then(|number| u32::try_from(number).ok());
            match index {
                0 => transfer.handle = number().ok_or(Problem::OutOfRange)?,
                1 => transfer.delivery = number(),
                5 => transfer.more = field.as_bool().unwrap_or(false),
                9 => transfer.aborted = field.as_bool().unwrap_or(false),
                _ => {}
            }
        }
        Ok(transfer)
    }
}
