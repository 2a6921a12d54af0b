//! The memory that all partitions of a node take, and the part of it that each user's messages
//! take.
//!
//! Memory is either *history* or *promised*. History is what readers have already received: the
//! acknowledged messages of inboxes, and the messages of rooms. A node evicts it when memory runs
//! short; see [`super::eviction`]. Everything else is promised, which means that the node may not
//! evict it. Only promised data can make a node refuse a message.
//!
//! The last message of a conversation is promised, too, and counts in the share of its sender until
//! another one follows.

use std::collections::BTreeSet;
use std::ops::Add;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};

use ringpost_base::error::Outcome;
use ringpost_base::util::lock::locked;

use super::limits::{Author, ByAuthor, ID_BYTES, share, shrink};

/// Percentage of a node's memory that promised data may fill before the messages of users are
/// refused. The rest is reserved for backends.
const USERS_PERCENT: u8 = 90;
/// Percentage of a node's memory that the promised data of all anonymous clients may fill, if one
/// user's share is no larger.
const ANONYMOUS_PERCENT: u8 = 25;
/// A message is an *exchange* if it is no larger than the last message of its conversation, which
/// it turns into history. The sizes are compared after rounding up to a multiple of this many
/// bytes. If a margin were allowed instead, a sender could make the last message a little larger
/// each time.
const EXCHANGE_BYTES: usize = 2048;
/// Exchanges may exceed the node's limit for promised data by 1/32 of its memory, because each adds
/// little more than its id. So conversations continue in a full node. The exchanges of users still
/// leave most of the reserve for backends free.
const EXCHANGE_RESERVE: usize = 32;
/// Marks of deletes may exceed a user's share by 1/4, so that a user whose messages fill the share
/// can still delete them.
const MARKS_RESERVE: usize = 4;
/// Number of locks for the accounts of users. A guess: more than most machines have processors.
const LOCKS: usize = 16;
/// Eviction begins when less than 1/16 of a limit is free, and goes on until 2/16 are free. A
/// larger step wastes more memory. A smaller one costs more time, because each step reads all
/// history once.
const STEPS: usize = 16;
/// A survey reads all history. That is worthwhile only if it can free at least 1/64 of a limit.
pub(super) const WORTHWHILE: usize = 64;

/// Memory with a limit of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Account {
    /// Everything that the node stores, copies included.
    Node,
    /// The messages of one user on this node, and their ids.
    User(Author),
}

/// Memory in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Data that stays until it is read, expires or is removed.
    pub promised: usize,
    /// Messages that may be evicted.
    pub history: usize,
}

impl Usage {
    /// No memory.
    pub(super) const NONE: Self = Self::promised(0);

    /// Returns so many bytes of promised data.
    pub(super) const fn promised(bytes: usize) -> Self {
        Self {
            promised: bytes,
            history: 0,
        }
    }

    /// Returns so many bytes of history.
    pub(super) const fn history(bytes: usize) -> Self {
        Self {
            promised: 0,
            history: bytes,
        }
    }

    /// Returns the sum of promised data and history.
    pub const fn total(self) -> usize {
        self.promised + self.history
    }

    /// Returns true if so little of `limit` is free that history has to be evicted.
    const fn is_short(self, limit: usize) -> bool {
        self.history > 0 && self.total() > limit - limit / STEPS
    }

    /// Like [`Self::is_short`], for a user's share. A little history beyond the share is tolerated.
    /// Otherwise a user with a full share could cause a survey of all copies with each message.
    const fn is_short_share(self, limit: usize) -> bool {
        self.is_short(limit) && self.history >= limit / WORTHWHILE
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            promised: self.promised + other.promised,
            history: self.history + other.history,
        }
    }
}

