//! Memory accounting for a node and for each user's quota on it.
//!
//! Memory is either *history* or *pinned*. History is data that readers have already received:
//! acknowledged inbox messages, and room messages. A node evicts it when memory runs low (see
//! [`super::eviction`]). Everything else is pinned and cannot be evicted. Only pinned data can
//! cause a message to be rejected.
//!
//! The last message of a conversation is also pinned, and counts toward its sender's quota until
//! the next message replaces it.

use std::collections::BTreeSet;
use std::ops::Add;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};

use ringpost_base::error::Outcome;
use ringpost_base::util::lock::locked;

use super::limits::{Author, ByAuthor, ID_BYTES, percent_of, shrink};

/// Percentage of a node's memory that pinned data may fill before the messages of users are
/// rejected. The rest is reserved for backends.
const USERS_PERCENT: u8 = 90;
/// Percentage of a node's memory that the pinned data of all anonymous clients may fill, if one
/// user's quota is no larger.
const ANONYMOUS_PERCENT: u8 = 25;
/// A message is an *exchange* if it is no larger than the last message of its conversation, which
/// it turns into history. The sizes are compared after rounding up to a multiple of this many
/// bytes. If a margin were allowed instead, a sender could make the last message a little larger
/// each time.
const EXCHANGE_BYTES: usize = 2048;
/// Exchanges may exceed the node's limit for pinned data by 1/32 of its memory, because each adds
/// little more than its ID. So conversations continue in a full node. The exchanges of users still
/// leave most of the reserve for backends free.
const EXCHANGE_RESERVE: usize = 32;
/// Tombstones of deletes may exceed a user's quota by 1/4, so that a user whose messages fill the
/// quota can still delete them.
const TOMBSTONE_RESERVE: usize = 4;
/// Number of locks for the accounts of users. A guess: more than most machines have processors.
const LOCKS: usize = 16;
/// Eviction begins when less than 1/16 of a limit is free, and continues until 2/16 are free. A
/// larger step wastes more memory. A smaller one costs more time, because each step reads all
/// history once.
const STEPS: usize = 16;
/// A survey reads all history. That is worthwhile only if it can free at least 1/64 of a limit.
pub(super) const WORTHWHILE: usize = 64;

/// Memory with a limit of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Account {
    /// Everything that the node stores, replicas included.
    Node,
    /// The messages of one user on this node, and their IDs.
    User(Author),
}

/// Memory in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Data that stays until it is read, expires or is removed.
    pub pinned: usize,
    /// Messages that may be evicted.
    pub history: usize,
}

impl Usage {
    /// No memory.
    pub(super) const NONE: Self = Self::pinned(0);

    /// Returns a usage of `bytes` bytes of pinned data.
    pub(super) const fn pinned(bytes: usize) -> Self {
        Self {
            pinned: bytes,
            history: 0,
        }
    }

    /// Returns a usage of `bytes` bytes of history.
    pub(super) const fn history(bytes: usize) -> Self {
        Self {
            pinned: 0,
            history: bytes,
        }
    }

    /// Returns the sum of pinned data and history.
    pub const fn total(self) -> usize {
        self.pinned + self.history
    }

    /// Returns true if so little of `limit` is free that history has to be evicted.
    const fn is_short(self, limit: usize) -> bool {
        self.history > 0 && self.total() > limit - limit / STEPS
    }

    /// Like [`Self::is_short`], for a user's quota. A little history beyond the quota is tolerated.
    /// Otherwise a user with a full quota could cause a survey of all replicas with each message.
    const fn is_short_quota(self, limit: usize) -> bool {
        self.is_short(limit) && self.history >= limit / WORTHWHILE
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            pinned: self.pinned + other.pinned,
            history: self.history + other.history,
        }
    }
}

/// Memory of events that wait in the feed. It is pinned.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FeedUsage {
    pub bytes: usize,
    /// The part of `bytes` whose events may be dropped when the feed is full.
    pub expendable_bytes: usize,
}

/// An account that is so close to its limit that some of its history has to be evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortage {
    pub account: Account,
    /// Bytes to free. The account may have less history than that.
    pub bytes: usize,
    /// Limit of the account, in bytes.
    pub limit: usize,
}

