//! Memory accounting for a node and for each user's quota on it.
//!
//! Memory is either *history* or *pinned*. History is data that readers have already received, and
//! that nobody relies on memory to keep: acknowledged inbox messages, and the messages of plain
//! rooms and archived conversations. The [`Evictor`](crate::Evictor) frees it when memory runs low.
//! Everything else is pinned and cannot be evicted. Only pinned data can cause a message to be
//! rejected.
//!
//! The last message of an archived conversation is also pinned, and counts toward its sender's
//! quota until the next message replaces it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Add;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};

use ringpost_base::util::lock::locked;
use ringpost_common::error::Outcome;
use ringpost_replication::Millis;

use crate::model::limits::{Author, ByAuthor, ID_BYTES, percent_of, shrink};
use crate::model::reactions::Reaction;

/// Percentage of a node's memory that pinned data may fill before user messages are rejected. The
/// rest is reserved for backends.
const USERS_PERCENT: u8 = 90;
/// Percentage of a node's memory that all anonymous clients together may pin, unless the per-user
/// quota is larger.
const ANONYMOUS_PERCENT: u8 = 25;
/// A message is an *exchange* if it is no larger than the conversation's last message, which it
/// unpins. Sizes are rounded up to a multiple of this many bytes for the comparison. A fixed margin
/// would instead let a sender grow the last message a little each time.
const EXCHANGE_BYTES: usize = 2048;
/// Exchanges may exceed the limit on pinned data by 1/32 of the node's memory, because each adds
/// little more than its ID. This lets conversations continue on a full node, and still leaves most
/// of the backends' reserve free.
const EXCHANGE_RESERVE: usize = 32;
/// Delete tombstones may exceed a user's quota by 1/4, so that a user at the quota can still delete
/// messages.
const TOMBSTONE_RESERVE: usize = 4;
/// Percentage of a quota that a user's pinned data must exceed to count as near it.
const NEAR_QUOTA_PERCENT: u8 = 70;
/// Number of lock stripes for user accounts, chosen to exceed the CPU count of most machines.
const LOCKS: usize = 16;
/// Eviction starts when less than 1/16 of a limit is free, and continues until 2/16 are free.
/// Larger steps waste memory. Smaller ones cost more time, because each step scans all history.
const STEPS: usize = 16;
/// A survey scans all history, so it must be able to free at least 1/64 of a limit.
pub(crate) const WORTHWHILE: usize = 64;

/// The range of pinned memory, as percentages of the limit, over which [`Budget::pressure`] rises.
/// It ends well below [`USERS_PERCENT`], because passivation takes a database transaction.
const PRESSURE_PERCENT: [u8; 2] = [40, 70];
/// The pressure of a node whose pinned data exceeds its limit by more than 1/16. Only replicas can
/// push it that far, so their owners must stop accepting messages.
const OVERFULL: u8 = u8::MAX;
/// How long a peer's pressure counts. Peers report it once per second.
const PEER_PRESSURE_MS: Millis = 2500;

/// A pool of memory with its own limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Account {
    /// Everything that the node stores, including follower replicas.
    Node,
    /// One user's messages and their IDs on this node.
    User(Author),
}

/// Memory usage, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Data that stays until it is read, expires or is removed.
    pub pinned: usize,
    /// Messages that may be evicted.
    pub history: usize,
}

impl Usage {
    pub(crate) const NONE: Self = Self::pinned(0);

    pub(crate) const fn pinned(bytes: usize) -> Self {
        Self {
            pinned: bytes,
            history: 0,
        }
    }

    pub(crate) const fn history(bytes: usize) -> Self {
        Self {
            pinned: 0,
            history: bytes,
        }
    }

    pub const fn total(self) -> usize {
        self.pinned + self.history
    }

    /// Returns whether usage is close enough to `limit` that history must be evicted.
    const fn is_short(self, limit: usize) -> bool {
        self.history > 0 && self.total() > limit - limit / STEPS
    }

