//! Snapshots on their way between nodes: the state of a transfer at its receiver and at its sender.

use super::message::Part;
use super::step::Members;
use crate::id::StreamKey;
use crate::store::{Branch, Copy, Millis, Offset};

/// A transfer of another node's copies to this one. A replica adds them to its own copy; an asker or owner merges them.
#[derive(Debug, Default)]
pub(super) struct Fetching {
    pub(super) copies: Vec<Copy>,
    pub(super) has_begun: bool,
    /// Id and time of the request that has no answer yet.
    pub(super) asked: Option<(u32, Millis)>,
}

/// A transfer of this node's copies to another node.
#[derive(Debug)]
pub(super) struct Lending {
    /// Remaining copies: the index of each in the sender's copies, and the offset after which changes are needed.
    left: Vec<(usize, Offset)>,
    /// Remaining streams of the last of these copies. `None` before its first part.
    streams: Option<Vec<StreamKey>>,
}

impl Lending {
    /// Begins a transfer of what `copies` have and a receiver with the branches `known` lacks.
    pub(super) fn new<'a>(copies: impl Iterator<Item = &'a Copy>, known: &[Branch]) -> Self {
        let left = copies
            .enumerate()
            .filter_map(|(place, copy)| Some((place, copy.new_after(known)?)));
        Self {
            left: left.collect(),
            streams: None,
        }
    }

    /// Returns the part that answers the request `id`. `copies` are those that the transfer began with, as they are now.
    pub(super) fn next_part<'a>(
        &mut self,
        members: &Members<'_>,
        id: u32,
        mut copies: impl Iterator<Item = &'a Copy>,
    ) -> Part {
        let mut part = Part {
            id,
            ..Part::default()
        };
        if let Some((place, since)) = self.left.pop()
            && let Some(copy) = copies.nth(place)
        {
            let is_first = self.streams.is_none();
            let keys = self
                .streams
                .get_or_insert_with(|| copy.changed_after(since));
            let mut bytes = 0;
            keys.retain(|key| {
                if bytes >= members.part_bytes {
                    return true;
                }
                let Some(state) = copy.state_of(members.now, key) else {
                    // The stream is empty now, but may get messages before the end.
                    return true;
                };
                bytes += state.size();
                part.streams.push(state);
                false
            });
            let is_done = bytes < members.part_bytes;
            let ids_after = if is_done { since } else { Offset::MAX };
            part.branch = is_first.then(|| copy.branch.clone());
            part.rest = (is_first || is_done).then(|| copy.rest(ids_after));
            part.end = copy.end();
            if is_done {
                self.streams = None;
            } else {
                self.left.push((place, since));
            }
        }
        part.is_last = self.left.is_empty();
        part
    }
}