/// The accounts of the users behind one lock. An account is removed when it is empty.
#[derive(Debug, Default)]
struct Users {
    accounts: ByAuthor<Usage>,
    /// Users who are short of memory, so that nobody has to search all accounts for them.
    short: BTreeSet<Author>,
}

/// Memory that all partitions of a node take, with its limits.
#[derive(Debug)]
pub struct Budget {
    bytes_max: usize,
    user_bytes_max: usize,
    pinned: AtomicUsize,
    history: AtomicUsize,
    /// The part of `pinned` that anonymous clients have sent.
    anonymous: AtomicUsize,
    /// The part of `pinned` that the feed takes, and the expendable part of that.
    feed: AtomicUsize,
    expendable: AtomicUsize,
    users: [Mutex<Users>; LOCKS],
    waits: AtomicU64,
}

impl Default for Budget {
    /// Returns a budget without limits.
    fn default() -> Self {
        Self::new(usize::MAX, 100)
    }
}

impl Budget {
    /// Creates an empty budget of `bytes_max` bytes, of which the messages of one user may take
    /// `user_percent` percent.
    pub fn new(bytes_max: usize, user_percent: u8) -> Self {
        Self {
            bytes_max,
            user_bytes_max: percent_of(bytes_max, user_percent),
            pinned: AtomicUsize::new(0),
            history: AtomicUsize::new(0),
            anonymous: AtomicUsize::new(0),
            feed: AtomicUsize::new(0),
            expendable: AtomicUsize::new(0),
            users: Default::default(),
            waits: AtomicU64::new(0),
        }
    }

    /// Returns the memory that the node takes.
    pub fn usage(&self) -> Usage {
        Usage {
            pinned: self.pinned.load(Ordering::Relaxed),
            history: self.history.load(Ordering::Relaxed),
        }
    }

    /// Returns the memory that the feed takes.
    pub fn feed_usage(&self) -> FeedUsage {
        FeedUsage {
            bytes: self.feed.load(Ordering::Relaxed),
            expendable_bytes: self.expendable.load(Ordering::Relaxed),
        }
    }

    /// Returns how often a message had to wait until history was evicted.
    pub fn waits(&self) -> u64 {
        self.waits.load(Ordering::Relaxed)
    }

    /// Returns the memory that the messages and IDs of one author take.
    pub fn usage_of(&self, author: Author) -> Usage {
        let account = self.users_with(author).accounts.get(&author).copied();
        account.unwrap_or_default()
    }

    /// Checks whether the node has memory for a message with this author and this size in bytes. It
    /// reserves nothing.
    ///
    /// # Errors
    /// [`Outcome::OverNodeShare`] and [`Outcome::NodeFull`] if pinned data leaves no space.
    /// [`Outcome::Busy`] if messages arrive faster than history is evicted; the sender's node then
    /// retries the message.
    pub fn check_fits(&self, charge: (Author, usize)) -> Result<(), Outcome> {
        self.check_fits_replacing(charge, None)
    }

