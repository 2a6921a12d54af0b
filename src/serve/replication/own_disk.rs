//! The owner's record of its own disk, which commits wait for as they do for a follower.

use ringpost_common::config::DiskSync;
use ringpost_map::epoch::Offset;

use crate::durability::{ByDurability, Durability};
use crate::history::Position;
use crate::state_machine::StateMachine;
use crate::step::{Output, Step};

/// The progress of an owner's disk during one epoch.
#[derive(Debug)]
pub(super) struct OwnDisk {
    sync: DiskSync,
    /// The level that commits wait for. It follows the listed replicas, so it also applies to the
    /// operations that were in flight when they changed.
    level: Durability,
    /// The last offset that has reached each level.
    reached: ByDurability<Offset>,
    /// The offset of the last [`Output::AwaitDisk`] for each level.
    requested: ByDurability<Offset>,
}

impl OwnDisk {
    pub fn new(sync: DiskSync) -> Self {
        Self {
            sync,
            level: Durability::Synced,
            reached: ByDurability::default(),
            requested: ByDurability::default(),
        }
    }

    /// Notes whether the owner is the only listed replica.
    pub fn set_alone(&mut self, is_alone: bool) {
        self.level = Durability::required(self.sync, is_alone);
    }

    /// Returns the last offset that is durable enough to commit.
    pub fn acked(&self) -> Offset {
        self.reached[self.level]
    }

    /// Asks to be told when the operations through `end` are durable enough to commit.
    pub fn request<S: StateMachine, T>(&mut self, step: &mut Step<'_, S, T>, end: Position) {
        let level = self.level;
        if self.requested[level] < end.offset {
            self.requested[level] = end.offset;
            // This position supersedes the previous one in the step.
            step.out
                .pop_if(|last| matches!(last, Output::AwaitDisk(_, other) if *other == level));
            step.out.push(Output::AwaitDisk(end, level));
        }
    }

    /// Completes an [`Output::AwaitDisk`].
    pub fn complete(&mut self, offset: Offset, level: Durability) {
        for level in [Durability::Written, level] {
            self.reached[level] = self.reached[level].max(offset);
        }
    }
}
