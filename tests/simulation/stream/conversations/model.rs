//! The model of one conversation: who is a member, and how many messages are unread.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use ringpost::id::StreamKey;
use ringpost_chat::{EpochId, PartitionLog, Position};
use serde_json::{Value, json};

use super::fact::{Fact, LastLoss};
use super::fields::{Assignment, Patches, possible};
use super::text::Message;

/// What a backend does to a membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// `data` is the argument of [`member_data`].
    Add {
        hides_history: bool,
        data: Option<u64>,
    },
    Remove,
}

/// Returns the data that a backend gives a member. Its keys vary, so it is seen if old ones stay.
pub fn member_data(number: u64) -> Value {
    json!({format!("k{}", number % 3): number})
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
    pub patches: Patches,
    orders: BTreeMap<EpochId, Order>,
    acceptances: Vec<Acceptance>,
    /// The messages with the versions that copies have had. A message that was not committed may get another one.
    versions: BTreeSet<(usize, u64)>,
}

/// The values that a room may have in a member's list.
#[derive(Debug)]
pub struct Counts {
    pub unread: RangeInclusive<usize>,
    pub mentions: RangeInclusive<usize>,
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
            patches: Patches::default(),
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

    /// Returns the calls that may have ended a user's membership.
    pub fn removals(&self, user: usize) -> Vec<Fact> {
        let removals = self
            .calls_about(user)
            .filter(|call| call.0 == Change::Remove);
        let prolonged = |&(_, mut removal): &(Change, Fact)| {
            if !removal.is_confirmed {
                // The user's index goes on with an erasure after its answer, until the membership has a later version.
                let mut later = self.calls_about(user).map(|(_, fact)| fact);
                let next = later.find(|fact| fact.is_confirmed && fact.began > removal.began);
                removal.ended = next.map_or(u64::MAX, |next| next.ended);
            }
            removal
        };
        removals.map(prolonged).collect()
    }

    /// Returns the data that a member may have for somebody who has asked at `asked`.
    pub fn member_data(&self, user: usize, asked: u64, loss: LastLoss) -> Vec<Value> {
        let given = self
            .calls_about(user)
            .filter_map(|(change, fact)| match change {
                Change::Add { data, .. } => Some(Assignment::new(member_data((*data)?), *fact)),
                Change::Remove => None,
            });
        let removals = self.removals(user).into_iter();
        let all: Vec<_> = given
            .chain(removals.map(|fact| Assignment::new(json!({}), fact)))
            .collect();
        possible(json!({}), &all, asked, loss)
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
                    hides_history: true,
                    ..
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
                    hides_history: true,
                    ..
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

    /// Returns the values that a member's `unread` and `mentions` may have, if they were asked for at `asked`.
    pub fn unread(&self, user: usize, (asked, now): (u64, u64), loss: LastLoss) -> Counts {
        let standing = self.standing(user, (asked, u64::MAX), loss);
        let read_before = standing.counts_from(loss);
        let messages = || {
            self.messages
                .iter()
                .enumerate()
                .filter(|(_, message)| !message.is_silent)
        };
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
                && !message.may_be_cancelled(now, loss)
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
        let (surely, possibly): (Vec<_>, Vec<_>) = (surely.collect(), possibly.collect());
        let mentions = |(number, message): &(usize, &Message)| {
            // A message that was dropped counts with the mentions that it had then, whatever an edit in the archive says.
            let asked = if self.amended.contains(number) {
                0
            } else {
                asked
            };
            let all = message.possible_mentions(asked, loss).into_iter();
            all.map(|users| users.contains(&user)).collect::<Vec<_>>()
        };
        let least = surely
            .iter()
            .map(mentions)
            .filter(|all| !all.contains(&false));
        let most = possibly
            .iter()
            .map(mentions)
            .filter(|all| all.contains(&true));
        Counts {
            unread: surely.len()..=possibly.len(),
            mentions: least.count()..=most.count(),
        }
    }

    /// Returns whether a request of the user holds, and the user was a member while it was under way.
    fn is_members(&self, user: usize, fact: &Fact, at: u64, loss: LastLoss) -> bool {
        fact.holds(at, loss)
            && self
                .standing(user, (fact.began, fact.ended), loss)
                .is_member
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
        let mut own = self
            .acceptances
            .iter()
            .filter(|acceptance| acceptance.user == user && message.is_open && self.may_drop);
        message.user == user
            || own.any(|acceptance| covers(acceptance.epoch, acceptance.offset, acceptance.at))
            || reads.any(|Read { position, fact, .. }| {
                covers(position.epoch, position.offset, fact.ended)
            })
    }
}