    /// Like [`Self::is_short`], but for a user's quota. It tolerates a little excess history,
    /// because a user at the quota could otherwise trigger a survey of all replicas with every
    /// message.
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

/// The memory used by pending feed events, all of which is pinned.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FeedUsage {
    pub bytes: usize,
    /// The portion of `bytes` that may be dropped when the feed is full.
    pub expendable_bytes: usize,
    /// The portion of `bytes` that is [backlog](crate::Consumer::has_backlog).
    pub backlog_bytes: usize,
}

/// A room or user that is charged for a part of the backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BacklogShare {
    Room(Author),
    User(Author),
}

impl BacklogShare {
    /// Returns the shares that a write to a room counts toward.
    pub fn of(room: &str, user: Option<&str>) -> impl Iterator<Item = Self> + use<> {
        let user = user.map(|user| Self::User(Author::user(user)));
        user.into_iter().chain([Self::Room(Author::user(room))])
    }

    /// Returns the share's limit while the backlog has `free_bytes` left.
    fn bytes_max(self, free_bytes: usize) -> usize {
        match self {
            Self::Room(_) => free_bytes / 2,
            Self::User(_) => free_bytes / 8,
        }
    }
}

/// An account that is close enough to its limit to need eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortage {
    pub account: Account,
    /// Bytes to free. The account may have less history than that.
    pub bytes: usize,
    /// The account's limit, in bytes.
    pub limit: usize,
}

/// The user accounts in one lock stripe. Empty accounts are removed.
#[derive(Debug, Default)]
struct Users {
    accounts: ByAuthor<Usage>,
    /// The accounts that need eviction, indexed to avoid a scan.
    short: BTreeSet<Author>,
}

/// The memory usage and limits that all of a node's partitions share.
#[derive(Debug)]
pub struct Budget {
    bytes_max: usize,
    user_bytes_max: usize,
    pinned: AtomicUsize,
    history: AtomicUsize,
    /// The portion of `pinned` that is charged to anonymous clients.
    anonymous: AtomicUsize,
    /// The portion of `pinned` that the feed uses. `expendable` is in turn a portion of this.
    feed: AtomicUsize,
    expendable: AtomicUsize,
    /// The portion of `feed` that is backlog.
    backlog: AtomicUsize,
    /// Whether the backlog is more than half full. Until then, nobody pays for `backlog_shares`.
    is_backlog_shared: AtomicBool,
    /// The size of the pending events that each room and user has added since then. An entry is
    /// removed with its last event, so the backlog's limit bounds their number.
    backlog_shares: Mutex<BTreeMap<BacklogShare, usize>>,
    /// The highest [pressure](Self::pressure) that a peer has reported, and when it expires.
    peer_pressure: Mutex<(u8, Millis)>,
    /// The time until which some peer counts as [`OVERFULL`].
    peer_overfull_ms: AtomicU64,
    users: [Mutex<Users>; LOCKS],
    waits: AtomicU64,
    users_near_quota: AtomicUsize,
}

impl Default for Budget {
    /// Returns an unlimited budget.
    fn default() -> Self {
        Self::new(usize::MAX, 100)
    }
}

impl Budget {
    /// Creates a budget of `bytes_max` bytes, with a per-user quota of `user_percent` percent.
    pub fn new(bytes_max: usize, user_percent: u8) -> Self {
        Self {
            bytes_max,
            user_bytes_max: percent_of(bytes_max, user_percent),
            pinned: AtomicUsize::new(0),
            history: AtomicUsize::new(0),
            anonymous: AtomicUsize::new(0),
            feed: AtomicUsize::new(0),
            expendable: AtomicUsize::new(0),
            backlog: AtomicUsize::new(0),
            is_backlog_shared: AtomicBool::new(false),
            backlog_shares: Mutex::default(),
            peer_pressure: Mutex::default(),
            peer_overfull_ms: AtomicU64::new(0),
            users: Default::default(),
            waits: AtomicU64::new(0),
            users_near_quota: AtomicUsize::new(0),
        }
    }

    /// Returns the node's total usage.
    pub fn usage(&self) -> Usage {
        Usage {
            pinned: self.pinned.load(Ordering::Relaxed),
            history: self.history.load(Ordering::Relaxed),
        }
    }

