//! Model-based test of message changes across resumes, truncated pages, compactions and failovers.
//!
//! # Model
//!
//! One room is stored on two real replicas, an owner and a follower. An operation is
//! committed once the follower has applied it. The model (`Replicas::states`) separately records
//! each message's text and state after every change, keyed by offset.
//!
//! Three readers consume the room. They are deliberately naive: a message sets the text, a
//! replacement overwrites it, and an append extends it. A lost or duplicated append therefore
//! corrupts their text.
//!
//! # Actions
//!
//! Each step performs one random action:
//!
//! - Send a message, or try to append to, finish, cancel, edit or delete one.
//! - Commit a few operations, or compact committed changes into their messages.
//! - Deliver to a reader, which may be busy, lose its response, or disconnect partway through.
//! - Have a reader catch up by one small page.
//! - Set aside a replica that then goes stale, or fail over and lose the uncommitted writes.
//!
//! # Properties
//!
//! - The owner rejects exactly the changes that the model rejects.
//! - After each entry, a reader's message matches the model at that entry's offset. A new message
//!   may instead arrive in its latest committed state.
//! - At the end, the follower and all readers match the model, and dropping the replicas releases their
//!   entire memory budget.
//! - Appends still reach readers as appends, rather than always as full replacements.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use ringpost_base::id::NodeId;
use ringpost_chat::features::history::{next_messages, resume};
use ringpost_chat::testing::state_of;
use ringpost_chat::{
    Budget, ChangeKind, Chunk, Count, EpochId, Message, MessageChange, MessageState, Meta, Offset,
    Operation, Position, Replica, Resume, Resumed, Served, Version, View,
};
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, SessionId, StreamKey};
use ringpost_protocol::wire::Wire;

use crate::delivery::subscriber::{Progress, Subscriber};

const STEPS: usize = 250;

fn room() -> StreamKey {
    StreamKey::Room(RoomName::new("r").unwrap())
}

/// A message as displayed by a client. The body is JSON.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Shown {
    state: Option<MessageState>,
    body: String,
}

impl Shown {
    fn of(message: &Message) -> Self {
        let state = message.state();
        let body = message.body().to_owned();
        Self { state, body }
    }

    /// Concatenates two JSON strings, dropping the quotes between them.
    fn append(&mut self, text: &str) {
        self.body.pop();
        self.body.push_str(&text[1..]);
    }

    /// Returns the error with which the owner must reject a change to this message, if any.
    fn rejection(&self, kind: ChangeKind) -> Option<Outcome> {
        if matches!(kind, ChangeKind::Edit | ChangeKind::Delete) {
            (self.state == Some(MessageState::Deleted)).then_some(Outcome::NotFound)
        } else {
            (self.state != Some(MessageState::Open)).then_some(Outcome::Closed(self.state))
        }
    }

    /// Returns this message as it must appear after an accepted change.
    fn changed(&self, kind: ChangeKind, text: &str) -> Self {
        let mut shown = self.clone();
        match kind {
            ChangeKind::Edit => {
                shown.state = Some(MessageState::Edited);
                text.clone_into(&mut shown.body);
            }
            ChangeKind::Delete => {
                shown.state = Some(MessageState::Deleted);
                shown.body = "null".into();
            }
            ChangeKind::Cancel => shown.state = Some(MessageState::Cancelled),
            ChangeKind::Finish => {
                shown.append(text);
                shown.state = None;
            }
            // `Append` is the only other kind that the test generates.
            _ => shown.append(text),
        }
        shown
    }
}

/// Transfers the state of `from` to `replica`, as a backfill would.
fn fetch(replica: &mut Replica, from: &Replica) {
    if replica.end() < from.end() {
        replica.skip_to(from.history(), from.end());
    }
    replica.continue_with(1, from.history(), &[]);
    let chunk = Chunk {
        feed: Vec::new(),
        streams: state_of(from, 1, &room()).into_iter().collect(),
        rows: from.rows().after(None).collect(),
        ids: from.ids().first(usize::MAX, |_| true),
        meta: Some(from.snapshot_meta()),
    };
    replica.install(1, Chunk::from_proto(chunk.into_proto()).unwrap());
    replica.fill();
}

