//! A hash map of streams that is optimized for memory.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};

use hashbrown::HashTable;
use ringpost_common::id::{RoomName, StreamKey};

use crate::model::Stream;

/// A map from keys to streams. About half of a hash table's slots are empty, so the entries are
/// boxed: a slot takes 9 bytes here, compared with 41 in a `HashMap`.
#[derive(Debug, Default)]
pub(super) struct StreamMap {
    table: HashTable<Box<(StreamKey, Stream)>>,
    hasher: RandomState,
    /// The rooms in `table`, for listing them by name.
    rooms: BTreeSet<RoomName>,
}

impl StreamMap {
    pub(super) fn get(&self, key: &StreamKey) -> Option<&Stream> {
        let found = self
            .table
            .find(self.hasher.hash_one(key), |stream| stream.0 == *key);
        found.map(|stream| &stream.1)
    }

    pub(super) fn get_mut(&mut self, key: &StreamKey) -> Option<&mut Stream> {
        let found = self
            .table
            .find_mut(self.hasher.hash_one(key), |stream| stream.0 == *key);
        found.map(|stream| &mut stream.1)
    }

    /// Inserts a stream. The key must not be present.
    pub(super) fn insert(&mut self, key: StreamKey, stream: Stream) {
        if let StreamKey::Room(room) = &key {
            self.rooms.insert(room.clone());
        }
        let hash = self.hasher.hash_one(&key);
        let hasher = &self.hasher;
        let new = Box::new((key, stream));
        self.table
            .insert_unique(hash, new, |stream| hasher.hash_one(&stream.0));
    }

    /// Removes and returns a stream, and shrinks the table if it is mostly empty.
    pub(super) fn remove(&mut self, key: &StreamKey) -> Option<Stream> {
        let hash = self.hasher.hash_one(key);
        let hasher = &self.hasher;
        let found = self.table.find_entry(hash, |stream| stream.0 == *key);
        let (removed, _) = found.ok()?.remove();
        if let StreamKey::Room(room) = key {
            self.rooms.remove(room);
        }
        if self.table.len() < self.table.capacity() / 8 {
            self.table
                .shrink_to_fit(|stream| hasher.hash_one(&stream.0));
        }
        Some(removed.1)
    }

    /// Returns all streams, in nondeterministic order.
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&StreamKey, &Stream)> {
        self.table.iter().map(|stream| (&stream.0, &stream.1))
    }

    pub(super) fn rooms(&self) -> &BTreeSet<RoomName> {
        &self.rooms
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (&StreamKey, &mut Stream)> {
        self.table
            .iter_mut()
            .map(|stream| (&stream.0, &mut stream.1))
    }
}