    pub fn feed_usage(&self) -> FeedUsage {
        FeedUsage {
            bytes: self.feed.load(Ordering::Relaxed),
            expendable_bytes: self.expendable.load(Ordering::Relaxed),
            backlog_bytes: self.backlog.load(Ordering::Relaxed),
        }
    }

    /// Returns whether a write that counts toward `shares` may add to a backlog that is limited to
    /// `bytes_max`.
    ///
    /// Once the backlog is half full, each user and room may use a fraction of the space that is
    /// still free. The heaviest therefore stop first, and leave space for the others (Choudhury and
    /// Hahne, *Dynamic Queue Length Thresholds for Shared-Memory Packet Switches*, 1998).
    pub(crate) fn admits_backlog<I: Iterator<Item = BacklogShare>>(
        &self,
        bytes_max: usize,
        shares: impl FnOnce() -> I,
    ) -> bool {
        let used = self.backlog.load(Ordering::Relaxed);
        if used <= bytes_max / 2 {
            if self.is_backlog_shared.load(Ordering::Relaxed) {
                self.is_backlog_shared.store(false, Ordering::Relaxed);
                locked(&self.backlog_shares).clear();
            }
            return true;
        }
        self.is_backlog_shared.store(true, Ordering::Relaxed);
        let free_bytes = bytes_max.saturating_sub(used);
        let all = locked(&self.backlog_shares);
        shares().all(|share| all.get(&share).copied().unwrap_or(0) < share.bytes_max(free_bytes))
    }

    /// Replaces `before` bytes of backlog with `after` in each of `shares`.
    pub(crate) fn charge_backlog<I: Iterator<Item = BacklogShare>>(
        &self,
        before: usize,
        after: usize,
        shares: impl FnOnce() -> I,
    ) {
        if !self.is_backlog_shared.load(Ordering::Relaxed) {
            return;
        }
        let mut all = locked(&self.backlog_shares);
        for share in shares() {
            // An event from before the backlog was half full has never been charged.
            let bytes = all.remove(&share).unwrap_or(0).saturating_sub(before) + after;
            all.extend((bytes > 0).then_some((share, bytes)));
        }
    }

    /// Returns how urgently this node needs rooms to be passivated, from 0 to 100. It rises
    /// linearly while pinned data fills [`PRESSURE_PERCENT`] of the node's memory.
    pub fn pressure(&self) -> u8 {
        let [low, high] = PRESSURE_PERCENT.map(|percent| percent_of(self.bytes_max, percent));
        let excess = self.usage().pinned.clamp(low, high) - low;
        u8::try_from(excess / ((high - low) / 100).max(1))
            .unwrap_or(u8::MAX)
            .min(100)
    }

    /// Returns the pressure that peers need to know of, if any. Without an archive, all that they
    /// can do is to stop accepting messages.
    pub fn pressure_to_report(&self, has_archive: bool) -> Option<u8> {
        if self.usage().pinned > self.bytes_max.saturating_add(self.bytes_max / STEPS) {
            return Some(OVERFULL);
        }
        Some(self.pressure()).filter(|pressure| has_archive && *pressure > 0)
    }

    /// Checks that the peers, which replicate what this node accepts, have memory left.
    ///
    /// # Errors
    ///
    /// Returns [`Outcome::NodeFull`] if one has not.
    pub(crate) fn check_peers(&self, now: Millis) -> Result<(), Outcome> {
        if now < self.peer_overfull_ms.load(Ordering::Relaxed) {
            return Err(Outcome::NodeFull);
        }
        Ok(())
    }

    /// Records what a peer has [reported](Self::pressure_to_report). The peer may replicate this
    /// node's partitions.
    pub fn note_peer_pressure(&self, now: Millis, pressure: u8) {
        if pressure == OVERFULL {
            self.peer_overfull_ms
                .store(now + PEER_PRESSURE_MS, Ordering::Relaxed);
        }
        let mut known = locked(&self.peer_pressure);
        if pressure >= known.0 || now >= known.1 {
            *known = (pressure.min(100), now + PEER_PRESSURE_MS);
        }
    }

    /// Returns the highest [pressure](Self::pressure) of this node and its peers.
    pub fn cluster_pressure(&self, now: Millis) -> u8 {
        let (pressure, until) = *locked(&self.peer_pressure);
        self.pressure().max(if now < until { pressure } else { 0 })
    }