    /// Like [`Self::check_fits`], for a message that turns the `last` message of its conversation
    /// into history. `last` has the author and the size of that message.
    pub fn check_fits_replacing(
        &self,
        (author, bytes): (Author, usize),
        last: Option<(Author, usize)>,
    ) -> Result<(), Outcome> {
        let replaced = last.map_or(0, |(_, bytes)| bytes);
        let is_exchange = replaced > 0 && bytes <= replaced.next_multiple_of(EXCHANGE_BYTES);
        let node = self.usage();
        let user = self.usage_of(author);
        // The replaced message frees memory in the sender's quota only if it is the sender's own.
        // Otherwise a user with a full quota could take on more by replacing the messages of
        // others.
        let own = last.filter(|(of, _)| *of == author).map_or(0, |_| replaced);
        let exceeds = |pinned: usize, max: usize| {
            // Replicas from other nodes can put a user far over its quota, so a message that frees
            // as much as it takes passes.
            bytes + ID_BYTES > own && (pinned + bytes).saturating_sub(own) > max
        };
        // Backends have no account. Each user may always store one message.
        if exceeds(user.pinned, self.user_bytes_max.max(bytes)) {
            return Err(Outcome::OverNodeShare);
        }
        if author.is_anonymous()
            && exceeds(self.anonymous.load(Ordering::Relaxed), self.anonymous_max())
        {
            return Err(Outcome::OverNodeShare);
        }
        // A message that frees as much as it takes costs the backends nothing.
        let mut pinned_max = if author == Author::BACKEND || bytes + ID_BYTES <= replaced {
            self.bytes_max
        } else {
            percent_of(self.bytes_max, USERS_PERCENT)
        };
        if is_exchange {
            pinned_max = pinned_max.saturating_add(self.bytes_max / EXCHANGE_RESERVE);
        }
        if (node.pinned + bytes).saturating_sub(replaced) > pinned_max {
            return Err(Outcome::NodeFull);
        }
        // A quota can be so small that a few messages fill it between two evictions. So a user has
        // to wait for eviction only at twice the quota.
        let user_waits =
            user.total() / 2 > self.user_bytes_max && user.is_short_quota(self.user_bytes_max);
        let node_waits = node.total() + bytes > self.bytes_max && node.is_short(self.bytes_max);
        // Each exchange turns one message into history. In a full node, the next exchange would
        // have to wait until that one message is evicted.
        let is_exempt = is_exchange && node.history < self.bytes_max / WORTHWHILE;
        if user_waits || (node_waits && !is_exempt) {
            self.waits.fetch_add(1, Ordering::Relaxed);
            return Err(Outcome::Busy);
        }
        Ok(())
    }

    /// Checks whether there is memory for the tombstone of a delete that frees nothing in the
    /// account of its `author`. A backend's delete always passes, so that text can be deleted even
    /// in a full node.
    ///
    /// # Errors
    /// [`Outcome::OverNodeShare`] and [`Outcome::NodeFull`] if pinned data has used up the reserve,
    /// too.
    pub(crate) fn check_tombstone_fits(&self, author: Author, bytes: usize) -> Result<(), Outcome> {
        let exceeds = |pinned: usize, max: usize| {
            pinned + bytes > max.saturating_add(max / TOMBSTONE_RESERVE)
        };
        let users_max =
            percent_of(self.bytes_max, USERS_PERCENT) + self.bytes_max / EXCHANGE_RESERVE;
        if author == Author::BACKEND {
            Ok(())
        } else if exceeds(self.usage_of(author).pinned, self.user_bytes_max)
            || (author.is_anonymous()
                && exceeds(self.anonymous.load(Ordering::Relaxed), self.anonymous_max()))
        {
            Err(Outcome::OverNodeShare)
        } else if self.usage().pinned + bytes > users_max {
            Err(Outcome::NodeFull)
        } else {
            Ok(())
        }
    }

    fn anonymous_max(&self) -> usize {
        percent_of(self.bytes_max, ANONYMOUS_PERCENT).max(self.user_bytes_max)
    }

    /// Returns the accounts from which history has to be evicted, those of users first.
    pub fn shortages(&self) -> Vec<Shortage> {
        let shortage = |account, usage: Usage, limit: usize| Shortage {
            account,
            bytes: usage.total() - (limit - 2 * (limit / STEPS)),
            limit,
        };
        let mut all = Vec::new();
        for users in &self.users {
            let users = locked(users);
            all.extend(users.short.iter().filter_map(|author| {
                let usage = *users.accounts.get(author)?;
                Some(shortage(Account::User(*author), usage, self.user_bytes_max))
            }));
        }
        let node = self.usage();
        if node.is_short(self.bytes_max) {
            all.push(shortage(Account::Node, node, self.bytes_max));
        }
        all
    }

