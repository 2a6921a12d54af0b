//! The model of one conversation: its members, and the bounds on their unread counts.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use ringpost::id::StreamKey;
use ringpost_chat::{EpochId, Position, Replica};
use serde_json::{Value, json};

use super::fields::{Assignment, Patches, possible};
use super::span::{LastLoss, Span};
use super::text::Message;

/// A backend's change to a membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// `data` is the number to pass to [`member_data`].
    Add {
        hides_history: bool,
        data: Option<u64>,
    },
    Remove,
}

/// Returns the data that a backend attaches to a member. The key varies, so that stale keys are
/// detected.
pub fn member_data(number: u64) -> Value {
    json!({format!("k{}", number % 3): number})
}

/// A client's `read` request.
#[derive(Debug)]
pub struct Read {
    pub user: usize,
    pub position: Position,
    pub span: Span,
}

/// The offsets of the messages that replicas held during one epoch, including messages inherited
/// from earlier epochs.
#[derive(Debug)]
struct Order {
    started_at: u64,
    offsets: BTreeMap<usize, u64>,
    /// The offsets at which open messages were closed.
    endings: BTreeMap<usize, u64>,
}

/// The position at which an owner accepted a message. If the sender has nothing unread, their read
/// position advances to it.
#[derive(Debug)]
struct Acceptance {
    user: usize,
    epoch: EpochId,
    offset: u64,
    at: u64,
}

/// The record of everything that was done in one room.
#[derive(Debug)]
pub struct Conversation {
    pub key: StreamKey,
    /// Whether the room may drop messages because of its limits or memory pressure.
    pub may_drop: bool,
    pub messages: Vec<Message>,
    /// The membership calls for each user. Calls for the same user never overlap.
    pub calls: BTreeMap<usize, Vec<(Change, Span)>>,
    pub erasures: Vec<Span>,
    /// The messages that were changed after being loaded from the archive.
    pub amended: BTreeSet<usize>,
    pub reads: Vec<Read>,
    pub patches: Patches,
    orders: BTreeMap<EpochId, Order>,
    acceptances: Vec<Acceptance>,
    /// Every `(message, version)` pair seen on a replica. An uncommitted message can be stored
    /// again with a different version.
    versions: BTreeSet<(usize, u64)>,
}

/// The allowed ranges of a room's counts in a member's room list.
#[derive(Debug)]
pub struct Counts {
    pub unread: RangeInclusive<usize>,
    pub mentions: RangeInclusive<usize>,
}

/// What the backend calls imply about a user's membership during a time interval.
#[derive(Debug, Default, Clone, Copy)]
pub struct Membership {
    pub is_member: bool,
    pub may_be_member: bool,
    /// The latest time at which the membership can have started.
    pub started_by: u64,
    /// The earliest call that can have started the membership.
    first_addition: Option<Span>,
}

impl Membership {
    /// Returns a time such that all complete messages before it count as read, because the
    /// membership started later.
    pub fn counts_from(self, loss: LastLoss) -> u64 {
        let start = self
            .first_addition
            .filter(|call| !loss.is_since(call.started_at));
        start.map_or(0, |call| call.started_at)
    }

