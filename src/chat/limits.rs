//! Per-stream limits, per-user quotas, and the size estimates used for memory accounting.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::LazyLock;

use ringpost_base::error::Outcome;
use ringpost_base::id::{ANONYMOUS_PREFIX, StreamKey, account_of};
use serde::Deserialize;

/// Milliseconds of a node's own clock.
pub type Millis = u64;

/// Memory of an inbox or room without its messages, in bytes.
pub const STREAM_BYTES: usize = 300;
/// Memory of a stored message without its sender, ID and body, in bytes.
pub const ENTRY_BYTES: usize = 180;
/// Memory of a message's changes without its steps, in bytes.
pub const REVISION_BYTES: usize = 328;
/// Memory of a mention in the index of its stream, in bytes.
pub const MENTION_BYTES: usize = 32;
/// Memory of the details of a membership without their lists and texts, in bytes.
pub const DETAILS_BYTES: usize = 160;
/// Memory of an ID by which a duplicate is recognized, in bytes.
pub const ID_BYTES: usize = 60;
/// Memory of a keyed entry without its names and its data, in bytes.
pub const KEYED_BYTES: usize = 220;
/// Memory of a membership or of an entry of a user's index, in bytes: 96, and a tenth more for
/// unused capacity.
pub const MEMBER_BYTES: usize = 106;
/// Memory of a room with memberships, or of a user's index, without these entries, in bytes.
pub const GROUP_BYTES: usize = 220;
/// Memory that a membership takes in addition while it is pending, in bytes.
pub const UNSETTLED_BYTES: usize = 120;
/// Length up to which the name of a user or room takes no memory of its own, in bytes.
pub const INLINE_NAME_BYTES: usize = 23;
/// Memory of a longer name without its text, in bytes.
pub const NAME_BYTES: usize = 24;
/// Memory of an event of the feed without its texts, in bytes: 200 for the event, and the rest for
/// its share of a B-tree node. That share is up to 190 bytes, if the event is alone in its stream.
pub const EVENT_BYTES: usize = 320;
/// Memory of the low watermark of an empty inbox or room, in bytes.
pub const LOW_WATERMARK_BYTES: usize = 28;

/// Number of messages that one user may always have waiting in an inbox, however small the user's
/// quota is.
pub const USER_MESSAGES_MIN: usize = 20;
/// Size of the messages that one user may always have waiting, in bytes. Equals the default maximum
/// of one message.
const USER_BYTES_MIN: usize = 64 * 1024;

/// The user who sent a message, as a hash of the name. The hash has a random key, so nobody can
/// search for a name that shares another user's account; two names share one by chance in one of 2
/// billion cases. Each node has its own key, so an author means nothing on other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Author(u32);

impl Author {
    /// Author of all messages from backends. They count in no account.
    pub const BACKEND: Self = Self(0);
    /// Author of an ID that came from another node without its message.
    pub const UNKNOWN: Self = Self(1);

    /// The bit that marks the authors of anonymous clients.
    const ANONYMOUS: u32 = 1 << 31;

    /// Returns the author of a user's messages. The anonymous clients of one address have the same.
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

    /// Returns true for anonymous clients, whose messages also count in a quota of all of them.
    pub(super) fn is_anonymous(self) -> bool {
        self.0 & Self::ANONYMOUS != 0
    }

    /// Returns true for a user, whose messages count in a memory quota.
    pub(super) fn has_account(self) -> bool {
        self > Self::UNKNOWN
    }

    /// Returns a number below `count`, which spreads authors evenly.
    pub(super) fn index(self, count: usize) -> usize {
        self.0 as usize % count
    }
}

/// Returns the heap memory of a user ID or room name, in bytes. Short names are stored inline.
pub(super) fn name_heap_bytes(name: &str) -> usize {
    if name.len() > INLINE_NAME_BYTES {
        NAME_BYTES + name.len()
    } else {
        0
    }
}

/// Returns `percent` percent of `total`, without an overflow.
pub fn percent_of(total: usize, percent: u8) -> usize {
    let percent = usize::from(percent);
    total / 100 * percent + total % 100 * percent / 100
}

/// Releases memory of a map that has become much smaller.
pub fn shrink<K: Hash + Eq, V, S: BuildHasher>(map: &mut HashMap<K, V, S>) {
    if map.len() < map.capacity() / 3 {
        map.shrink_to_fit();
    }
}

