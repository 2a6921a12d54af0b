//! A state machine without any state, for unit tests.

use ringpost_map::epoch::Offset;

use crate::snapshot::{ChunkSpace, TransferStart};
use crate::state_machine::{Applied, Chunk, Millis, Operation, StateMachine};

/// An operation or a chunk that has only a size, in bytes.
#[derive(Debug, Clone, Default)]
pub(crate) struct Payload(pub usize);

impl Operation for Payload {
    type Topic = ();

    fn size(&self) -> usize {
        self.0
    }

    fn topic(&self) -> Option<&()> {
        None
    }

    fn may_erase(&self) -> bool {
        false
    }

    fn erases_from(&self, _: Offset) -> bool {
        false
    }
}

impl Chunk for Payload {
    type Cursor = ();

    fn size(&self) -> usize {
        self.0
    }

    fn cursor(&self) -> Option<()> {
        None
    }
}

#[derive(Debug)]
pub(crate) struct Stateless;

impl StateMachine for Stateless {
    type Operation = Payload;
    type Chunk = Payload;
    type Snapshot = ();
    type Environment = ();

    fn new((): &()) -> Self {
        Self
    }

    fn is_empty(&self) -> bool {
        true
    }

    fn apply(&mut self, _: Applied<'_>, _: &Payload) {}

    fn horizon(&self) -> Offset {
        0
    }

    fn set_horizon(&mut self, _: Offset) {}

    fn begin_snapshot(&self, _: Offset, _: TransferStart<()>) {}

    fn next_chunk(&self, (): &mut (), _: Millis, _: Offset, _: &mut ChunkSpace) -> Payload {
        Payload(0)
    }

    fn install(&mut self, _: Millis, _: Payload) {}

    fn checkpoint(&self, _: Millis, _: Offset, _: usize) -> Vec<Payload> {
        Vec::new()
    }

    fn load(&mut self, _: Millis, _: Payload) {}
}
