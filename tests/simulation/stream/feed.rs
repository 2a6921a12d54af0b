//! Simulated consumers of the event feed, and the checks on what they receive. The consumers are
//! often unavailable, and their responses are sometimes lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use ringpost::config::WebhookEvent::{Changed, Member, Message, Reacted, Read, Removed, Unread};
use ringpost::id::{StreamKey, UserId};
use ringpost_chat::{
    Alerts, Consumer, EventKind, FeedConfig, FeedEvent, FeedFilter, Key, MessageRecord, Replica,
    Value, Version,
};
use ringpost_messaging::feed::{Health, QueueConfig, Response};
use ringpost_server::router::{FeedReader, Router};

use super::conversations::Text;
use super::exemptions::Exemption;
use super::ledger::Target;
use super::scenario::{MEMORY_AMPLE, SECOND, Scenario};
use super::world::{Pid, World};

pub const CONSUMERS: [Consumer; 2] = [Consumer::Webhook, Consumer::Archive];

/// Batches are kept small so that a single stream needs several.
const QUEUE: QueueConfig = QueueConfig {
    batch_events_max: 20,
    pause_max: Duration::from_secs(1),
    ..QueueConfig::DEFAULT
};

/// Returns the feed configuration that all nodes use.
pub fn config(scenario: &Scenario) -> FeedConfig {
    let all = FeedConfig {
        filter: FeedFilter::new(
            &[Message, Changed, Reacted, Member, Read, Removed, Unread],
            true,
        ),
        bytes_max: scenario.memory / 4,
        unread_after_ms: 700,
    };
    if scenario.has_feed {
        all
    } else {
        FeedConfig::default()
    }
}

/// A node's delivery state for one consumer.
pub struct Sender {
    reader: FeedReader,
    health: Health,
    /// The response that the node will process on its next tick, unless it stops first.
    pending_response: Option<Response>,
}

impl Sender {
    pub fn new(router: &Arc<Router>, consumer: Consumer) -> Self {
        Self {
            reader: FeedReader::new(Arc::clone(router), consumer, 0, 1, QUEUE),
            health: Health::default(),
            pending_response: None,
        }
    }
}

/// A consumer's state for one stream, built from the events it received.
#[derive(Default)]
pub struct ConsumedStream {
    /// The latest state of each message, by ID.
    pub messages: BTreeMap<String, MessageRecord>,
    /// The timestamp of the most recent message that was not a duplicate.
    last: Version,
    /// The highest version of each membership, and whether that version ended it.
    members: BTreeMap<UserId, (Version, bool)>,
    notified: BTreeSet<UserId>,
    /// The latest `reacted` event for each message, name and user: its version and whether the
    /// reaction is set.
    reactions: BTreeMap<(String, String, UserId), (Version, bool)>,
    /// The version of each tombstone.
    removals: BTreeMap<Key, Version>,
}

/// A feed consumer: the webhook or the archive.
#[derive(Default)]
pub struct Backend {
    pub streams: BTreeMap<StreamKey, ConsumedStream>,
    gaps: Vec<Arc<FeedEvent>>,
    pub down_until: u64,
}

impl ConsumedStream {
    /// Applies an event. If it is a new message that arrived out of order, returns the timestamp of
    /// the later message that preceded it.
    fn apply(&mut self, event: &FeedEvent) -> Option<Version> {
        match &event.kind {
            EventKind::Message(record) | EventKind::Changed(record) => {
                if let Some(known) = self.messages.get_mut(record.message.id()) {
                    let earlier = std::mem::replace(known, record.clone());
                    known.update(&earlier);
                } else {
                    self.messages
                        .insert(record.message.id().to_owned(), record.clone());
                    if let EventKind::Message(_) = event.kind {
                        let last = std::mem::replace(&mut self.last, event.at);
                        return (last > event.at).then_some(last);
                    }
                }
            }
            EventKind::Member {
                user,
                permissions,
                version,
            } => {
                let known = self.members.entry(user.clone()).or_default();
                *known = (*version, permissions.is_none()).max(*known);
            }
            EventKind::Unread { users, .. } => _ = self.notified.insert(users[0].user.clone()),
            EventKind::Removed { key, version } => {
                let known = self.removals.entry(key.clone()).or_default();
                *known = (*version).max(*known);
            }
            EventKind::Reacted(MessageRecord {
                message, version, ..
            }) => {
                // Erasing a user strips the name from their reactions, just as it strips the text
                // from their messages.
                let (name, is_on) = message.reaction()?;
                let target = message.change().expect("a reaction is a change").target;
                let known = self
                    .reactions
                    .entry((target.to_owned(), name.into_owned(), message.sender()))
                    .or_default();
                *known = (*version, is_on).max(*known);
            }
            EventKind::Read { .. } | EventKind::Gap(_) => {}
        }
        None
    }

