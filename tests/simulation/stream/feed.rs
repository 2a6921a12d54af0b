//! The consumers of the feed, which are often away or lose their answers, and the checks of what they get.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use ringpost::config::WebhookEvent::{Changed, Member, Message, Reacted, Read, Removed, Unread};
use ringpost::id::{StreamKey, UserId};
use ringpost_chat::{
    Alerts, Consumer, EventKind, FeedEvent, FeedFilter, Key, MessageRecord, PartitionLog, Value,
    Version,
};
use ringpost_messaging::feed::{Health, QueueConfig, Response};
use ringpost_replication::FeedConfig;
use ringpost_server::router::{FeedReader, Router};

use super::conversations::Text;
use super::excuses::Excuse;
use super::ledger::Target;
use super::scenario::{MEMORY_AMPLE, SECOND, Scenario};
use super::world::{Pid, World};

pub const CONSUMERS: [Consumer; 2] = [Consumer::Webhook, Consumer::Archive];

/// Small batches, so that a stream takes several.
const QUEUE: QueueConfig = QueueConfig {
    batch_events_max: 20,
    pause_max: Duration::from_secs(1),
    ..QueueConfig::DEFAULT
};

/// Returns the settings of all nodes.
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

/// A node's way to one consumer.
pub struct Sender {
    reader: FeedReader,
    health: Health,
    /// The answer that the node gets on its next tick, if it lives that long.
    answer: Option<Response>,
}

impl Sender {
    pub fn new(router: &Arc<Router>, consumer: Consumer) -> Self {
        Self {
            reader: FeedReader::new(Arc::clone(router), consumer, (0, 1), QUEUE),
            health: Health::default(),
            answer: None,
        }
    }
}

/// What a consumer has got about one stream.
#[derive(Default)]
pub struct Told {
    /// The last state of each message, by its id.
    pub messages: BTreeMap<String, MessageRecord>,
    /// The time of the message that came last for the first time.
    last: Version,
    /// The highest version of each membership, and whether that has ended it.
    members: BTreeMap<UserId, (Version, bool)>,
    notified: BTreeSet<UserId>,
    /// The last `reacted` for each message, name and user: its version, and whether the reaction is on.
    reactions: BTreeMap<(String, String, UserId), (Version, bool)>,
    /// The versions of the marks.
    removals: BTreeMap<Key, Version>,
}

/// A consumer.
#[derive(Default)]
pub struct Backend {
    pub streams: BTreeMap<StreamKey, Told>,
    gaps: Vec<Arc<FeedEvent>>,
    pub away_until: u64,
}

