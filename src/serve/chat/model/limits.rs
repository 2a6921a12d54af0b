//! Per-stream limits, per-user quotas, and the size estimates used for memory accounting.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::LazyLock;

use ringpost_common::error::Outcome;
use ringpost_common::id::{ANONYMOUS_PREFIX, StreamKey, account_of};
use ringpost_replication::Millis;
use serde::Deserialize;

/// Overhead of an inbox or room, excluding its messages, in bytes.
pub const STREAM_BYTES: usize = 300;
/// Overhead of a stored message, excluding its sender, ID and body, in bytes.
pub const ENTRY_BYTES: usize = 180;
/// Overhead of a message's revision, excluding its steps, in bytes.
pub const REVISION_BYTES: usize = 328;
/// Size of an entry in a stream's mention index, in bytes.
pub const MENTION_BYTES: usize = 32;
/// Overhead of a member's details, excluding their lists and text, in bytes.
pub const DETAILS_BYTES: usize = 160;
/// Size of a deduplication ID, in bytes.
pub const ID_BYTES: usize = 60;
/// Overhead of a row, excluding its names and data, in bytes.
pub const KEYED_BYTES: usize = 220;
/// Size of a membership or room index entry, in bytes: 96, plus 10% for unused capacity.
pub const MEMBER_BYTES: usize = 106;
/// Overhead of a room's member list or a user's room index, excluding its entries, in bytes.
pub const GROUP_BYTES: usize = 220;
/// Additional size of a membership while its index update is pending, in bytes.
pub const UNSETTLED_BYTES: usize = 120;
/// Maximum length of a user ID or room name that is stored inline, in bytes.
pub const INLINE_NAME_BYTES: usize = 23;
/// Overhead of a heap-allocated name, excluding its text, in bytes.
pub const NAME_BYTES: usize = 24;
/// Overhead of a feed event, excluding its text, in bytes. The event itself takes 200, and the rest
/// is its share of a B-tree node, which reaches 190 if the stream has no other events.
pub const EVENT_BYTES: usize = 320;
/// Size of an empty stream's low watermark, in bytes.
pub const LOW_WATERMARK_BYTES: usize = 28;

/// The maximum age of messages that never expire.
pub const FOREVER: Millis = Millis::MAX;
/// How long an inbox without a maximum age replays a message that has been acknowledged: 24 hours.
const REPLAY_MS: Millis = 24 * 3_600_000;

/// Minimum number of messages that one user may have waiting in an inbox, regardless of the quota.
pub const USER_MESSAGES_MIN: usize = 20;
/// Like [`USER_MESSAGES_MIN`], but in bytes. It equals the default maximum message size.
const USER_BYTES_MIN: usize = 64 * 1024;

/// A keyed hash of a message's sender. The key is random, so an attacker cannot search for a name
/// that shares another user's account. Two names collide with a probability of 1 in 2 billion. Each
/// node has its own key, so authors cannot be compared between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Author(u32);

impl Author {
    /// The author of all backend messages, which are not charged to any account.
    pub const BACKEND: Self = Self(0);
    /// The author of an ID that arrived from another node without its message.
    pub const UNKNOWN: Self = Self(1);

    /// The bit that is set for anonymous clients.
    const ANONYMOUS: u32 = 1 << 31;

    /// Returns a user's author. All anonymous clients from one address share an author.
    pub fn user(name: &str) -> Self {
        static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        let hash = u32::try_from(KEY.hash_one(account_of(name)) >> 33).unwrap_or_default();
        let is_anonymous = name.starts_with(ANONYMOUS_PREFIX);
        Self(if is_anonymous {
            hash | Self::ANONYMOUS
        } else {
            // 0 and 1 are `BACKEND` and `UNKNOWN`.
            hash.max(2)
        })
    }

    /// Returns whether this is an anonymous client, which is also subject to a collective quota.
    pub(crate) fn is_anonymous(self) -> bool {
        self.0 & Self::ANONYMOUS != 0
    }

    /// Returns whether this author has a memory quota.
    pub(crate) fn has_account(self) -> bool {
        self > Self::UNKNOWN
    }

    /// Returns a uniformly distributed index below `count`.
    pub(crate) fn index(self, count: usize) -> usize {
        self.0 as usize % count
    }
}

/// Returns the heap memory of a user ID or room name, in bytes. Short names are stored inline.
pub(crate) fn name_heap_bytes(name: &str) -> usize {
    if name.len() > INLINE_NAME_BYTES {
        NAME_BYTES + name.len()
    } else {
        0
    }
}

/// Returns `percent` percent of `total`, without overflowing.
pub fn percent_of(total: usize, percent: u8) -> usize {
    let percent = usize::from(percent);
    total / 100 * percent + total % 100 * percent / 100
}

/// Releases a map's spare capacity if the map is mostly empty.
pub fn shrink<K: Hash + Eq, V, S: BuildHasher>(map: &mut HashMap<K, V, S>) {
    if map.len() < map.capacity() / 3 {
        map.shrink_to_fit();
    }
}

/// A map with a fast hasher. This is safe because an attacker cannot choose an [`Author`].
pub(crate) type ByAuthor<T> = HashMap<Author, T, foldhash::fast::RandomState>;

/// A number of messages and their total size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Amount {
    pub messages: usize,
    pub bytes: usize,
}