    /// Returns whether pinned data fills more than half of an author's quota.
    pub(crate) fn is_quota_half_full(&self, author: Author) -> bool {
        author.has_account() && self.usage_of(author).pinned > self.user_bytes_max / 2
    }

    /// Returns the number of times that a message had to wait for eviction.
    pub fn waits(&self) -> u64 {
        self.waits.load(Ordering::Relaxed)
    }

    /// Returns the number of users whose pinned data fills most of their quota.
    pub fn users_near_quota(&self) -> usize {
        self.users_near_quota.load(Ordering::Relaxed)
    }

    /// Returns the memory charged to an author.
    pub fn usage_of(&self, author: Author) -> Usage {
        let account = self.users_with(author).accounts.get(&author).copied();
        account.unwrap_or_default()
    }

    /// Checks whether `charge`, an author and a size in bytes, fits. This reserves nothing.
    ///
    /// # Errors
    ///
    /// Returns [`Outcome::OverNodeQuota`] or [`Outcome::NodeFull`] if pinned data leaves no space,
    /// and [`Outcome::Busy`] if messages arrive faster than history is evicted. The sender's node
    /// retries after `Busy`.
    pub fn check_fits(&self, charge: (Author, usize)) -> Result<(), Outcome> {
        self.check_fits_replacing(charge, None)
    }

    /// Like [`Self::check_fits`], but for pinned data that is not charged to a user.
    pub fn check_backend_fits(&self, bytes: usize) -> Result<(), Outcome> {
        self.check_fits((Author::BACKEND, bytes))
    }

    /// Like [`Self::check_fits`], but for a message that unpins its conversation's last message.
    /// `last` is the author and size of that message.
    pub fn check_fits_replacing(
        &self,
        (author, bytes): (Author, usize),
        last: Option<(Author, usize)>,
    ) -> Result<(), Outcome> {
        let replaced = last.map_or(0, |(_, bytes)| bytes);
        let is_exchange = replaced > 0 && bytes <= replaced.next_multiple_of(EXCHANGE_BYTES);
        let node = self.usage();
        let user = self.usage_of(author);
        // Credit the replaced message only if it is the sender's own. Otherwise, a user at the
        // quota could exceed it by replacing other users' messages.
        let own = last.filter(|(of, _)| *of == author).map_or(0, |_| replaced);
        let exceeds = |pinned: usize, max: usize| {
            // Replicas received from other nodes can put a user far over quota, so always allow a
            // message that frees as much as it uses.
            bytes + ID_BYTES > own && (pinned + bytes).saturating_sub(own) > max
        };
        // Backends have no account. A user can always store at least one message.
        if exceeds(user.pinned, self.user_bytes_max.max(bytes)) {
            return Err(Outcome::OverNodeQuota);
        }
        if author.is_anonymous()
            && exceeds(self.anonymous.load(Ordering::Relaxed), self.anonymous_max())
        {
            return Err(Outcome::OverNodeQuota);
        }
        // A message that frees as much as it uses takes nothing from the backends' reserve.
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
        // A few messages can fill a small quota between two evictions, so a user waits for eviction
        // only at twice the quota.
        let user_waits =
            user.total() / 2 > self.user_bytes_max && user.is_short_quota(self.user_bytes_max);
        let node_waits = node.total() + bytes > self.bytes_max && node.is_short(self.bytes_max);
        // Each exchange turns one message into history. Without this exemption, the next exchange
        // on a full node would have to wait for that single message to be evicted.
        let is_exempt = is_exchange && node.history < self.bytes_max / WORTHWHILE;
        if user_waits || (node_waits && !is_exempt) {
            self.waits.fetch_add(1, Ordering::Relaxed);
            return Err(Outcome::Busy);
        }
        Ok(())
    }