/// A map with a fast hash function. That is safe, because authors are hashes with a random key and
/// cannot be chosen.
pub(super) type ByAuthor<T> = HashMap<Author, T, foldhash::fast::RandomState>;

/// Number of some messages, and their size in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Amount {
    pub messages: usize,
    pub bytes: usize,
}

impl Amount {
    /// Counts one more message of `bytes`.
    pub(super) fn add(&mut self, bytes: usize) {
        self.messages += 1;
        self.bytes += bytes;
    }

    /// Undoes [`Self::add`].
    pub(super) fn subtract(&mut self, bytes: usize) {
        self.messages -= 1;
        self.bytes -= bytes;
    }
}

/// What an inbox does with a new message when as many unread ones wait as its limits allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WhenFull {
    /// The sender gets `inbox_full`.
    #[default]
    #[serde(rename = "refuse")]
    Reject,
    /// The oldest unread messages are dropped.
    DropOldest,
}

/// Limits of a stream. A restore may exceed them, because accepted messages stay.
#[derive(Debug, Clone, Copy)]
pub struct StreamLimits {
    /// Maximum number of unread messages.
    pub unread_max: usize,
    /// Maximum size of all unread messages, in bytes.
    pub unread_bytes_max: usize,
    /// Maximum number of read messages that are stored. Up to 1/64 more wait until they are dropped
    /// together.
    pub read_max: usize,
    /// Maximum size of all read messages that are stored, in bytes. Up to 1/64 more wait, too.
    pub read_bytes_max: usize,
    /// Age at which a message is dropped, read or not.
    pub age_max_ms: Millis,
    /// Maximum number of messages that the stream may get within the time in which duplicates are
    /// recognized.
    pub ids_max: usize,
    /// What happens to a message that does not fit beside the unread ones.
    pub when_full: WhenFull,
}

impl StreamLimits {
    /// Returns the limits for the messages of one user: a quota of these, but enough for an
    /// ordinary conversation.
    pub(super) fn per_user(&self, percent: u8) -> Self {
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

    /// Checks whether a message of `bytes` fits into a stream that has the unread messages
    /// `current` and `ids` recent IDs. The errors are those for a room; the caller converts them
    /// for an inbox.
    pub(super) fn check_capacity(
        &self,
        current: Amount,
        ids: usize,
        bytes: usize,
    ) -> Result<(), Outcome> {
        if ids >= self.ids_max {
            // This limit may last as long as duplicates are recognized, which is too long for a
            // sender to wait.
            return Err(Outcome::RateLimited);
        }
        if !self.has_space(current, bytes) {
            // Messages in a room wait only until all nodes with members have them, so the sender
            // may retry soon.
            return Err(Outcome::Busy);
        }
        Ok(())
    }

    /// Returns true if one more message of `bytes` may wait beside those that are `current`.
    pub(super) fn has_space(&self, current: Amount, bytes: usize) -> bool {
        current.messages < self.unread_max && current.bytes + bytes <= self.unread_bytes_max
    }
}

/// Gives single streams other limits than those of the node's configuration.
pub trait LimitRules {
    /// Returns the limits of a stream. `defaults` are those of all inboxes, or of all rooms.
    fn limits(&self, key: &StreamKey, defaults: StreamLimits) -> StreamLimits;

    /// Returns the highest [`StreamLimits::age_max_ms`] that a rule gives, or 0.
    fn longest_age_ms(&self) -> Millis;
}

/// Number of periods in which recent messages are counted. The oldest one is expired when another
/// one starts.
pub const PERIODS: usize = 3;

/// Number of messages that came within the time in which duplicates are recognized.
#[derive(Debug, Clone, Default)]
pub struct RecentCounts {
    all: [u32; PERIODS],
    by_author: ByAuthor<[u32; PERIODS]>,
}

impl RecentCounts {
    /// Counts a message in the present period.
    pub fn count(&mut self, author: Author) {
        self.all[0] += 1;
        self.by_author.entry(author).or_default()[0] += 1;
    }

    /// Returns the number of recent messages of one author, or of all.
    pub fn of(&self, author: Option<Author>) -> usize {
        let counts = match author {
            None => Some(&self.all),
            Some(author) => self.by_author.get(&author),
        };
        counts.map_or(0, |counts| counts.iter().sum::<u32>() as usize)
    }

    /// Begins a new period, and forgets the oldest one.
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
