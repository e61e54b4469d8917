//! Malformed messages between well-formed ones, split into frames of different sizes.
//!
//! Each file in `tests/corpus` contains one message.

use std::{path::Path, time::Duration};

use bytes::BytesMut;
use postrider_amqp::{Delivered, Version};
use postrider_core::{Env, MAX_HEADER_BYTES};
use postrider_testkit::corpus::{Sample, fuzz, samples};

use super::frames::{
    Direction, FrameRewriter,
    tests::{attached, frames},
};
use crate::{dialect::Dialect, message};

/// The maximum time for one message without optimization.
const MAX_DURATION: Duration = Duration::from_secs(1);

/// Leaves room for the rest of a frame.
const MAX_PAYLOAD: usize = 130_000;

/// Encodes a list that contains another list, and so on.
fn nested_lists(levels: usize) -> Vec<u8> {
    let mut encoded = Vec::new();
    for inner_levels in (1..levels).rev() {
        // Each list has a constructor, size and count of 9 bytes. The innermost is one byte.
        let size = u32::try_from(4 + 9 * (inner_levels - 1) + 1).unwrap();
        encoded.push(0xd0);
        encoded.extend(size.to_be_bytes());
        encoded.extend(1_u32.to_be_bytes());
    }
    encoded.push(0x45);
    encoded
}

fn corpus() -> Vec<Sample> {
    samples(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/corpus"), nested_lists)
}

/// Receives a message between two others. `sizes` are the payload sizes of its first frames.
fn receive(message: &[u8], sizes: &[usize]) -> Delivered {
    let sizes: Vec<_> = sizes.iter().map(|size| (*size).min(MAX_PAYLOAD)).collect();
    let sizes = &[sizes, vec![MAX_PAYLOAD; message.len() / MAX_PAYLOAD]].concat();
    let (state, _inbox, mut messages) = attached();
    let mut rewriter = FrameRewriter::new(Direction::Incoming);
    let mut forwarded = BytesMut::new();
    let other = [0x00, 0x53, 0x75, 0xa0, 2, b'o', b'k'];
    for frames in [frames(1, &other, &[]), frames(2, message, sizes), frames(3, &other, &[])] {
        rewriter.rewrite(&frames, &mut forwarded, &state).unwrap();
    }
    let dialect = Dialect::RabbitMq(Version { major: 4, minor: 3 });
    let [before, delivered, after] = [1, 2, 3]
        .map(|_| message::decode(&dialect, &"q".into(), &messages.try_recv().unwrap().1, false));
    for other in [before, after] {
        assert_eq!(other.info.malformed, None);
        assert_eq!(other.envelope.message.body, "ok");
    }
    // The client library receives no message content.
    assert!(forwarded.len() < 1_000 + 100 * sizes.len());
    delivered
}

#[test]
fn decodes_the_corpus_at_every_frame_boundary() {
    for Sample { name, bytes, malformed } in corpus() {
        let step = (bytes.len() / 50).max(1);
        for first in (0..=bytes.len()).step_by(step) {
            let delivered = receive(&bytes, &[first, 7]);
            let reason = delivered.info.malformed.as_deref();
            assert_eq!(reason, malformed.as_deref(), "{name}, first frame of {first} bytes");
        }
    }
}

#[test]
fn decodes_random_mutations_of_the_corpus() {
    let env = Env::system();
    fuzz(&corpus(), |message, below| {
        let sizes: Vec<_> = (0..below(4)).map(|_| below(message.len())).collect();
        let start = env.now();
        let delivered = receive(message, &sizes);
        assert!(env.now() - start < MAX_DURATION);
        let decoded = &delivered.envelope.message;
        assert!(decoded.headers.wire_bytes() < 4 * MAX_HEADER_BYTES);
        assert!(decoded.body.len() <= message.len());
    });
}