/// Returns a new replica with the same state as `from`.
fn replicate(from: &Replica, budget: &Arc<Budget>) -> Replica {
    let mut replica = Replica::new(budget);
    fetch(&mut replica, from);
    replica
}

/// An owner and its follower, which holds exactly the committed state.
struct Replicas {
    owner: Replica,
    follower: Replica,
    /// Operations that the owner has applied but the follower has not.
    unacked: VecDeque<Operation>,
    /// The model: each message's states, keyed by the offset at which they take effect.
    states: BTreeMap<String, BTreeMap<Offset, Shown>>,
    /// Changes whenever readers must register again.
    round: u32,
    budget: Arc<Budget>,
}

impl Replicas {
    fn new(
        owner: Replica,
        states: BTreeMap<String, BTreeMap<Offset, Shown>>,
        round: u32,
        budget: &Arc<Budget>,
    ) -> Self {
        Self {
            follower: replicate(&owner, budget),
            owner,
            unacked: VecDeque::new(),
            states,
            round,
            budget: Arc::clone(budget),
        }
    }

    fn served(&self) -> Served<'_> {
        let view = View::of_replica(&self.owner, self.follower.end());
        Served::open(view, &room()).unwrap()
    }

    fn resume(&self, position: Position) -> Resumed {
        let from = Resume::After(position);
        resume(&self.owner, &room(), from, self.follower.end(), false)
    }

    /// Returns the state of message `id` at offset `at`, according to the model.
    fn expected(&self, id: &str, at: Offset) -> Option<&Shown> {
        Some(self.states.get(id)?.range(..=at).next_back()?.1)
    }

    /// Returns the latest state of every message, according to the model.
    fn latest(&self) -> BTreeMap<String, Shown> {
        let latest = |id: &String| Some((id.clone(), self.expected(id, Offset::MAX)?.clone()));
        self.states.keys().filter_map(latest).collect()
    }

    /// Returns the latest state of every message in `replica`.
    fn stored(replica: &Replica) -> BTreeMap<String, Shown> {
        let messages = replica
            .streams()
            .messages(&room())
            .map(|entry| entry.as_of(Offset::MAX));
        messages
            .map(|message| (message.id().to_owned(), Shown::of(&message)))
            .collect()
    }

    /// Applies an operation to the owner, and queues it for the follower.
    fn apply(&mut self, operation: Operation) -> Offset {
        let offset = self.owner.apply(1, &operation);
        self.unacked
            .push_back(Operation::from_proto(operation.into_proto()).unwrap());
        offset
    }

    /// Commits up to `count` operations by applying them to the follower.
    fn commit(&mut self, count: usize) {
        for operation in self.unacked.drain(..count.min(self.unacked.len())) {
            self.follower.apply(1, &operation);
        }
    }

    /// Sends a message or attempts a change. `time` serves as both its ID and its version.
    fn write(&mut self, rng: &mut StdRng, time: u64) {
        // Long texts force deliveries to be truncated.
        let padding = "x".repeat(if rng.random_ratio(1, 12) { 17_000 } else { 0 });
        let text = format!("\"{time}\\n{padding}\"");
        // Target the first message or one at a quartile, so that a few messages accumulate many
        // changes. The fifth choice is past the end, and results in a new message.
        let latest = self.latest();
        let index = rng.random_range(0..5_usize) * latest.len() / 4;
        if let Some((target, before)) = latest.iter().nth(index)
            && rng.random_ratio(9, 10)
        {
            // 90% of changes are appends. Every other kind closes the message.
            let kind = match rng.random_range(0..40_usize) {
                0 => ChangeKind::Edit,
                1 => ChangeKind::Delete,
                2 => ChangeKind::Finish,
                3 => ChangeKind::Cancel,
                _ => ChangeKind::Append,
            };
            self.try_change(time, kind, target, before, &text);
        } else {
            let state = rng.random_ratio(3, 4).then_some(MessageState::Open);
            self.send(time, state, &text);
        }
    }

    /// Stores a new message, and records it in the model.
    fn send(&mut self, time: u64, state: Option<MessageState>, text: &str) {
        let id = time.to_string();
        let meta = Meta {
            state,
            ..Meta::default()
        };
        let message = Message::joined("ann", &id, meta, text, 0, false);
        let shown = Shown::of(&message);
        let offset = self.apply(Operation::Append {
            reactions: ringpost_chat::Reactions::default(),
            stream: room(),
            key: message.key(&room()),
            message,
            version: Version(time),
            age_ms: 0,
            count: Count::default(),
            is_restored: false,
        });
        self.states.insert(id, [(offset, shown)].into());
    }

    /// Attempts to change the message `target`, whose current state is `before`. Checks that the
    /// owner rejects the change exactly when the model does.
    fn try_change(
        &mut self,
        time: u64,
        kind: ChangeKind,
        target: &str,
        before: &Shown,
        text: &str,
    ) {
        let id = time.to_string();
        let meta = Meta {
            change: Some(MessageChange::new(kind, target)),
            ..Meta::default()
        };
        let change = Message::joined("ann", &id, meta, text, 0, false);
        let stream = self.owner.stream(&room()).unwrap();
        let found = stream.target_of(&change, Version::default(), usize::MAX, usize::MAX);
        assert_eq!(found.err(), before.rejection(kind));
        let Ok(entry) = found else { return };
        let offset = self.apply(Operation::Change {
            stream: room(),
            key: Some(change.key(&room())),
            target: entry.offset,
            after: entry.last_change(),
            change,
            version: Version(time),
        });
        let shown = before.changed(kind, text);
        self.states.get_mut(target).unwrap().insert(offset, shown);
    }

    /// Compacts the changes of randomly chosen messages, up to a recently committed offset.
    fn compact(&mut self, rng: &mut StdRng) {
        let through = self.follower.end().saturating_sub(rng.random_range(0..8));
        let changing = self
            .owner
            .streams()
            .changing()
            .flat_map(|(_, stream)| stream.changing());
        let targets: Vec<_> = changing
            .map(|change| change.offset)
            .filter(|_| rng.random())
            .collect();
        for target in targets {
            let stream = room();
            self.apply(Operation::Compact {
                stream,
                target,
                through,
            });
        }
    }

    /// Simulates a failover. The new `owner` starts as a possibly stale replica, and first fetches
    /// the rest of the committed state. Uncommitted writes are lost.
    fn successor(&self, mut owner: Replica, round: u32) -> Self {
        fetch(&mut owner, &self.follower);
        let mut states = self.states.clone();
        for states in states.values_mut() {
            states.retain(|offset, _| *offset <= owner.end());
        }
        owner.open(EpochId::numbered(round + 1), false);
        Self::new(owner, states, round, &self.budget)
    }
}