    /// Checks whether the tombstone fits for a delete that frees nothing in `author`'s account.
    /// Backends always pass, so that they can delete text even on a full node.
    ///
    /// # Errors
    ///
    /// Returns [`Outcome::OverNodeQuota`] or [`Outcome::NodeFull`] if the reserve is also
    /// exhausted.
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
            Err(Outcome::OverNodeQuota)
        } else if self.usage().pinned + bytes > users_max {
            Err(Outcome::NodeFull)
        } else {
            Ok(())
        }
    }

    fn anonymous_max(&self) -> usize {
        percent_of(self.bytes_max, ANONYMOUS_PERCENT).max(self.user_bytes_max)
    }

    /// Returns the accounts that need eviction, with user accounts first.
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

    /// Replaces `before` with `after` in the node's total usage.
    pub(crate) fn replace(&self, before: Usage, after: Usage) {
        for (sum, before, after) in [
            (&self.pinned, before.pinned, after.pinned),
            (&self.history, before.history, after.history),
        ] {
            if before != after {
                // Wrapping arithmetic gives the correct sum even if the difference is negative.
                sum.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
            }
        }
    }

    /// Like [`Self::replace`], but also updates the feed's usage.
    pub(crate) fn replace_feed(&self, before: FeedUsage, after: FeedUsage) {
        self.replace(Usage::pinned(before.bytes), Usage::pinned(after.bytes));
        let expendable = after.expendable_bytes.wrapping_sub(before.expendable_bytes);
        self.feed
            .fetch_add(after.bytes.wrapping_sub(before.bytes), Ordering::Relaxed);
        self.expendable.fetch_add(expendable, Ordering::Relaxed);
        self.backlog.fetch_add(
            after.backlog_bytes.wrapping_sub(before.backlog_bytes),
            Ordering::Relaxed,
        );
    }

    /// Replaces `before` with `after` in an author's account. Use [`Self::replace`] to update the
    /// node's total.
    pub(crate) fn charge(&self, author: Author, before: Usage, after: Usage) {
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
        let near_bytes = percent_of(self.user_bytes_max, NEAR_QUOTA_PERCENT);
        match [old, new].map(|usage| usage.pinned > near_bytes) {
            [false, true] => _ = self.users_near_quota.fetch_add(1, Ordering::Relaxed),
            [true, false] => _ = self.users_near_quota.fetch_sub(1, Ordering::Relaxed),
            _ => {}
        }
        if new == Usage::NONE {
            users.accounts.remove(&author);
            shrink(&mut users.accounts);
        }
    }

    /// Moves a conversation's last message from history to pinned in its author's account.
    pub(crate) fn pin(&self, last: Option<(Author, usize)>) {
        if let Some((author, bytes)) = last {
            self.charge(author, Usage::history(bytes), Usage::pinned(bytes));
        }
    }

    /// Undoes [`Self::pin`].
    pub(crate) fn unpin(&self, last: Option<(Author, usize)>) {
        if let Some((author, bytes)) = last {
            self.charge(author, Usage::pinned(bytes), Usage::history(bytes));
        }
    }

    /// Charges reactions to the users who made them. They count as pinned, because one user's quota
    /// must not cause another user's message to be evicted.
    pub(crate) fn charge_reactions<'a>(&self, all: impl Iterator<Item = Reaction<'a>>) {
        for (author, bytes) in all.map(|reaction| reaction.charge()) {
            self.charge(author, Usage::NONE, Usage::pinned(bytes));
        }
    }

    /// Undoes [`Self::charge_reactions`].
    pub(crate) fn refund_reactions<'a>(&self, all: impl Iterator<Item = Reaction<'a>>) {
        for (author, bytes) in all.map(|reaction| reaction.charge()) {
            self.charge(author, Usage::pinned(bytes), Usage::NONE);
        }
    }
}

#[cfg(test)]
mod tests {
    use ringpost_common::id::UserId;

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
            Err(Outcome::OverNodeQuota)
        );
        store(author(2, 3));
        assert_eq!(budget.check_fits((author(3, 4), 50)), Ok(()));
        assert_eq!(
            budget.check_fits((author(3, 4), 51)),
            Err(Outcome::OverNodeQuota)
        );
        assert_eq!(budget.check_fits((Author::user("alice"), 100)), Ok(()));
        budget.charge(author(1, 1), Usage::pinned(100), Usage::history(100));
        assert_eq!(budget.check_fits((author(3, 4), 100)), Ok(()));
    }
}
