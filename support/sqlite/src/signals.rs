//! Lets processes signal each other, without the lock of the database. A signal can be lost.

use std::sync::Arc;

use postrider_core::Env;

use crate::{Bell, Listener, OpenFile, notes::Note};

/// The 64 signals of a file. Each is a number in a note, which a sender replaces by a random one.
#[derive(Debug)]
pub struct Signals {
    file: Arc<OpenFile>,
    seen: [i64; 64],
}

impl Signals {
    /// Receives the signals that are sent from now on.
    #[must_use]
    pub fn of(file: Arc<OpenFile>) -> Self {
        Self { seen: file.notes.read(Note::Signals), file }
    }

    /// Returns the bell that rings after each signal. It is the file of the notes.
    #[must_use]
    pub fn bell(&self) -> Bell {
        Bell::at(self.file.notes.path().to_owned())
    }

    /// Sends a signal for each bit of `outgoing`, and returns the bits of those that others have sent since the last call.
    /// It arms `listener` for the next ones.
    pub fn exchange(&mut self, outgoing: u64, listener: Option<&Listener>) -> u64 {
        let mut arrived = 0;
        if outgoing != 0 {
            // Otherwise this would overwrite a signal that it has not read.
            arrived = self.read();
            for bit in (0..64).filter(|bit| outgoing >> bit & 1 == 1) {
                self.seen[bit] = Env::system().random().cast_signed();
                self.file.notes.write_from(Note::Signals, bit, [self.seen[bit]]);
            }
            self.bell().ring();
        }
        if let Some(listener) = listener {
            self.file.notes.create();
            listener.arm();
        }
        arrived | self.read()
    }

    fn read(&mut self) -> u64 {
        let now: [i64; 64] = self.file.notes.read(Note::Signals);
        let changed = (0..64).filter(|bit| now[*bit] != self.seen[*bit]);
        let bits = changed.fold(0, |bits, bit| bits | 1 << bit);
        self.seen = now;
        bits
    }
}