/// A naive client.
struct Reader {
    shown: BTreeMap<String, Shown>,
    position: Position,
    /// The reader's subscription, and the `round` of the owner that it registered with.
    live: Option<(u32, Subscriber)>,
    appends: usize,
}

impl Reader {
    /// Applies the messages after `after`, checking each resulting text against the model.
    fn apply(&mut self, replicas: &Replicas, messages: &[(Offset, Message)], after: Offset) {
        for (offset, message) in messages.iter().filter(|(offset, _)| *offset > after) {
            let change = message.change();
            let id = change.map_or(message.id(), |change| change.target);
            if change.is_some_and(|change| change.kind == ChangeKind::Append) {
                self.shown.get_mut(id).unwrap().append(message.body());
                self.appends += 1;
            } else {
                self.shown.insert(id.to_owned(), Shown::of(message));
            }
            let is_as_of = |at| replicas.expected(id, at) == Some(&self.shown[id]);
            let is_current = change.is_none() && is_as_of(replicas.follower.end());
            assert!(is_as_of(*offset) || is_current, "{id} at {offset}");
            self.position = replicas.served().position(*offset);
        }
    }

    /// Reads one page, like a session that is catching up.
    fn read_page(&mut self, replicas: &Replicas, bytes_max: usize) {
        let served = replicas.served();
        let resumed = replicas.resume(self.position);
        let (page, upto) = next_messages(&served, resumed.cursor, None, bytes_max, |_| ());
        self.apply(replicas, &page, 0);
        (self.position, self.live) = (served.position(upto), None);
    }

