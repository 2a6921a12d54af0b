//! Finds out what a restore or an import must not write, because the archive has it already or has
//! a tombstone for it.
//!
//! Memory cannot tell: it holds only a room's latest messages and tombstones. Before each part, the
//! owner therefore asks the database about the messages and users that the part names. The response
//! is valid for as long as the partition's sequence stays the same, because until then, whatever
//! the database lacked is still in the feed.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use ringpost_common::id::{StreamKey, UserId};
use ringpost_replication::Offset;

use super::saved::{SavedMessage, SavedRow, SavedStream};
use crate::features::events;
use crate::model::{Key, MessageName, MessageRecord, Sequence, Version};
use crate::transaction::Transaction;

/// The names that a part mentions in one stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecallQuery {
    pub stream: StreamKey,
    pub messages: BTreeSet<MessageName>,
    /// Its senders, reacting users and members.
    pub users: BTreeSet<UserId>,
    /// See [`Recalled::has_changes`].
    pub changed_after: Version,
}

impl RecallQuery {
    /// Creates a query that names nothing.
    pub fn new(stream: StreamKey) -> Self {
        Self {
            stream,
            messages: BTreeSet::new(),
            users: BTreeSet::new(),
            changed_after: Version::default(),
        }
    }

    pub(crate) fn add_users_of(&mut self, saved: &SavedMessage) {
        self.users.insert(saved.message.sender());
        let reacting = saved.reactions.iter().map(|reaction| reaction.user.clone());
        self.users.extend(reacting);
    }

    /// Returns one query for each of a part's streams.
    pub fn all(streams: &[SavedStream]) -> Vec<Self> {
        let mut queries = BTreeMap::new();
        for saved in streams {
            let query = queries
                .entry(&saved.stream)
                .or_insert_with(|| Self::new(saved.stream.clone()));
            for saved in &saved.messages {
                query.messages.insert(name_of(saved));
                query.add_users_of(saved);
            }
            for row in &saved.rows {
                if let Key::Member(user) = &row.key {
                    query.users.insert(user.clone());
                }
                let receipt = row.receipt.as_ref();
                query.messages.extend(receipt.map(|it| it.name.clone()));
            }
        }
        queries.into_values().collect()
    }
}

/// The archive's response to a [`RecallQuery`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recalled {
    /// The stream's tombstones, except for those about other users. One that applies to a user in
    /// all streams appears as [`Key::MessagesFrom`] or [`Key::Member`].
    pub tombstones: BTreeMap<Key, Version>,
    /// All messages with one of the names.
    pub messages: Vec<MessageRecord>,
    /// Whether the stream has a message that was sent or changed after the query's version.
    pub has_changes: bool,
}

impl Recalled {
    /// Adds a tombstone, unless there is a newer one with this key.
    pub fn add_tombstone(&mut self, key: Key, version: Version) {
        let known = self.tombstones.entry(key).or_default();
        *known = version.max(*known);
    }

    fn covers(&self, keys: &[Key], version: Version) -> bool {
        let mut versions = keys.iter().filter_map(|key| self.tombstones.get(key));
        versions.any(|tombstone| version <= *tombstone)
    }

    fn removes_from(&self, user: UserId, version: Version) -> bool {
        self.covers(&[Key::Messages, Key::MessagesFrom(user)], version)
    }

    /// Returns whether a tombstone covers a row.
    pub(super) fn removes_row(&self, SavedRow { key, state, .. }: &SavedRow) -> bool {
        let erasures = match key {
            Key::Tally | Key::Member(_) | Key::Table(_) => &[Key::Members, Key::Rooms][..],
            _ => &[],
        };
        self.covers(std::slice::from_ref(key), state.version)
            || self.covers(erasures, state.version)
    }

    /// Returns a message without its removed reactions, or `None` if a tombstone covers it.
    pub(crate) fn unless_removed(&self, mut saved: SavedMessage) -> Option<SavedMessage> {
        saved.reactions = saved
            .reactions
            .without(|reaction| self.removes_from(reaction.user.clone(), reaction.stamp.version));
        (!self.removes_from(saved.message.sender(), saved.version)).then_some(saved)
    }
}

/// What the archive had of a part's streams when its partition was at `sequence`.
#[derive(Debug, Clone, Default)]
pub struct Recollection {
    pub sequence: Sequence,
    pub streams: BTreeMap<StreamKey, Recalled>,
}

/// A message that has the same sender and ID as one in a portion.
#[derive(Debug, Clone, Copy)]
struct Namesake {
    version: Version,
    is_deleted: bool,
}

/// The existing messages that share a name with those of a portion, wherever they are.
#[derive(Debug)]
pub(super) struct Namesakes {
    by_name: HashMap<MessageName, Vec<Namesake>>,
    dedupe_ms: u64,
}

fn name_of(saved: &SavedMessage) -> MessageName {
    MessageName::new(saved.message.from(), saved.message.id())
}

impl Namesakes {
    pub fn find(tx: &Transaction<'_>, saved: &SavedStream, recalled: &Recalled) -> Self {
        let names = saved.messages.iter().map(name_of);
        let mut by_name: HashMap<_, _> = names.map(|name| (name, Vec::new())).collect();
        let unarchived = events::unarchived(tx.replica(), &saved.stream, Offset::MAX);
        let records = recalled.messages.iter().chain(unarchived);
        let records = (!by_name.is_empty()).then_some(records);
        for record in records.into_iter().flatten() {
            let message = &record.message;
            if let Some(all) = by_name.get_mut(&MessageName::new(message.from(), message.id())) {
                all.push(Namesake {
                    version: record.version,
                    is_deleted: message.is_deleted(),
                });
            }
        }
        let dedupe_ms = tx.ctx.config.ids_ms;
        Self { by_name, dedupe_ms }
    }

    fn any(&self, saved: &SavedMessage, matches: impl Fn(&Namesake) -> bool) -> bool {
        let all = self.by_name.get(&name_of(saved));
        all.is_some_and(|all| all.iter().any(matches))
    }

    /// Returns whether a message exists.
    pub fn contains(&self, saved: &SavedMessage) -> bool {
        self.any(saved, |known| {
            known.version.is_within(self.dedupe_ms, saved.version)
        })
    }

    /// Returns whether a message has been deleted, which a delete of a later namesake also does.
    pub fn deletes(&self, saved: &SavedMessage) -> bool {
        self.any(saved, |known| {
            known.is_deleted && known.version >= saved.version
        })
    }
}