/// Memory of events that wait in the feed. It is promised.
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
    promised: AtomicUsize,
    history: AtomicUsize,
    /// The part of `promised` that anonymous clients have sent.
    anonymous: AtomicUsize,
    /// The part of `promised` that the feed takes, and the expendable part of that.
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
            user_bytes_max: share(bytes_max, user_percent),
            promised: AtomicUsize::new(0),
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
            promised: self.promised.load(Ordering::Relaxed),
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

    /// Returns the memory that the messages and ids of one author take.
    pub fn usage_of(&self, author: Author) -> Usage {
        let account = self.users_with(author).accounts.get(&author).copied();
        account.unwrap_or_default()
    }

    /// Checks whether the node has memory for a message with this author and this size in bytes. It
    /// reserves nothing.
    ///
    /// # Errors
    /// [`Outcome::OverNodeShare`] and [`Outcome::NodeFull`] if promised data leaves no space.
    /// [`Outcome::Busy`] if messages arrive faster than history is evicted; the sender's node then
    /// repeats the message.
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
        let (node, user) = (self.usage(), self.usage_of(author));
        // The replaced message frees memory in the sender's share only if it is the sender's own.
        // Otherwise a user with a full share could take on more by replacing the messages of
        // others.
        let own = last.filter(|(of, _)| *of == author).map_or(0, |_| replaced);
        let exceeds = |promised: usize, max: usize| {
            // Copies from other nodes can put a user far over its share, so a message that frees as
            // much as it takes passes.
            bytes + ID_BYTES > own && (promised + bytes).saturating_sub(own) > max
        };
        // Backends have no account. Each user may always store one message.
        if exceeds(user.promised, self.user_bytes_max.max(bytes)) {
            return Err(Outcome::OverNodeShare);
        }
        if author.is_anonymous()
            && exceeds(self.anonymous.load(Ordering::Relaxed), self.anonymous_max())
        {
            return Err(Outcome::OverNodeShare);
        }
        // A message that frees as much as it takes costs the backends nothing.
        let mut promised_max = if author == Author::BACKEND || bytes + ID_BYTES <= replaced {
            self.bytes_max
        } else {
            share(self.bytes_max, USERS_PERCENT)
        };
        if is_exchange {
            promised_max = promised_max.saturating_add(self.bytes_max / EXCHANGE_RESERVE);
        }
        if (node.promised + bytes).saturating_sub(replaced) > promised_max {
            return Err(Outcome::NodeFull);
        }
        // A share can be so small that a few messages fill it between two evictions. So a user has
        // to wait for eviction only at twice the share.
        let user_waits =
            user.total() / 2 > self.user_bytes_max && user.is_short_share(self.user_bytes_max);
        let node_waits = node.total() + bytes > self.bytes_max && node.is_short(self.bytes_max);
        // Each exchange turns one message into history. In a full node, the next exchange would
        // have to wait until that one message is evicted.
        let is_spared = is_exchange && node.history < self.bytes_max / WORTHWHILE;
        if user_waits || (node_waits && !is_spared) {
            self.waits.fetch_add(1, Ordering::Relaxed);
            return Err(Outcome::Busy);
        }
        Ok(())
    }

    /// Checks whether there is memory for the mark of a delete that frees nothing in the account of
    /// its `author`. A backend's delete always passes, so that text can be deleted even in a full
    /// node.
    ///
    /// # Errors
    /// [`Outcome::OverNodeShare`] and [`Outcome::NodeFull`] if promised data has used up the
    /// reserve, too.
    pub(crate) fn check_mark_fits(&self, author: Author, bytes: usize) -> Result<(), Outcome> {
        let exceeds = |promised: usize, max: usize| {
            promised + bytes > max.saturating_add(max / MARKS_RESERVE)
        };
        let users_max = share(self.bytes_max, USERS_PERCENT) + self.bytes_max / EXCHANGE_RESERVE;
        if author == Author::BACKEND {
            Ok(())
        } else if exceeds(self.usage_of(author).promised, self.user_bytes_max)
            || (author.is_anonymous()
                && exceeds(self.anonymous.load(Ordering::Relaxed), self.anonymous_max()))
        {
            Err(Outcome::OverNodeShare)
        } else if self.usage().promised + bytes > users_max {
            Err(Outcome::NodeFull)
        } else {
            Ok(())
        }
    }

    fn anonymous_max(&self) -> usize {
        share(self.bytes_max, ANONYMOUS_PERCENT).max(self.user_bytes_max)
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
            (&self.promised, before.promised, after.promised),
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
        self.replace(Usage::promised(before.bytes), Usage::promised(after.bytes));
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
        let (old, sum) = (*account, *account + after);
        let new = Usage {
            promised: sum.promised.saturating_sub(before.promised),
            history: sum.history.saturating_sub(before.history),
        };
        *account = new;
        if author.is_anonymous() {
            // As in `replace`, the addition wraps.
            let difference = new.promised.wrapping_sub(old.promised);
            self.anonymous.fetch_add(difference, Ordering::Relaxed);
        }
        match [old, new].map(|usage| usage.is_short_share(self.user_bytes_max)) {
            [false, true] => _ = users.short.insert(author),
            [true, false] => _ = users.short.remove(&author),
            _ => {}
        }
        if new == Usage::NONE {
            users.accounts.remove(&author);
            shrink(&mut users.accounts);
        }
    }

    /// Counts the last message of a conversation, if there is one, as promised in the account of
    /// its author.
    pub(super) fn keep(&self, last: Option<(Author, usize)>) {
        if let Some((author, bytes)) = last {
            self.charge(author, Usage::history(bytes), Usage::promised(bytes));
        }
    }

    /// Undoes [`Self::keep`].
    pub(super) fn unkeep(&self, last: Option<(Author, usize)>) {
        if let Some((author, bytes)) = last {
            self.charge(author, Usage::promised(bytes), Usage::history(bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::UserId;

    use super::*;

    #[test]
    fn the_exchanges_of_users_leave_the_backends_their_reserve() {
        let (budget, ann) = (Budget::new(3_200_000, 10), Author::user("ann"));
        let last = Some((Author::user("bob"), 1000));
        budget.replace(Usage::NONE, Usage::promised(2_880_000));
        assert_eq!(budget.check_fits((ann, 2000)), Err(Outcome::NodeFull));
        while budget.check_fits_replacing((ann, 2000), last).is_ok() {
            budget.replace(Usage::promised(1000), Usage::promised(2000));
        }
        assert_eq!(budget.usage().promised, 2_980_000);
        assert_eq!(budget.check_fits((Author::BACKEND, 220_000)), Ok(()));
        budget.replace(Usage::NONE, Usage::promised(220_000));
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
    fn anonymous_clients_share_the_account_of_their_address_and_a_quarter_of_the_node() {
        let budget = Budget::new(1000, 10);
        let author = |address, id| Author::user(UserId::anonymous(address, id).as_str());
        let store = |author| budget.charge(author, Usage::NONE, Usage::promised(100));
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
        budget.charge(author(1, 1), Usage::promised(100), Usage::history(100));
        assert_eq!(budget.check_fits((author(3, 4), 100)), Ok(()));
    }
}