    fn users_with(&self, author: Author) -> MutexGuard<'_, Users> {
        locked(&self.users[author.index(LOCKS)])
    }

    /// Replaces `before` by `after` in the node's total usage.
    pub(super) fn replace(&self, before: Usage, after: Usage) {
        for (sum, before, after) in [
            (&self.pinned, before.pinned, after.pinned),
            (&self.history, before.history, after.history),
        ] {
            if before != after {
                // The difference may be negative. The addition wraps, so the sum is right again.
                sum.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
            }
        }
    }

    /// Like [`Self::replace`], for the feed.
    pub(super) fn replace_feed(&self, before: FeedUsage, after: FeedUsage) {
        self.replace(Usage::pinned(before.bytes), Usage::pinned(after.bytes));
        let expendable = after.expendable_bytes.wrapping_sub(before.expendable_bytes);
        self.feed
            .fetch_add(after.bytes.wrapping_sub(before.bytes), Ordering::Relaxed);
        self.expendable.fetch_add(expendable, Ordering::Relaxed);
    }

    /// Replaces `before` by `after` in the account of an author. It does not change the node's
    /// total; see [`Self::replace`].
    pub(super) fn charge(&self, author: Author, before: Usage, after: Usage) {
        if !author.has_account() {
            return;
        }
        let users = &mut *self.users_with(author);
        let account = users.accounts.entry(author).or_default();
        let old = *account;
        let sum = *account + after;
        let new = Usage {
            pinned: sum.pinned.saturating_sub(before.pinned),
            history: sum.history.saturating_sub(before.history),
        };
        *account = new;
        if author.is_anonymous() {
            // As in `replace`, the addition wraps.
            let difference = new.pinned.wrapping_sub(old.pinned);
            self.anonymous.fetch_add(difference, Ordering::Relaxed);
        }
        match [old, new].map(|usage| usage.is_short_quota(self.user_bytes_max)) {
            [false, true] => _ = users.short.insert(author),
            [true, false] => _ = users.short.remove(&author),
            _ => {}
        }
        if new == Usage::NONE {
            users.accounts.remove(&author);
            shrink(&mut users.accounts);
        }
    }

    /// Counts the last message of a conversation, if there is one, as pinned in the account of its
    /// author.
    pub(super) fn pin(&self, last: Option<(Author, usize)>) {
        if let Some((author, bytes)) = last {
            self.charge(author, Usage::history(bytes), Usage::pinned(bytes));
        }
    }

    /// Undoes [`Self::pin`].
    pub(super) fn unpin(&self, last: Option<(Author, usize)>) {
        if let Some((author, bytes)) = last {
            self.charge(author, Usage::pinned(bytes), Usage::history(bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::UserId;

    use super::*;

    #[test]
    fn user_exchanges_leave_the_backend_reserve_free() {
        let budget = Budget::new(3_200_000, 10);
        let ann = Author::user("ann");
        let last = Some((Author::user("bob"), 1000));
        budget.replace(Usage::NONE, Usage::pinned(2_880_000));
        assert_eq!(budget.check_fits((ann, 2000)), Err(Outcome::NodeFull));
        while budget.check_fits_replacing((ann, 2000), last).is_ok() {
            budget.replace(Usage::pinned(1000), Usage::pinned(2000));
        }
        assert_eq!(budget.usage().pinned, 2_980_000);
        assert_eq!(budget.check_fits((Author::BACKEND, 220_000)), Ok(()));
        budget.replace(Usage::NONE, Usage::pinned(220_000));
        assert_eq!(
            budget.check_fits_replacing((ann, 1000), last),
            Err(Outcome::NodeFull)
        );
        assert_eq!(
            budget.check_fits_replacing((ann, 1000 - ID_BYTES), last),
            Ok(())
        );
        assert_eq!(
            budget.check_fits_replacing((Author::BACKEND, 2000), last),
            Ok(())
        );
    }

    #[test]
    fn limits_anonymous_clients_per_address_and_in_total() {
        let budget = Budget::new(1000, 10);
        let author = |address, id| Author::user(UserId::anonymous(address, id).as_str());
        let store = |author| budget.charge(author, Usage::NONE, Usage::pinned(100));
        store(author(1, 1));
        assert_eq!(
            budget.check_fits((author(1, 2), 10)),
            Err(Outcome::OverNodeShare)
        );
        store(author(2, 3));
        assert_eq!(budget.check_fits((author(3, 4), 50)), Ok(()));
        assert_eq!(
            budget.check_fits((author(3, 4), 51)),
            Err(Outcome::OverNodeShare)
        );
        assert_eq!(budget.check_fits((Author::user("alice"), 100)), Ok(()));
        budget.charge(author(1, 1), Usage::pinned(100), Usage::history(100));
        assert_eq!(budget.check_fits((author(3, 4), 100)), Ok(()));
    }
}