impl Amount {
    pub(crate) fn add(&mut self, bytes: usize) {
        self.messages += 1;
        self.bytes += bytes;
    }

    pub(crate) fn subtract(&mut self, bytes: usize) {
        self.messages -= 1;
        self.bytes -= bytes;
    }
}

/// What an inbox does with a new message once its unread messages have reached a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WhenFull {
    /// The message is rejected with `inbox_full`.
    #[default]
    Reject,
    /// The oldest unread messages are dropped.
    DropOldest,
}

/// A stream's limits. A restore may exceed them, because it keeps all accepted messages.
#[derive(Debug, Clone, Copy)]
pub struct StreamLimits {
    /// Maximum number of unread messages.
    pub unread_max: usize,
    /// Maximum total size of unread messages, in bytes.
    pub unread_bytes_max: usize,
    /// Maximum number of read messages to retain. Up to 1/64 more accumulate, so that they can be
    /// dropped in batches.
    pub read_max: usize,
    /// Maximum total size of retained read messages, in bytes, with the same slack of 1/64.
    pub read_bytes_max: usize,
    /// Age at which a message is dropped, whether or not it has been read, or [`FOREVER`].
    pub age_max_ms: Millis,
    /// Maximum number of messages that the stream accepts within the deduplication window.
    pub ids_max: usize,
    pub when_full: WhenFull,
}

impl StreamLimits {
    /// Returns these limits without those that drop messages.
    #[must_use]
    pub fn keeping_all(self) -> Self {
        Self {
            read_max: usize::MAX,
            read_bytes_max: usize::MAX,
            age_max_ms: FOREVER,
            ..self
        }
    }

    /// Returns the age at which an inbox drops a message that has been acknowledged.
    pub(crate) fn replay_ms(&self) -> Millis {
        match self.age_max_ms {
            FOREVER => REPLAY_MS,
            age_ms => age_ms,
        }
    }

    /// Returns one user's quota: `percent` percent of these limits, but at least enough for an
    /// ordinary conversation.
    pub(crate) fn per_user(&self, percent: u8) -> Self {
        let part = |max: usize, least: usize| percent_of(max, percent).max(least).min(max);
        Self {
            unread_max: part(self.unread_max, USER_MESSAGES_MIN),
            unread_bytes_max: part(self.unread_bytes_max, USER_BYTES_MIN),
            read_max: part(self.read_max, USER_MESSAGES_MIN),
            read_bytes_max: part(self.read_bytes_max, USER_BYTES_MIN),
            ids_max: part(self.ids_max, USER_MESSAGES_MIN),
            ..*self
        }
    }

    /// Checks whether a message of `bytes` bytes fits in a stream with `current` unread messages
    /// and `ids` recent IDs. The errors are those for a room, which the caller converts for an
    /// inbox.
    pub(crate) fn check_capacity(
        &self,
        current: Amount,
        ids: usize,
        bytes: usize,
    ) -> Result<(), Outcome> {
        if ids >= self.ids_max {
            // This can last for the whole deduplication window, which is too long for a sender to
            // wait.
            return Err(Outcome::RateLimited);
        }
        if !self.has_space(current, bytes) {
            // Room messages are unread only until every node with members has received them, so a
            // retry is likely to succeed soon.
            return Err(Outcome::Busy);
        }
        Ok(())
    }

    /// Returns whether a message of `bytes` bytes fits alongside the `current` unread messages.
    pub(crate) fn has_space(&self, current: Amount, bytes: usize) -> bool {
        current.messages < self.unread_max && current.bytes + bytes <= self.unread_bytes_max
    }
}

/// Overrides the configured limits for individual streams.
pub trait LimitRules {
    /// Returns a stream's limits, given the `defaults` for its kind (inbox or room).
    fn limits(&self, key: &StreamKey, defaults: StreamLimits) -> StreamLimits;

    /// Returns the highest [`StreamLimits::age_max_ms`] in any rule, or 0.
    fn longest_age_ms(&self) -> Millis;
}

/// Number of periods over which recent messages are counted. Starting a period expires the oldest.
pub const PERIODS: usize = 3;

/// Counts the messages that arrived within the deduplication window.
#[derive(Debug, Clone, Default)]
pub struct RecentCounts {
    all: [u32; PERIODS],
    by_author: ByAuthor<[u32; PERIODS]>,
}

impl RecentCounts {
    /// Counts a message in the current period.
    pub fn count(&mut self, author: Author) {
        self.all[0] += 1;
        self.by_author.entry(author).or_default()[0] += 1;
    }

    /// Returns the number of recent messages from one author, or from everyone for `None`.
    pub fn of(&self, author: Option<Author>) -> usize {
        let counts = match author {
            None => Some(&self.all),
            Some(author) => self.by_author.get(&author),
        };
        counts.map_or(0, |counts| counts.iter().sum::<u32>() as usize)
    }

    /// Starts a new period, and discards the oldest.
    pub fn next_period(&mut self) {
        let next = |counts: &mut [u32; PERIODS]| {
            counts.rotate_right(1);
            counts[0] = 0;
            counts.iter().any(|count| *count > 0)
        };
        self.by_author.retain(|_, counts| next(counts));
        next(&mut self.all);
    }
}
