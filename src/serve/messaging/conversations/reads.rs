//! Combines the reads of a room on its owner.
//!
//! Every member marks every message as read, and every member is told about every read. Applied one
//! by one, the reads of a message would cost the square of the number of members. So a read opens a
//! *window* for its room, and those that arrive during the window are applied together at its end.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_chat::features::read_positions::MarkRead;
use ringpost_common::id::StreamKey;

/// The length of a window. It ends on a tick, so a read waits for up to 250 ms.
const WINDOW: Duration = Duration::from_millis(200);
/// Maximum number of reads that a window holds, which bounds the size of their operation.
const READS_MAX: usize = 128;

/// Reads of one room, each with the caller that is waiting for its result.
pub type Reads<C> = Vec<(MarkRead, C)>;

#[derive(Debug)]
struct Window<C> {
    until: Duration,
    reads: Reads<C>,
}

/// The open windows of one shard's rooms.
#[derive(Debug)]
pub struct ReadWindows<C> {
    by_room: BTreeMap<StreamKey, Window<C>>,
}

impl<C> Default for ReadWindows<C> {
    fn default() -> Self {
        let by_room = BTreeMap::new();
        Self { by_room }
    }
}

impl<C> ReadWindows<C> {
    /// Adds a read. Returns `true` if the caller must [take](Self::take) the room's reads now,
    /// because the room was quiet or its window is full.
    pub fn add(&mut self, now: Duration, room: &StreamKey, read: MarkRead, caller: C) -> bool {
        let window = self.by_room.entry(room.clone()).or_insert_with(|| Window {
            until: now,
            reads: Vec::new(),
        });
        window.reads.push((read, caller));
        window.until <= now || window.reads.len() >= READS_MAX
    }

    /// Takes a room's reads. If there are any, a new window starts.
    pub fn take(&mut self, now: Duration, room: &StreamKey) -> Reads<C> {
        let window = self.by_room.get_mut(room);
        let Some(window) = window.filter(|window| !window.reads.is_empty()) else {
            return Vec::new();
        };
        window.until = now + WINDOW;
        std::mem::take(&mut window.reads)
    }

    /// Returns the reads that a room's window holds.
    pub fn held(&self, room: &StreamKey) -> impl Iterator<Item = &MarkRead> {
        let window = self.by_room.get(room).into_iter();
        window
            .flat_map(|window| &window.reads)
            .map(|(read, _)| read)
    }

    /// Closes the empty windows that have ended. Returns the rooms whose reads must be taken,
    /// because their window has ended or they `cannot_wait`.
    pub fn due(
        &mut self,
        now: Duration,
        cannot_wait: impl Fn(&StreamKey) -> bool,
    ) -> Vec<StreamKey> {
        let mut due = Vec::new();
        self.by_room.retain(|room, window| {
            if !window.reads.is_empty() && (window.until <= now || cannot_wait(room)) {
                due.push(room.clone());
            }
            !window.reads.is_empty() || now < window.until
        });
        due
    }
}