    /// Compares this state with the owner's final replica, and describes the first difference.
    fn first_difference(
        &self,
        consumer: Consumer,
        key: &StreamKey,
        replica: &Replica,
    ) -> Option<String> {
        for entry in replica.streams().messages(key) {
            let stored = entry.as_of(u64::MAX);
            let received = self.messages.get(entry.message.id());
            let reactions = entry.reactions_as_of(u64::MAX);
            let is_same = |record: &MessageRecord| {
                (record.message.state(), record.message.body()) == (stored.state(), stored.body())
                    && record.message.mentions() == stored.mentions()
                    && record.message.is_silent() == stored.is_silent()
                    && (consumer == Consumer::Webhook || record.reactions == reactions)
            };
            if !received.is_some_and(|received| entry.is_open() || is_same(received)) {
                return Some(format!("has {received:?} for {entry:?}"));
            }
            // A removal event implies the removal of the user's reactions, which have no events of
            // their own.
            let reacted = self
                .reactions
                .iter()
                .filter(|((target, _, user), (version, is_on))| {
                    let removal = self.removals.get(&Key::MessagesFrom(user.clone()));
                    *is_on && target == stored.id() && removal < Some(version)
                });
            let reacted: BTreeSet<_> = reacted
                .map(|((_, name, user), _)| (name.as_str(), user))
                .collect();
            let kept = reactions
                .iter()
                .map(|reaction| (reaction.name, reaction.user));
            if consumer == Consumer::Webhook && !stored.is_deleted() && reacted != kept.collect() {
                return Some(format!("has the reactions {reacted:?} for {entry:?}"));
            }
        }
        if consumer != Consumer::Webhook {
            return None;
        }
        for (name, state, _) in replica.rows().of(key, None) {
            let Key::Member(user) = name else { continue };
            let is_member = self
                .members
                .get(user)
                .is_some_and(|(_, has_ended)| !has_ended);
            if is_member != replica.rows().member(key, user).is_some() {
                return Some(format!(
                    "has {:?} for {user}: {state:?}",
                    self.members.get(user)
                ));
            }
            if let Value::Member(member) = &state.value {
                let newest = replica.streams().messages(key).filter_map(|entry| {
                    let message = entry.as_of(u64::MAX);
                    let arrival = entry.ending().map(|ending| ending.offset);
                    let arrival = arrival.or((entry.number > member.count).then_some(entry.offset));
                    let is_notifiable =
                        entry.version >= member.since && message.from() != user.as_str();
                    // Earlier preferences may have suppressed the event for an earlier message, and
                    // edits never cause one.
                    let is_wanted = entry.version > member.details.prefs_version
                        && match member.details.prefs.alerts {
                            Alerts::All => true,
                            Alerts::Mentions => {
                                message.state().is_none()
                                    && message.mentions().is_some_and(|all| {
                                        all.users().any(|one| one == user.as_str())
                                    })
                            }
                            Alerts::None => false,
                        };
                    let is_notifiable = is_notifiable && is_wanted && !message.is_silent();
                    arrival.filter(|_| is_notifiable && !entry.is_open() && !message.is_deleted())
                });
                let newest = newest.max().filter(|arrival| *arrival > member.read);
                if newest
                    .is_some_and(|newest| newest > member.notice || !self.notified.contains(user))
                {
                    return Some(format!("is missing `unread` for {user}: {state:?}"));
                }
            }
        }
        None
    }

    /// Describes a tombstone that the consumer never received. Gaps do not exempt this.
    fn missing_removal(&self, key: &StreamKey, replica: &Replica) -> Option<String> {
        let mut entries = replica.rows().of(key, None);
        let missing = entries.find(|(name, mark, _)| {
            matches!(name, Key::Messages | Key::MessagesFrom(_) | Key::Sent)
                && self.removals.get(name) < Some(&mark.version)
        });
        missing.map(|removal| format!("is missing the removal {removal:?}"))
    }
}

impl World {
    /// Passes the consumers' responses to a node, and the node's next batches to the consumers.
    pub fn send_feed(&mut self, pid: Pid) {
        for consumer in CONSUMERS.map(|consumer| consumer as usize) {
            let has_faults = self.scenario.has_feed && !self.calm;
            if has_faults && self.rng.random_ratio(1, 800) {
                self.backends[consumer].down_until =
                    self.now + self.rng.random_range(0..20 * SECOND);
            }
            let response = match has_faults {
                true if self.now < self.backends[consumer].down_until => Response::Unreachable,
                true if self.rng.random_ratio(1, 30) => Response::Retry(Duration::ZERO),
                _ => Response::Accepted,
            };
            // Without faults, a consumer responds quickly enough for several batches per tick.
            for _ in 0..if has_faults { 1 } else { 10 } {
                let Some(process) = self.process_mut(pid) else {
                    return;
                };
                let sender = &mut process.senders[consumer];
                if let Some(pending_response) = sender.pending_response.take() {
                    sender
                        .reader
                        .settle(pending_response, &mut sender.health, u32::MAX / 2);
                }
                let Some(events) = sender.reader.try_batch() else {
                    break;
                };
                sender.pending_response = Some(response);
                for event in events.iter().filter(|_| response != Response::Unreachable) {
                    self.trace
                        .log(format_args!("{pid:?} sends consumer {consumer} {event:?}"));
                    self.consume(consumer, event);
                }
            }
        }
    }

