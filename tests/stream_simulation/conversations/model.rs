//! The model of one conversation: who is a member, and how many messages are unread.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use ringpost::id::StreamKey;
use ringpost::store::{EpochId, PartitionLog, Position};

use super::fact::{Fact, LastLoss};
use super::text::Message;

/// What a backend does to a membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Add { hides_history: bool },
    Remove,
}

/// A client's `read`.
#[derive(Debug)]
pub struct Read {
    pub user: usize,
    pub position: Position,
    pub fact: Fact,
}

/// The messages that copies have stored in one epoch, also those from earlier epochs.
#[derive(Debug)]
struct Order {
    began: u64,
    offsets: BTreeMap<usize, u64>,
    /// The offsets at which open messages have ended.
    endings: BTreeMap<usize, u64>,
}

/// A place at which an owner has accepted a message. The read position of a sender who has nothing unread moves there.
#[derive(Debug)]
struct Acceptance {
    user: usize,
    epoch: EpochId,
    offset: u64,
    at: u64,
}

/// All that was done in one room.
#[derive(Debug)]
pub struct Conversation {
    pub key: StreamKey,
    /// The room may drop messages, for its limits or for lack of memory.
    pub may_drop: bool,
    pub messages: Vec<Message>,
    /// The calls about each user. One has ended before the next begins.
    pub calls: BTreeMap<usize, Vec<(Change, Fact)>>,
    pub erasures: Vec<Fact>,
    /// The messages that were changed in the archive. Only one that is still stored stops counting when it is deleted.
    pub amended: BTreeSet<usize>,
    pub reads: Vec<Read>,
    orders: BTreeMap<EpochId, Order>,
    acceptances: Vec<Acceptance>,
    /// The messages with the versions that copies have had. A message that was not committed may get another one.
    versions: BTreeSet<(usize, u64)>,
}

/// What the calls about a user prove.
#[derive(Debug, Default, Clone, Copy)]
pub struct Standing {
    pub is_member: bool,
    pub may_be_member: bool,
    /// The membership has begun by this time.
    pub began_by: u64,
    /// The membership has not begun before this call.
    began_with: Option<Fact>,
}

impl Standing {
    /// Returns a time before which all complete messages count as read, because the membership began later.
    pub fn counts_from(self, loss: LastLoss) -> u64 {
        let start = self.began_with.filter(|call| !loss.is_since(call.began));
        start.map_or(0, |call| call.began)
    }

    /// Returns whether the user's index may have lost its entry for the membership.
    pub fn may_be_lost_in(self, index: LastLoss) -> bool {
        index.is_since(self.began_with.map_or(0, |call| call.began))
    }
}

impl Conversation {
    pub fn new(key: StreamKey, may_drop: bool) -> Self {
        Self {
            key,
            may_drop,
            messages: Vec::new(),
            calls: BTreeMap::new(),
            erasures: Vec::new(),
            amended: BTreeSet::new(),
            reads: Vec::new(),
            orders: BTreeMap::new(),
            acceptances: Vec::new(),
            versions: BTreeSet::new(),
        }
    }

    /// Notes the messages that a copy has got since the last call.
    pub fn note_order(&mut self, copy: &PartitionLog, now: u64) {
        let epoch = copy.history().position(0).epoch;
        let order = self.orders.entry(epoch).or_insert_with(|| Order {
            began: now,
            offsets: BTreeMap::new(),
            endings: BTreeMap::new(),
        });
        for entry in copy.messages(&self.key) {
            if let Some(ending) = entry.ending() {
                order.endings.insert(
                    entry.message.id()[1..].parse().expect("a number"),
                    ending.offset,
                );
            }
        }
        let entries = copy
            .stream(&self.key)
            .into_iter()
            .flat_map(|stream| stream.after(0));
        for entry in entries.rev() {
            let number = entry.message.id()[1..].parse().expect("a number");
            if order.offsets.get(&number) >= Some(&entry.offset) {
                break;
            }
            order.offsets.insert(number, entry.offset);
            if self.versions.insert((number, entry.version.0)) {
                self.acceptances.push(Acceptance {
                    user: self.messages[number].user,
                    epoch,
                    offset: entry.offset,
                    at: now,
                });
            }
        }
    }

    fn calls_about(&self, user: usize) -> impl Iterator<Item = &(Change, Fact)> {
        self.calls.get(&user).into_iter().flatten()
    }

    /// Returns what holds for a user all the time from `from` to `until`.
    pub fn standing(&self, user: usize, (from, until): (u64, u64), loss: LastLoss) -> Standing {
        let mut standing = Standing::default();
        for (change, fact) in self
            .calls_about(user)
            .filter(|(_, fact)| fact.began <= until)
        {
            let holds = fact.holds(from, loss);
            match change {
                Change::Remove if holds => standing = Standing::default(),
                Change::Remove => standing.is_member = false,
                Change::Add { .. } => {
                    if !standing.is_member {
                        standing.began_by = fact.ended;
                    }
                    standing.is_member |= holds;
                    standing.began_with.get_or_insert(*fact);
                    standing.may_be_member = true;
                }
            }
        }
        standing
    }

