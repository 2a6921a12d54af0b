//! Model-based test of message changes across resumes, truncated pages, compactions and failovers.
//!
//! The readers are deliberately naive: a message sets the text, a replacement overwrites it, and an
//! append extends it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use ringpost_base::error::Outcome;
use ringpost_base::id::{NodeId, RoomName, SessionId, StreamKey};
use ringpost_chat::{
    Budget, ChangeKind, Chunk, Count, EpochId, Message, MessageChange, MessageState, Meta, Offset,
    Operation, PartitionLog, Position, Resume, Resumed, Served, Version, next_messages,
};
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

    fn append(&mut self, text: &str) {
        self.body.pop();
        self.body.push_str(&text[1..]);
    }
}

/// Transfers the state of `from` to `copy`, the way a replica receives it.
fn fetch(copy: &mut PartitionLog, from: &PartitionLog) {
    if copy.end() < from.end() {
        copy.skip_to(from.history(), from.end());
    }
    copy.continue_with(1, from.history(), &[]);
    let chunk = Chunk {
        feed: Vec::new(),
        streams: from.state_of(1, &room()).into_iter().collect(),
        keyed: from.keyed_entries(None).collect(),
        ids: from.first_ids(usize::MAX, |_| true),
        meta: Some(from.snapshot_meta()),
    };
    copy.add(1, Chunk::from_proto(chunk.into_proto()).unwrap());
    copy.fill();
}

fn clone(from: &PartitionLog) -> PartitionLog {
    let mut copy = PartitionLog::new(&from.budget);
    fetch(&mut copy, from);
    copy
}

/// An owner and its follower, which holds exactly the committed state.
struct Replicas {
    copy: PartitionLog,
    replica: PartitionLog,
    unacked: VecDeque<Operation>,
    /// The model: each message's states, keyed by the offset at which they take effect.
    states: BTreeMap<String, BTreeMap<Offset, Shown>>,
    /// Changes whenever readers must register again.
    round: u32,
}

impl Replicas {
    fn new(
        copy: PartitionLog,
        states: BTreeMap<String, BTreeMap<Offset, Shown>>,
        round: u32,
    ) -> Self {
        Self {
            replica: clone(&copy),
            copy,
            unacked: VecDeque::new(),
            states,
            round,
        }
    }