    fn consume(&mut self, consumer: usize, event: &Arc<FeedEvent>) {
        if let (EventKind::Unread { users, record }, Target::Room(room)) =
            (&event.kind, target(&event.stream))
        {
            let created_at = self.time_of(event.at);
            let text = Text::from_stored(&record.message, &record.reactions);
            if let Err(violation) = self.check_alerted(room, &users[0], created_at, &text) {
                self.ledger
                    .fail(format!("{violation}, but received {event:?}"));
            }
        }
        let backend = &mut self.backends[consumer];
        if let EventKind::Gap(_) = event.kind {
            backend.gaps.push(Arc::clone(event));
            if self.scenario.memory >= MEMORY_AMPLE {
                self.ledger.fail(format!("unnecessary gap: {event:?}"));
            }
        }
        let received = backend.streams.entry(event.stream.clone()).or_default();
        if let Some((later, record)) = received.apply(event).zip(event.record()) {
            let stream = target(&event.stream);
            let since = self.time_of(record.version);
            if !self.exempt_if_lost(Exemption::EventLost, stream, since)
                && !self.is_in_gap(consumer, stream, since)
            {
                self.ledger.fail(format!(
                    "consumer {consumer} received {event:?} after {later:?}"
                ));
            }
        }
    }

    /// Returns the simulated time at which an owner assigned this version.
    fn time_of(&self, version: Version) -> u64 {
        use ringpost_server::runtime::clock::Clock as _;
        (self.now + version.0).saturating_sub(self.clock.unix_us() + 1000)
    }

    /// Returns whether a consumer was notified of a gap in a stream that extends past `since`.
    pub fn is_in_gap(&mut self, consumer: usize, stream: Target, since: u64) -> bool {
        let key = stream.key();
        let covers = self.backends[consumer].gaps.iter().any(|event| {
            matches!(&event.kind, EventKind::Gap(gap) if self.time_of(gap.until) + 2000 >= since)
                && event.only_stream().is_none_or(|only| *only == key)
        });
        self.exempt(Exemption::EventInGap, covers)
    }

    /// Checks that both consumers received every accepted message and agree with the owners.
    pub fn check_feed(&mut self) {
        if !self.scenario.has_feed {
            return;
        }
        for process in self
            .machines
            .iter()
            .filter_map(|machine| machine.process.as_ref())
        {
            if CONSUMERS
                .iter()
                .any(|consumer| process.router.feed_lag(*consumer).is_some())
            {
                return self
                    .ledger
                    .fail(format!("{:?} still has events", process.pid));
            }
        }
        for consumer in CONSUMERS {
            if let Some(violation) = self
                .missing_message(consumer)
                .or_else(|| self.state_mismatch(consumer))
            {
                return self.ledger.fail(format!("{consumer:?} {violation}"));
            }
        }
    }

    /// Describes an accepted message that a consumer never received, even if the stream has long
    /// since dropped it.
    fn missing_message(&mut self, consumer: Consumer) -> Option<String> {
        let accepted = self
            .ledger
            .messages
            .iter()
            .filter(|message| message.accepted);
        let accepted = accepted.map(|message| (message.to, message.id.clone(), message.created_at));
        for (stream, id, since) in accepted.chain(self.chat.accepted()).collect::<Vec<_>>() {
            let received = self.backends[consumer as usize].streams.get(&stream.key());
            if received.is_some_and(|received| received.messages.contains_key(&id)) {
                self.chat.checks.events += 1;
                continue;
            }
            if !self.exempt_if_lost(Exemption::EventLost, stream, since)
                && !self.is_in_gap(consumer as usize, stream, since)
            {
                return Some(format!("is missing {id} of {stream:?}"));
            }
        }
        None
    }

    /// Describes a difference between an owner's state and a consumer's.
    fn state_mismatch(&mut self, consumer: Consumer) -> Option<String> {
        let empty = ConsumedStream::default();
        for stream in self.scenario.streams() {
            let key = stream.key();
            let received = self.backends[consumer as usize].streams.get(&key);
            let received = received.unwrap_or(&empty);
            let compared = self.served(&key, |_, replica, _| {
                (
                    received.missing_removal(&key, replica),
                    received.first_difference(consumer, &key, replica),
                )
            });
            let (removal, other) = compared.unwrap_or_default();
            let other = other.filter(|_| {
                !self.exempt_if_lost(Exemption::EventLost, stream, 0)
                    && !self.is_in_gap(consumer as usize, stream, 0)
            });
            if let Some(violation) = removal.or(other) {
                return Some(format!("in {stream:?} {violation}"));
            }
        }
        None
    }
}

fn target(key: &StreamKey) -> Target {
    let number = key.as_str()[1..].parse().expect("a number");
    if key.is_room() {
        Target::Room(number)
    } else {
        Target::User(number)
    }
}