    /// Returns whether no membership of the user has shown the message.
    pub fn is_hidden(&self, user: usize, message: &Message) -> bool {
        let mut additions = self
            .calls_about(user)
            .filter(|call| call.0 != Change::Remove);
        additions.all(|(change, fact)| {
            matches!(
                change,
                Change::Add {
                    hides_history: true
                }
            ) && message.sent.ended < fact.began
        })
    }

    /// Returns whether some membership of the user may have hidden the message.
    pub fn may_be_hidden(&self, user: usize, message: &Message) -> bool {
        self.calls_about(user).any(|(change, fact)| {
            matches!(
                change,
                Change::Add {
                    hides_history: true
                }
            ) && message.sent.began <= fact.ended
        })
    }

    pub fn may_be_erased(&self, message: &Message) -> bool {
        self.erasures
            .iter()
            .any(|erasure| message.sent.began <= erasure.ended)
    }

    pub fn is_erased(&self, message: &Message, at: u64, loss: LastLoss) -> bool {
        let covers = |erasure: &Fact| erasure.holds(at, loss) && message.sent.ended < erasure.began;
        self.erasures.iter().any(covers)
    }

    /// Returns whether the room has a message that was accepted before a time, unless it has dropped it.
    pub fn keeps(&self, message: &Message, at: u64, loss: LastLoss) -> bool {
        message.sent.holds(at, loss) && !self.may_be_erased(message)
    }

    /// Returns the values that a member's `unread` may have, if it was asked for at `asked`.
    pub fn unread(
        &self,
        user: usize,
        (asked, now): (u64, u64),
        loss: LastLoss,
    ) -> RangeInclusive<usize> {
        let standing = self.standing(user, (asked, u64::MAX), loss);
        let read_before = standing.counts_from(loss);
        let messages = || self.messages.iter().enumerate();
        let surely = messages().filter(|(number, message)| {
            self.keeps(message, asked, loss)
                && !message.may_be_deleted()
                && message.has_ended(asked, loss)
                && message.sent.began > standing.began_by
                && !self.may_be_read(user, *number)
        });
        let possibly = messages().filter(|(number, message)| {
            let is_deleted = message
                .deletion()
                .is_some_and(|deletion| deletion.holds(asked, loss))
                && !self.amended.contains(number);
            let is_earlier = message.sent.ended < read_before
                && !message.is_open
                && !loss.is_since(message.sent.began);
            // An open message that has left its stream counts like a complete one: for good if it is dropped, and until the
            // commit if it is erased.
            let is_open = message.grows()
                && !message.may_be_cancelled(now)
                && !self.may_drop
                && !self.may_be_erased(message);
            let was_stored = self
                .versions
                .range((*number, 0)..(number + 1, 0))
                .next()
                .is_some();
            was_stored
                && !(is_deleted
                    || is_earlier
                    || is_open
                    || self.is_read(user, *number, asked, loss))
        });
        surely.count()..=possibly.count()
    }

    /// Returns whether a request of the user holds, and the user was a member while it was under way.
    fn is_members(&self, user: usize, fact: &Fact, at: u64, loss: LastLoss) -> bool {
        fact.holds(at, loss) && (self.standing(user, (fact.began, fact.ended), loss)).is_member
    }

    fn is_read(&self, user: usize, number: usize, at: u64, loss: LastLoss) -> bool {
        let message = &self.messages[number];
        let mut reads = self.reads.iter().filter(|read| read.user == user);
        let covers = |Read { position, fact, .. }: &Read| {
            let Some(order) = self.orders.get(&position.epoch) else {
                return false;
            };
            let was_dropped = message.sent.holds(order.began, loss);
            let offset = order.offsets.get(&number);
            let offset = match order.endings.get(&number) {
                None if message.is_open => offset.and(Some(&u64::MAX)),
                ending => ending.or(offset),
            };
            fact.holds(at, loss) && offset.map_or(was_dropped, |offset| *offset <= position.offset)
        };
        message.user == user && self.is_members(user, &message.sent, at, loss) || reads.any(covers)
    }

    fn may_be_read(&self, user: usize, number: usize) -> bool {
        let message = &self.messages[number];
        let covers = |epoch: EpochId, through: u64, until: u64| {
            let order = self.orders.get(&epoch);
            // Once a message that was open is dropped, its beginning counts in place of its end.
            let is_by_end = message.is_open && !self.may_drop;
            let offsets = order.map(|order| {
                if is_by_end {
                    &order.endings
                } else {
                    &order.offsets
                }
            });
            let offset = offsets.and_then(|offsets| offsets.get(&number));
            // The order of an epoch lacks the messages that were dropped before it.
            offset.is_some_and(|offset| *offset <= through)
                || self.may_drop && offset.is_none() && message.sent.began <= until
        };
        let mut reads = self.reads.iter().filter(|read| read.user == user);
        // An own message passes only what is not unread, such as the beginning of an open message.
        let mut own = (self.acceptances.iter())
            .filter(|acceptance| acceptance.user == user && message.is_open && self.may_drop);
        message.user == user
            || own.any(|acceptance| covers(acceptance.epoch, acceptance.offset, acceptance.at))
            || reads.any(|Read { position, fact, .. }| {
                covers(position.epoch, position.offset, fact.ended)
            })
    }
}
