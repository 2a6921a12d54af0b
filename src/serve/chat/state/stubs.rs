//! The stubs of a partition's passive rooms.

use std::sync::Arc;

use ringpost_common::id::StreamKey;
use ringpost_replication::Offset;

use crate::model::{Budget, RoomHash, Stub, Usage};

/// The memory charged for a stub, in bytes: its size, plus an eighth for unused capacity.
pub const STUB_BYTES: usize = size_of::<Stub>() + size_of::<Stub>() / 8;

/// One [`Stub`] per passive room. It is a sorted array, because any map would double its size.
#[derive(Debug)]
pub struct Stubs {
    sorted: Vec<Stub>,
    budget: Arc<Budget>,
}

impl Stubs {
    pub(super) fn new(budget: &Arc<Budget>) -> Self {
        Self {
            sorted: Vec::new(),
            budget: Arc::clone(budget),
        }
    }

    /// Returns all stubs, sorted by hash.
    pub fn all(&self) -> &[Stub] {
        &self.sorted
    }

    pub fn is_empty(&self) -> bool {
        self.sorted.is_empty()
    }

    /// Returns a room's [`Stub::top`], or `None` if the room is not passive.
    pub fn top(&self, room: &StreamKey) -> Option<Offset> {
        if self.is_empty() || !room.is_room() {
            return None;
        }
        Some(self.sorted[self.search(RoomHash::of(room)).ok()?].top)
    }

    fn search(&self, room: RoomHash) -> Result<usize, usize> {
        self.sorted.binary_search_by_key(&room, |stub| stub.room)
    }

    pub(super) fn insert(&mut self, stub: Stub) {
        let found = self.search(stub.room);
        self.change(|sorted| match found {
            Ok(index) => sorted[index] = stub,
            Err(index) => {
                if sorted.len() == sorted.capacity() {
                    sorted.reserve_exact(sorted.len() / 8 + 1);
                }
                sorted.insert(index, stub);
            }
        });
    }

    pub(super) fn remove(&mut self, room: &StreamKey) {
        if let Ok(index) = self.search(RoomHash::of(room)) {
            self.change(|sorted| _ = sorted.remove(index));
        }
    }

    /// Replaces all stubs with `stubs`, which must be sorted.
    pub(super) fn replace(&mut self, stubs: &[Stub]) {
        debug_assert!(stubs.is_sorted_by(|one, next| one.room < next.room));
        self.change(|sorted| *sorted = stubs.to_vec());
    }

    fn change(&mut self, change: impl FnOnce(&mut Vec<Stub>)) {
        let usage = |sorted: &[Stub]| Usage::pinned(sorted.len() * STUB_BYTES);
        let before = usage(&self.sorted);
        change(&mut self.sorted);
        if self.sorted.len() < self.sorted.capacity() / 2 {
            self.sorted.shrink_to_fit();
        }
        self.budget.replace(before, usage(&self.sorted));
    }
}

impl Drop for Stubs {
    fn drop(&mut self) {
        self.replace(&[]);
    }
}
