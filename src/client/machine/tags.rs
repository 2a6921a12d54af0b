//! Finds the rooms that have changed since they were listed, without downloading the others. See
//! "Find changed rooms" in `docs/reference/conversation-protocol.md`.

use std::collections::{BTreeSet, HashMap, HashSet};

use crate::conversations::{Conversation, Difference};
use crate::messages::Position;

const MODULUS: u64 = 1 << 48;
const BUCKETS_MAX: usize = 1024;
/// Each bucket adds a sum to the request, and each changed room adds up to two buckets of names to
/// the reply.
const ROOMS_PER_BUCKET: usize = 16;

/// What catching up needs from a room's item in the room list.
#[derive(Debug, Clone)]
pub(super) struct Listed {
    pub top: Position,
    /// Where the unread messages start.
    pub read: Position,
}

impl From<&Conversation> for Listed {
    fn from(room: &Conversation) -> Self {
        // In an empty room, the read position may be too old to resume from.
        let is_empty = room.last.is_none() && room.unread == 0;
        Self {
            top: room.top.clone(),
            read: if is_empty { &room.top } else { &room.read }.clone(),
        }
    }
}

/// The rooms as they were last listed, with their tags.
#[derive(Debug, Default)]
pub(super) struct Tags(HashMap<String, (u64, Listed)>);

fn bucket(tag: u64, count: usize) -> usize {
    usize::try_from(tag % count as u64).expect("less than a length")
}

impl Tags {
    pub fn insert(&mut self, room: &Conversation) {
        if let Some(tag) = room.tag {
            self.0
                .insert(room.room.clone(), (tag % MODULUS, room.into()));
        }
    }

    pub fn remove(&mut self, room: &str) {
        self.0.remove(room);
    }

    pub fn rooms(&self) -> impl Iterator<Item = (&String, &Listed)> {
        self.0.iter().map(|(room, (_, listed))| (room, listed))
    }

    /// Returns the `sums` for a request, or `None` if the list is so short that reading it again
    /// costs less than a second round trip.
    pub fn sums(&self) -> Option<Vec<u64>> {
        let count = self.0.len().div_ceil(ROOMS_PER_BUCKET).min(BUCKETS_MAX);
        (count > 1).then(|| {
            let mut sums = vec![0; count];
            for (tag, _) in self.0.values() {
                let sum = &mut sums[bucket(*tag, count)];
                *sum = (*sum + tag) % MODULUS;
            }
            sums
        })
    }

    /// Forgets the rooms that have changed, given the reply to `count` sums. Returns the rooms to
    /// request by name, which exclude those that the user has left.
    pub fn keep_unchanged(&mut self, count: usize, difference: Difference) -> BTreeSet<String> {
        let differing: HashSet<_> = difference.buckets.into_iter().collect();
        let mut current: HashMap<_, _> = difference.tags.into_iter().collect();
        self.0.retain(|room, (tag, _)| {
            let is_confirmed = current.get(room) == Some(tag) && current.remove(room).is_some();
            is_confirmed || !differing.contains(&bucket(*tag, count))
        });
        current.into_keys().collect()
    }
}