    /// Receives one delivery and responds with `outcome`. Returns `false` if there was nothing to
    /// deliver.
    ///
    /// With `Unknown`, the reader applies the delivery but the owner retries it. With `NotOwner`,
    /// the reader applies part of it and then loses its connection.
    fn read_live(&mut self, replicas: &Replicas, outcome: Outcome) -> bool {
        let served = replicas.served();
        let known = self
            .live
            .take()
            .filter(|(round, _)| *round == replicas.round);
        let (_, mut subscriber) = known.unwrap_or_else(|| {
            let resumed = replicas.resume(self.position);
            self.position = served.position(resumed.cursor);
            let subscriber = Subscriber {
                node: NodeId::new("n").unwrap(),
                session: SessionId(1),
                nonce: 1,
                since_ms: 0,
                leaving_until: Duration::ZERO,
                progress: Some(Progress::new(resumed, &served, &room())),
            };
            (replicas.round, subscriber)
        });
        let delivery = subscriber.next_delivery(&served, &room(), None);
        if let Some(delivery) = &delivery {
            let count = match outcome {
                Outcome::Busy => 0,
                Outcome::NotOwner => delivery.messages.len() / 2,
                _ => delivery.messages.len(),
            };
            self.apply(replicas, &delivery.messages[..count], self.position.offset);
            let progress = subscriber.progress.as_mut().unwrap();
            progress.handle_response(Duration::ZERO, delivery.position, outcome);
        }
        self.live = (outcome != Outcome::NotOwner).then_some((replicas.round, subscriber));
        delivery.is_some()
    }
}

/// Runs one random history. Returns how many appends reached the readers as appends.
fn play(seed: u64) -> usize {
    let mut rng = StdRng::seed_from_u64(seed);
    let budget = Arc::new(Budget::default());
    let mut owner = Replica::new(&budget);
    owner.open(EpochId::numbered(1), false);
    let mut readers = [(); 3].map(|()| Reader {
        shown: BTreeMap::new(),
        position: Position::START,
        live: None,
        appends: 0,
    });
    let mut replicas = Replicas::new(owner, BTreeMap::new(), 0, &budget);
    // A stale replica that has stopped following the owner.
    let mut stale = None;
    for round in (1..).take(STEPS) {
        let reader = &mut readers[rng.random_range(0..3)];
        match rng.random_range(0..97) {
            0..35 => replicas.write(&mut rng, round.into()),
            35..53 => replicas.commit(rng.random_range(1..6)),
            53..57 => replicas.compact(&mut rng),
            57..78 => _ = reader.read_live(&replicas, Outcome::Done),
            78..88 => {
                let outcomes = [Outcome::Busy, Outcome::Unknown, Outcome::NotOwner];
                reader.read_live(&replicas, outcomes[rng.random_range(0..3)]);
            }
            88..93 => reader.read_page(&replicas, rng.random_range(1..200)),
            93..95 => stale = Some(replicate(&replicas.follower, &budget)),
            _ => {
                let candidate = stale
                    .take()
                    .unwrap_or_else(|| replicate(&replicas.follower, &budget));
                replicas = replicas.successor(candidate, round);
            }
        }
    }
    replicas.commit(usize::MAX);
    assert_eq!(Replicas::stored(&replicas.follower), replicas.latest());
    for reader in &mut readers {
        while reader.read_live(&replicas, Outcome::Done) {}
        assert_eq!(reader.shown, replicas.latest());
    }
    drop((replicas, stale));
    assert_eq!(budget.usage().total(), 0);
    readers.iter().map(|reader| reader.appends).sum()
}

#[test]
fn naive_client_sees_only_valid_texts_and_converges() {
    let runs = std::env::var("RINGPOST_SIM_RUNS").map_or(200, |runs| runs.parse().unwrap());
    let appends = (0..runs).map(|seed| {
        let played = std::panic::catch_unwind(|| play(seed));
        played.unwrap_or_else(|_| panic!("seed {seed}"))
    });
    // Always sending the full text would also be correct, but too expensive.
    assert!(appends.sum::<usize>() as u64 > 5 * runs);
}