    fn served(&self) -> Served<'_> {
        Served {
            amendments: None,
            replica: &self.copy,
            stream: self.copy.stream(&room()),
            committed: self.replica.end(),
            viewer: ringpost_chat::Viewer::default(),
        }
    }

    fn resume(&self, position: Position) -> Resumed {
        let from = Resume::After(position);
        self.copy.resume(&room(), from, self.replica.end(), false)
    }

    fn expected(&self, id: &str, at: Offset) -> Option<&Shown> {
        Some(self.states.get(id)?.range(..=at).next_back()?.1)
    }

    fn latest(&self) -> BTreeMap<String, Shown> {
        let latest = |id: &String| Some((id.clone(), self.expected(id, Offset::MAX)?.clone()));
        self.states.keys().filter_map(latest).collect()
    }

    fn stored(copy: &PartitionLog) -> BTreeMap<String, Shown> {
        let messages = copy.messages(&room()).map(|entry| entry.as_of(Offset::MAX));
        messages
            .map(|message| (message.id().to_owned(), Shown::of(&message)))
            .collect()
    }

    fn apply(&mut self, operation: Operation) -> Offset {
        let offset = self.copy.apply(1, &operation);
        self.unacked
            .push_back(Operation::from_proto(operation.into_proto()).unwrap());
        offset
    }

    fn commit(&mut self, count: usize) {
        for operation in self.unacked.drain(..count.min(self.unacked.len())) {
            self.replica.apply(1, &operation);
        }
    }

    /// Sends a message or attempts a change. `time` serves as both its ID and its version.
    fn write(&mut self, rng: &mut StdRng, time: u64) {
        use ChangeKind::{Append, Cancel, Delete, Edit, Finish};
        // Long texts force deliveries to be truncated.
        let padding = "x".repeat(if rng.random_ratio(1, 12) { 17_000 } else { 0 });
        let id = time.to_string();
        let text = format!("\"{time}\\n{padding}\"");
        let latest = self.latest();
        let version = Version(time);
        let nth = rng.random_range(0..5);
        let Some((target, before)) = latest
            .iter()
            .nth(nth * latest.len() / 4)
            .filter(|_| rng.random_ratio(9, 10))
        else {
            let state = rng.random_ratio(3, 4).then_some(MessageState::Open);
            let message = Message::joined(
                "ann",
                &id,
                Meta {
                    state,
                    ..Meta::default()
                },
                &text,
                0,
                false,
            );
            let shown = Shown::of(&message);
            let offset = self.apply(Operation::Append {
                reactions: ringpost_chat::Reactions::default(),
                stream: room(),
                key: message.key(&room()),
                message,
                version,
                age_ms: 0,
                count: Count::default(),
                is_restored: false,
            });
            self.states.insert(id, [(offset, shown)].into());
            return;
        };
        let kind = *[Edit, Delete, Finish, Cancel]
            .get(rng.random_range(0..40))
            .unwrap_or(&Append);
        let change = Some(MessageChange::new(kind, target));
        let change = Message::joined(
            "ann",
            &id,
            Meta {
                change,
                ..Meta::default()
            },
            &text,
            0,
            false,
        );
        let found = self.copy.stream(&room()).unwrap().target_of(
            &change,
            Version::default(),
            usize::MAX,
            usize::MAX,
        );
        let rejection = match kind {
            Edit | Delete => {
                (before.state == Some(MessageState::Deleted)).then_some(Outcome::NotFound)
            }
            _ => {
                (before.state != Some(MessageState::Open)).then_some(Outcome::Closed(before.state))
            }
        };
        assert_eq!(found.err(), rejection);
        let Ok(entry) = found else { return };
        let mut shown = before.clone();
        match kind {
            Edit => (shown.state, shown.body) = (Some(MessageState::Edited), text),
            Delete => (shown.state, shown.body) = (Some(MessageState::Deleted), "null".into()),
            Cancel => shown.state = Some(MessageState::Cancelled),
            _ => {
                shown.append(&text);
                shown.state = shown.state.filter(|_| kind == Append);
            }
        }
        let offset = self.apply(Operation::Change {
            stream: room(),
            key: Some(change.key(&room())),
            target: entry.offset,
            after: entry.last_change(),
            change,
            version,
        });
        self.states.get_mut(target).unwrap().insert(offset, shown);
    }

    fn fold(&mut self, rng: &mut StdRng) {
        let through = self.replica.end().saturating_sub(rng.random_range(0..8));
        let changing = self
            .copy
            .changing_streams()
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

    /// Simulates a failover to `copy`, an earlier state of the follower that first fetches the rest
    /// of the committed state.
    fn successor(&self, mut copy: PartitionLog, round: u32) -> Self {
        fetch(&mut copy, &self.replica);
        let mut states = self.states.clone();
        for states in states.values_mut() {
            states.retain(|offset, _| *offset <= copy.end());
        }
        copy.open(EpochId::numbered(round + 1), false);
        Self::new(copy, states, round)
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
            let is_current = change.is_none() && is_as_of(replicas.replica.end());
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
    let mut copy = PartitionLog::new(&budget);
    copy.open(EpochId::numbered(1), false);
    let mut readers = [(); 3].map(|()| Reader {
        shown: BTreeMap::new(),
        position: Position::START,
        live: None,
        appends: 0,
    });
    let mut replicas = Replicas::new(copy, BTreeMap::new(), 0);
    // A stale replica that has stopped following the owner.
    let mut old = None;
    for round in (1..).take(STEPS) {
        let reader = &mut readers[rng.random_range(0..3)];
        match rng.random_range(0..97) {
            0..35 => replicas.write(&mut rng, round.into()),
            35..53 => replicas.commit(rng.random_range(1..6)),
            53..57 => replicas.fold(&mut rng),
            57..78 => _ = reader.read_live(&replicas, Outcome::Done),
            78..88 => {
                let outcomes = [Outcome::Busy, Outcome::Unknown, Outcome::NotOwner];
                reader.read_live(&replicas, outcomes[rng.random_range(0..3)]);
            }
            88..93 => reader.read_page(&replicas, rng.random_range(1..200)),
            93..95 => old = Some(clone(&replicas.replica)),
            _ => {
                let copy = old.take().unwrap_or_else(|| clone(&replicas.replica));
                replicas = replicas.successor(copy, round);
            }
        }
    }
    replicas.commit(usize::MAX);
    assert!(Replicas::stored(&replicas.replica) == replicas.latest());
    for reader in &mut readers {
        while reader.read_live(&replicas, Outcome::Done) {}
        assert!(reader.shown == replicas.latest());
    }
    drop((replicas, old));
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