impl Told {
    /// Takes an event. Returns the time of a message that a new one should have preceded, if there is one.
    fn take(&mut self, event: &FeedEvent) -> Option<Version> {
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
                // The reaction of an erased user has lost its name, as its messages have lost their text.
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

    /// Compares this with what the owner has in the end. Describes the first difference.
    fn differs(&self, consumer: Consumer, key: &StreamKey, copy: &PartitionLog) -> Option<String> {
        for entry in copy.messages(key) {
            let (stored, told) = (entry.as_of(u64::MAX), self.messages.get(entry.message.id()));
            let reactions = entry.reactions_as_of(u64::MAX);
            let is_same = |record: &MessageRecord| {
                (record.message.state(), record.message.body()) == (stored.state(), stored.body())
                    && record.message.mentions() == stored.mentions()
                    && record.message.is_silent() == stored.is_silent()
                    && (consumer == Consumer::Webhook || record.reactions == reactions)
            };
            if !told.is_some_and(|told| entry.is_open() || is_same(told)) {
                return Some(format!("has {told:?} for {entry:?}"));
            }
            // The event of a removal stands for those of the reactions that it takes off.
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
        for (name, state, _) in copy.keyed_of(key, None) {
            let Key::Member(user) = name else { continue };
            let is_member = self
                .members
                .get(user)
                .is_some_and(|(_, has_ended)| !has_ended);
            if is_member != copy.member(key, user).is_some() {
                return Some(format!(
                    "has {:?} for {user}: {state:?}",
                    self.members.get(user)
                ));
            }
            if let Value::Member(member) = &state.value {
                let newest = copy.messages(key).filter_map(|entry| {
                    let message = entry.as_of(u64::MAX);
                    let arrival = entry.ending().map(|ending| ending.offset);
                    let arrival = arrival.or((entry.number > member.count).then_some(entry.offset));
                    let is_news = entry.version >= member.since && message.from() != user.as_str();
                    // Earlier settings may have kept an earlier message from causing an event, and an edit causes none.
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
                    let is_news = is_news && is_wanted && !message.is_silent();
                    arrival.filter(|_| is_news && !entry.is_open() && !message.is_deleted())
                });
                let newest = newest.max().filter(|arrival| *arrival > member.read);
                if newest
                    .is_some_and(|newest| newest > member.notice || !self.notified.contains(user))
                {
                    return Some(format!("lacks `unread` for {user}: {state:?}"));
                }
            }
        }
        None
    }

    /// Describes a mark that the consumer lacks. No gap excuses that.
    fn lacks_removal(&self, key: &StreamKey, copy: &PartitionLog) -> Option<String> {
        let mut entries = copy.keyed_of(key, None);
        let lacking = entries.find(|(name, mark, _)| {
            matches!(name, Key::Messages | Key::MessagesFrom(_) | Key::Sent)
                && self.removals.get(name) < Some(&mark.version)
        });
        lacking.map(|removal| format!("lacks the removal {removal:?}"))
    }
}

impl World {
    /// Gives a node the answers of the consumers, and these its next batches.
    pub fn send_feed(&mut self, pid: Pid) {
        for consumer in CONSUMERS.map(|consumer| consumer as usize) {
            let is_stormy = self.scenario.has_feed && !self.calm;
            if is_stormy && self.rng.random_ratio(1, 800) {
                self.backends[consumer].away_until =
                    self.now + self.rng.random_range(0..20 * SECOND);
            }
            let response = match is_stormy {
                true if self.now < self.backends[consumer].away_until => Response::Unreachable,
                true if self.rng.random_ratio(1, 30) => Response::Again(Duration::ZERO),
                _ => Response::Taken,
            };
            // An undisturbed consumer answers within the tick.
            for _ in 0..if is_stormy { 1 } else { 10 } {
                let Some(process) = self.process_mut(pid) else {
                    return;
                };
                let sender = &mut process.senders[consumer];
                if let Some(answer) = sender.answer.take() {
                    sender
                        .reader
                        .settle(answer, &mut sender.health, u32::MAX / 2);
                }
                let Some(events) = sender.reader.try_batch() else {
                    break;
                };
                sender.answer = Some(response);
                for event in events.iter().filter(|_| response != Response::Unreachable) {
                    self.trace
                        .say(format_args!("{pid:?} tells {consumer} of {event:?}"));
                    self.consume(consumer, event);
                }
            }
        }
    }

    fn consume(&mut self, consumer: usize, event: &Arc<FeedEvent>) {
        if let (EventKind::Unread { users, record }, Target::Room(room)) =
            (&event.kind, target(&event.stream))
        {
            let (made_at, text) = (
                self.time_of(event.at),
                Text::of_stored(&record.message, &record.reactions),
            );
            if let Err(wrong) = self.check_alerted(room, &users[0], made_at, &text) {
                self.ledger.fail(format!("{wrong}, and gets {event:?}"));
            }
        }
        let backend = &mut self.backends[consumer];
        if let EventKind::Gap(_) = event.kind {
            backend.gaps.push(Arc::clone(event));
            if self.scenario.memory >= MEMORY_AMPLE {
                self.ledger.fail(format!("a gap without need: {event:?}"));
            }
        }
        let told = backend.streams.entry(event.stream.clone()).or_default();
        if let Some((later, record)) = told.take(event).zip(event.record()) {
            let (stream, since) = (target(&event.stream), self.time_of(record.version));
            if !self.excuse_loss(Excuse::EventLost, stream, since)
                && !self.is_in_gap(consumer, stream, since)
            {
                self.ledger.fail(format!(
                    "consumer {consumer} gets {event:?} after {later:?}"
                ));
            }
        }
    }

    /// Returns the time of the simulation at which an owner has given this version.
    fn time_of(&self, version: Version) -> u64 {
        use ringpost_server::runtime::clock::Clock as _;
        (self.now + version.0).saturating_sub(self.clock.unix_us() + 1000)
    }

    /// Returns whether a consumer was told that it lacks events of a stream from some time after `since`.
    pub fn is_in_gap(&mut self, consumer: usize, stream: Target, since: u64) -> bool {
        let key = stream.key();
        let covers = self.backends[consumer].gaps.iter().any(|event| {
            matches!(&event.kind, EventKind::Gap(gap) if self.time_of(gap.until) + 2000 >= since)
                && event.only_stream().is_none_or(|only| *only == key)
        });
        self.excuse(Excuse::EventInGap, covers)
    }

    /// Checks that both consumers have each accepted message, and agree with the owners.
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
            if let Some(wrong) = self.untold(consumer).or_else(|| self.mistold(consumer)) {
                return self.ledger.fail(format!("{consumer:?} {wrong}"));
            }
        }
    }

    /// Describes an accepted message that a consumer lacks. The stream may have dropped it long ago.
    fn untold(&mut self, consumer: Consumer) -> Option<String> {
        let accepted = self
            .ledger
            .messages
            .iter()
            .filter(|message| message.accepted);
        let accepted = accepted.map(|message| (message.to, message.id.clone(), message.made_at));
        for (stream, id, since) in accepted.chain(self.chat.accepted()).collect::<Vec<_>>() {
            let told = self.backends[consumer as usize].streams.get(&stream.key());
            if told.is_some_and(|told| told.messages.contains_key(&id)) {
                self.chat.checks.events += 1;
                continue;
            }
            if !self.excuse_loss(Excuse::EventLost, stream, since)
                && !self.is_in_gap(consumer as usize, stream, since)
            {
                return Some(format!("lacks {id} of {stream:?}"));
            }
        }
        None
    }

    /// Describes a difference between what an owner has and what a consumer was told.
    fn mistold(&mut self, consumer: Consumer) -> Option<String> {
        let untold = Told::default();
        for stream in self.scenario.streams() {
            let key = stream.key();
            let told = self.backends[consumer as usize].streams.get(&key);
            let told = told.unwrap_or(&untold);
            let compared = self.served(&key, |_, copy, _| {
                (
                    told.lacks_removal(&key, copy),
                    told.differs(consumer, &key, copy),
                )
            });
            let (removal, other) = compared.unwrap_or_default();
            let other = other.filter(|_| {
                !self.excuse_loss(Excuse::EventLost, stream, 0)
                    && !self.is_in_gap(consumer as usize, stream, 0)
            });
            if let Some(wrong) = removal.or(other) {
                return Some(format!("in {stream:?} {wrong}"));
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