    /// Returns whether a loss may have removed this membership from the user's index.
    pub fn may_be_lost_in(self, index: LastLoss) -> bool {
        index.is_since(self.first_addition.map_or(0, |call| call.started_at))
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

    /// Records the messages that a replica has received since the last call.
    pub fn record_order(&mut self, replica: &Replica, now: u64) {
        let epoch = replica.history().position(0).epoch;
        let order = self.orders.entry(epoch).or_insert_with(|| Order {
            started_at: now,
            offsets: BTreeMap::new(),
            endings: BTreeMap::new(),
        });
        let mut held = BTreeSet::new();
        for entry in replica.streams().messages(&self.key) {
            held.insert(entry.offset);
            // A replica with a gap may have missed the change that closed a message, and then takes
            // a later edit for its ending until it is backfilled.
            if let Some(ending) = entry.ending().filter(|_| replica.is_complete()) {
                order.endings.insert(
                    entry.message.id()[1..].parse().expect("a number"),
                    ending.offset,
                );
            }
        }
        // A room that has been unloaded as a whole has evicted nothing.
        if self.may_drop && replica.is_complete() && replica.stream(&self.key).is_some() {
            for (number, offset) in &order.offsets {
                let message = &mut self.messages[*number];
                let is_dropped = *offset <= replica.end() && !held.contains(offset);
                message.is_evicted |=
                    is_dropped && message.is_open && !order.endings.contains_key(number);
            }
        }
        let loaded = replica.streams().loaded(&self.key).iter();
        for entry in loaded.filter(|entry| entry.last_change() > entry.offset) {
            self.amended
                .insert(entry.message.id()[1..].parse().expect("a number"));
        }
        let entries = replica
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
    pub fn removals(&self, user: usize) -> Vec<Span> {
        let removals = self
            .calls_about(user)
            .filter(|call| call.0 == Change::Remove);
        let prolonged = |&(_, mut removal): &(Change, Span)| {
            if !removal.is_confirmed {
                // The user's index keeps retrying an erasure after the response, until the
                // membership has a newer version.
                let mut later = self.calls_about(user).map(|(_, span)| span);
                let next =
                    later.find(|span| span.is_confirmed && span.started_at > removal.started_at);
                removal.ended_at = next.map_or(u64::MAX, |next| next.ended_at);
            }
            removal
        };
        removals.map(prolonged).collect()
    }

    /// Returns the member data that a read issued at `requested_at` may observe.
    pub fn member_data(&self, user: usize, requested_at: u64, loss: LastLoss) -> Vec<Value> {
        let given = self
            .calls_about(user)
            .filter_map(|(change, span)| match change {
                Change::Add { data, .. } => Some(Assignment::new(member_data((*data)?), *span)),
                Change::Remove => None,
            });
        let removals = self.removals(user).into_iter();
        let all: Vec<_> = given
            .chain(removals.map(|span| Assignment::new(json!({}), span)))
            .collect();
        possible(json!({}), &all, requested_at, loss)
    }

    fn calls_about(&self, user: usize) -> impl Iterator<Item = &(Change, Span)> {
        self.calls.get(&user).into_iter().flatten()
    }

    /// Returns what is known about a user's membership over the interval from `from` to `until`.
    pub fn membership(&self, user: usize, from: u64, until: u64, loss: LastLoss) -> Membership {
        let mut membership = Membership::default();
        for (change, span) in self
            .calls_about(user)
            .filter(|(_, span)| span.started_at <= until)
        {
            let is_in_effect = span.is_in_effect(from, loss);
            match change {
                Change::Remove if is_in_effect => membership = Membership::default(),
                Change::Remove => membership.is_member = false,
                Change::Add { .. } => {
                    if !membership.is_member {
                        membership.started_by = span.ended_at;
                    }
                    membership.is_member |= is_in_effect;
                    membership.first_addition.get_or_insert(*span);
                    membership.may_be_member = true;
                }
            }
        }
        membership
    }

    /// Returns whether the room has certainly been a conversation ever since `from`, and whether it
    /// may have been one. It is one from its first member until it is erased.
    pub fn is_conversation(&self, from: u64, loss: LastLoss) -> (bool, bool) {
        let calls = self.calls.values().flatten();
        let mut additions =
            calls.filter_map(|(change, span)| (*change != Change::Remove).then_some(span));
        let is_certain = additions.clone().any(|addition| {
            let is_earlier = |erasure: &Span| erasure.ended_at < addition.started_at;
            addition.is_in_effect(from, loss) && self.erasures.iter().all(is_earlier)
        });
        let is_possible = additions.any(|addition| {
            let undoes = |erasure: &Span| {
                erasure.is_in_effect(from, loss) && addition.ended_at <= erasure.started_at
            };
            !self.erasures.iter().any(undoes)
        });
        (is_certain, is_possible)
    }

    /// Returns whether the message was definitely hidden in all of the user's memberships.
    pub fn is_hidden(&self, user: usize, message: &Message) -> bool {
        let mut additions = self
            .calls_about(user)
            .filter(|call| call.0 != Change::Remove);
        additions.all(|(change, span)| {
            matches!(
                change,
                Change::Add {
                    hides_history: true,
                    ..
                }
            ) && message.sent.ended_at < span.started_at
        })
    }

    /// Returns whether the message may have been hidden in one of the user's memberships.
    pub fn may_be_hidden(&self, user: usize, message: &Message) -> bool {
        self.calls_about(user).any(|(change, span)| {
            matches!(
                change,
                Change::Add {
                    hides_history: true,
                    ..
                }
            ) && message.sent.started_at <= span.ended_at
        })
    }

    pub fn may_be_erased(&self, message: &Message) -> bool {
        self.erasures
            .iter()
            .any(|erasure| message.sent.started_at <= erasure.ended_at)
    }

    pub fn is_erased(&self, message: &Message, at: u64, loss: LastLoss) -> bool {
        let covers = |erasure: &Span| {
            erasure.is_in_effect(at, loss) && message.sent.ended_at < erasure.started_at
        };
        self.erasures.iter().any(covers)
    }

    /// Returns whether the room must hold a message at `at`, unless it has dropped it.
    pub fn keeps(&self, message: &Message, at: u64, loss: LastLoss) -> bool {
        message.sent.is_in_effect(at, loss) && !self.may_be_erased(message)
    }

    /// Returns the ranges of `unread` and `mentions` that a request issued at `requested_at` may
    /// observe.
    pub fn unread(&self, user: usize, requested_at: u64, now: u64, loss: LastLoss) -> Counts {
        let membership = self.membership(user, requested_at, u64::MAX, loss);
        let read_before = membership.counts_from(loss);
        let messages = || {
            self.messages
                .iter()
                .enumerate()
                .filter(|(_, message)| !message.is_silent)
        };
        let certainly_unread = messages().filter(|(number, message)| {
            self.keeps(message, requested_at, loss)
                && !message.may_be_deleted()
                && message.has_ended(requested_at, loss)
                && message.sent.started_at > membership.started_by
                && !self.may_be_read(user, *number)
        });
        let possibly_unread = messages().filter(|(number, message)| {
            let is_deleted = message
                .deletion()
                .is_some_and(|deletion| deletion.is_in_effect(requested_at, loss));
            let is_earlier = message.sent.ended_at < read_before
                && !message.is_open
                && !loss.is_since(message.sent.started_at);
            // An open message counts as complete once it has left its stream: permanently if it was
            // dropped, and until the commit if it was erased.
            let is_open = message.is_growing()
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
                    || self.is_read(user, *number, requested_at, loss))
        });
        let (certainly_unread, possibly_unread): (Vec<_>, Vec<_>) =
            (certainly_unread.collect(), possibly_unread.collect());
        let mentions = |(_, message): &(usize, &Message)| {
            let all = message.possible_mentions(requested_at, loss).into_iter();
            all.map(|users| users.contains(&user)).collect::<Vec<_>>()
        };
        let least = certainly_unread
            .iter()
            .map(mentions)
            .filter(|all| !all.contains(&false));
        let most = possibly_unread
            .iter()
            .map(mentions)
            .filter(|all| all.contains(&true));
        Counts {
            unread: certainly_unread.len()..=possibly_unread.len(),
            mentions: least.count()..=most.count(),
        }
    }

    /// Returns whether a user's request is in effect, and the user was a member for its whole
    /// duration.
    fn was_sent_as_member(&self, user: usize, span: &Span, at: u64, loss: LastLoss) -> bool {
        span.is_in_effect(at, loss)
            && self
                .membership(user, span.started_at, span.ended_at, loss)
                .is_member
    }

    fn is_read(&self, user: usize, number: usize, at: u64, loss: LastLoss) -> bool {
        let message = &self.messages[number];
        let mut reads = self.reads.iter().filter(|read| read.user == user);
        let covers = |Read { position, span, .. }: &Read| {
            let Some(order) = self.orders.get(&position.epoch) else {
                return false;
            };
            let was_dropped = message.sent.is_in_effect(order.started_at, loss);
            let offset = order.offsets.get(&number);
            let offset = match order.endings.get(&number) {
                None if message.is_open => offset.and(Some(&u64::MAX)),
                ending => ending.or(offset),
            };
            span.is_in_effect(at, loss)
                && offset.map_or(was_dropped, |offset| *offset <= position.offset)
        };
        message.user == user && self.was_sent_as_member(user, &message.sent, at, loss)
            || reads.any(covers)
    }

    fn may_be_read(&self, user: usize, number: usize) -> bool {
        let message = &self.messages[number];
        let covers = |epoch: EpochId, through: u64, until: u64| {
            let order = self.orders.get(&epoch);
            // Once an open message is dropped, it counts at its start offset instead of its end
            // offset.
            let is_by_end = message.is_open && !self.may_drop;
            let offsets = order.map(|order| {
                if is_by_end {
                    &order.endings
                } else {
                    &order.offsets
                }
            });
            let offset = offsets.and_then(|offsets| offsets.get(&number));
            // An epoch's order omits messages that were dropped before the epoch started.
            offset.is_some_and(|offset| *offset <= through)
                || self.may_drop && offset.is_none() && message.sent.started_at <= until
        };
        let mut reads = self.reads.iter().filter(|read| read.user == user);
        // Sending a message advances the sender's read position only past entries that are not
        // unread, such as the start of an open message.
        let mut own = self
            .acceptances
            .iter()
            .filter(|acceptance| acceptance.user == user && message.is_open && self.may_drop);
        message.user == user
            || own.any(|acceptance| covers(acceptance.epoch, acceptance.offset, acceptance.at))
            || reads.any(|Read { position, span, .. }| {
                covers(position.epoch, position.offset, span.ended_at)
            })
    }
}
