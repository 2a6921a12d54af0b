//! The simulated webhook, and the checks on what it and the archive receive from the event feed.
//! The webhook is often unavailable, and its responses are sometimes lost.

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
use ringpost_engine::router::{FeedReader, Router};
use ringpost_messaging::feed::{Health, QueueConfig, Response};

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

/// A node's delivery state for the webhook.
pub struct Sender {
    reader: FeedReader,
    health: Health,
    /// The response that the node will process on its next tick, unless it stops first.
    pending_response: Option<Response>,
}

impl Sender {
    pub fn new(router: &Arc<Router>) -> Self {
        Self {
            reader: FeedReader::new(Arc::clone(router), Consumer::Webhook, 0, 1, QUEUE),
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
    pub removals: BTreeMap<Key, Version>,
}

/// A feed consumer: the webhook or the archive.
#[derive(Default)]
pub struct Backend {
    pub streams: BTreeMap<StreamKey, ConsumedStream>,
    /// Each gap's end, and the full name of its stream unless it affects several.
    pub gaps: Vec<(Option<String>, Version)>,
    down_until: u64,
}

impl ConsumedStream {
    /// Stores a message's state, and returns whether the message is new.
    pub fn store(&mut self, record: &MessageRecord) -> bool {
        let mut merged = record.clone();
        let earlier = self.messages.get(record.message.id());
        if let Some(earlier) = earlier {
            merged.update(earlier);
        }
        let id = record.message.id().to_owned();
        self.messages.insert(id, merged).is_none()
    }

    /// Applies an event. If it is a new message that arrived out of order, returns the timestamp of
    /// the later message that preceded it.
    fn apply(&mut self, event: &FeedEvent) -> Option<Version> {
        match &event.kind {
            EventKind::Message(record) | EventKind::Changed(record) => {
                if self.store(record) && matches!(event.kind, EventKind::Message(_)) {
                    let last = std::mem::replace(&mut self.last, event.at);
                    return (last > event.at).then_some(last);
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
            EventKind::Rows(_) | EventKind::Saved(_) => panic!("the webhook received {event:?}"),
        }
        None
    }

    /// Compares this state with the owner's final replica, and describes the first difference.
    fn first_difference(
        &self,
        backend: &Backend,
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
                    // The database keeps only the oldest version of each user's reactions.
                    && (consumer == Consumer::Webhook
                        || record.reactions.to_json() == reactions.to_json())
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
                    // A passive room reports no removal of its own, but the user's inbox does.
                    let inbox = backend.streams.get(&user.into());
                    let everywhere = inbox.and_then(|inbox| inbox.removals.get(&Key::Sent));
                    let removal = self
                        .removals
                        .get(&Key::MessagesFrom(user.clone()))
                        .max(everywhere);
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
    /// Passes the webhook's responses to a node, and the node's next batches to the webhook.
    pub fn send_feed(&mut self, pid: Pid) {
        let consumer = Consumer::Webhook as usize;
        let has_faults = self.scenario.has_feed && !self.calm;
        if has_faults && self.rng.random_ratio(1, 800) {
            self.backends[consumer].down_until = self.now + self.rng.random_range(0..20 * SECOND);
        }
        let response = match has_faults {
            true if self.now < self.backends[consumer].down_until => Response::Unreachable,
            true if self.rng.random_ratio(1, 30) => Response::Retry(Duration::ZERO),
            _ => Response::Accepted,
        };
        // Without faults, the webhook responds quickly enough for several batches per tick.
        for _ in 0..if has_faults { 1 } else { 10 } {
            let Some(process) = self.process_mut(pid) else {
                return;
            };
            let sender = &mut process.webhook;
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
                self.trace.log(format_args!("{pid:?} posts {event:?}"));
                self.consume(consumer, event);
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
        if let EventKind::Gap(gap) = &event.kind {
            let stream = event.only_stream().map(StreamKey::full_name);
            backend.gaps.push((stream, gap.until));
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
        use ringpost_net::runtime::clock::Clock as _;
        (self.now + version.0).saturating_sub(self.clock.unix_us() + 1000)
    }

    /// Returns whether a consumer was notified of a gap in a stream that extends past `since`.
    pub fn is_in_gap(&mut self, consumer: usize, stream: Target, since: u64) -> bool {
        let name = stream.key().full_name();
        let covers = self.backends[consumer].gaps.iter().any(|(only, until)| {
            self.time_of(*until) + 2000 >= since && only.as_ref().is_none_or(|only| *only == name)
        });
        self.exempt(Exemption::EventInGap, covers)
    }

    /// Returns whether a loss may have kept an event from `since` or later from a consumer.
    pub fn is_event_lost(&mut self, consumer: Consumer, stream: Target, since: u64) -> bool {
        let is_accepted = consumer == Consumer::Archive && self.archive_loss(stream) >= Some(since);
        self.exempt(Exemption::EventLost, is_accepted)
            || self.exempt_if_lost(Exemption::EventLost, stream, since)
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
        self.collect_archived_events();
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
            if !self.is_event_lost(consumer, stream, since)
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
            let compared = self.inspect_stream(&key, |replica| {
                (
                    received.missing_removal(&key, replica),
                    received.first_difference(
                        &self.backends[consumer as usize],
                        consumer,
                        &key,
                        replica,
                    ),
                )
            });
            let (removal, other) = compared.unwrap_or_default();
            let other = other.filter(|_| {
                !self.is_event_lost(consumer, stream, 0)
                    && !self.is_in_gap(consumer as usize, stream, 0)
            });
            // The archive can restore a tombstone whose event for the webhook has been lost.
            let may_be_restored =
                consumer == Consumer::Webhook && self.scenario.conversations > 0 && key.is_room();
            let removal =
                removal.filter(|_| !may_be_restored || !self.is_event_lost(consumer, stream, 0));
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
