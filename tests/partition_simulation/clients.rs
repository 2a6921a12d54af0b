//! Clients that send messages, and readers that resume from their positions.

use std::collections::{BTreeMap, BTreeSet};

use ringpost::error::Outcome;
use ringpost::id::{StreamKey, UserId};
use ringpost::store::{
    Count, Entry, Message, MessageKey, Operation, PartitionLog, Position, Process as Id, Resume,
};

use super::excuses::Excuse;
use super::world::{Event, Item, Micros, PARTITIONS, STREAMS, World};

/// A message, identified by its client and its number there.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct MessageId {
    pub client: usize,
    pub number: u64,
}

/// Who waits for an outcome.
#[derive(Clone, Copy, Debug)]
pub enum Asker {
    Client(MessageId),
    /// The number of a [`super::keyed::Write`].
    Backend(usize),
}

/// When owners have given a message a version.
pub struct Stored {
    pub times: u32,
    pub last: Micros,
}

/// Returns the name under which a client sends.
pub fn user_id(client: usize) -> UserId {
    UserId::new(&format!("c{client}")).expect("a valid name")
}

impl MessageId {
    fn message(self) -> Message {
        Message::new(
            &user_id(self.client),
            &self.number.to_string(),
            "1",
            0,
            false,
        )
    }

    pub fn key(self, stream: &StreamKey) -> MessageKey {
        self.message().key(stream)
    }

    /// Returns the messages in these copies.
    pub fn all_in<'a>(
        copies: impl Iterator<Item = &'a PartitionLog>,
    ) -> impl Iterator<Item = Self> {
        let streams = copies.flat_map(PartitionLog::streams);
        streams
            .flat_map(|(_, stream)| stream.after(0))
            .map(Self::of)
    }

    pub fn of(entry: &Entry) -> Self {
        Self {
            client: entry.message.from()[1..].parse().expect("a number"),
            number: entry.message.id().parse().expect("a number"),
        }
    }
}

pub fn stream(number: u64) -> StreamKey {
    StreamKey::Inbox(UserId::new(&format!("s{number}")).expect("a valid name"))
}

pub fn messages_in<'a>(
    copy: &'a PartitionLog,
    stream: &StreamKey,
) -> impl Iterator<Item = MessageId> + use<'a> {
    let stream = copy.stream(stream).into_iter();
    stream.flat_map(|stream| stream.after(0)).map(MessageId::of)
}

pub struct Client {
    pub partition: usize,
    pub stream: StreamKey,
    /// The reader of the stream.
    pub reader: usize,
    /// Time when each message was first sent, from the first message on.
    pub made_at: Vec<Micros>,
    next: u64,
    sent_at: Option<Micros>,
    edge: u32,
}

pub struct Reader {
    pub partition: usize,
    pub stream: StreamKey,
    position: Option<Position>,
    received: BTreeSet<MessageId>,
    /// Accepted messages that the reader has not got. True if it was told `recovered:false` since.
    pub expected: BTreeMap<MessageId, bool>,
    /// Messages that the reader must not get again. `recovered:false` allows repeats, and clears this set.
    unrepeated: BTreeSet<MessageId>,
    /// Messages that were stored but had no receipt when the reader began, or was told of a gap.
    warned: BTreeSet<MessageId>,
    newest: BTreeMap<usize, MessageId>,
}

impl Reader {
    /// Notes that a message for this reader was accepted.
    pub fn expect(&mut self, id: MessageId) {
        if !self.received.contains(&id) {
            self.expected.insert(id, self.warned.contains(&id));
        }
    }
}

pub struct Sent {
    /// The message has expired, or was lost with the only node that held it, as its receipt said.
    pub is_gone: bool,
    /// A holder has died while an owner on the other side of a split lacked the message.
    pub is_stranded: bool,
    pub copies: usize,
    /// Time of the first receipt.
    pub accepted_at: Micros,
    /// The same, or the last time when a spoilt disk has lost the message.
    pub at: Micros,
}

impl World {
    pub fn add_clients(&mut self, nodes: u32) {
        for partition in 0..PARTITIONS {
            for number in 0..STREAMS {
                self.readers.push(Reader {
                    partition,
                    stream: stream(number),
                    position: None,
                    received: BTreeSet::new(),
                    unrepeated: BTreeSet::new(),
                    expected: BTreeMap::new(),
                    warned: BTreeSet::new(),
                    newest: BTreeMap::new(),
                });
                for _ in 0..2 {
                    let edge = 1 + u32::try_from(self.rng.below(nodes.into())).expect("small");
                    self.clients.push(Client {
                        partition,
                        stream: stream(number),
                        reader: self.readers.len() - 1,
                        made_at: Vec::new(),
                        next: 1,
                        sent_at: None,
                        edge,
                    });
                }
            }
        }
        (0..self.clients.len()).for_each(|index| self.after(1_000_000, Event::Client(index)));
        (0..self.readers.len()).for_each(|index| self.after(1_000_000, Event::Reader(index)));
    }

    /// Lets a client send its next message, or repeat one without an outcome.
    pub fn send(&mut self, index: usize) {
        let longest = if self.rng.one_in(4) {
            1_500_000
        } else {
            200_000
        };
        let delay = (20_000 + self.rng.below(longest)) * if self.plan.is_long { 4 } else { 1 };
        self.after(delay, Event::Client(index));
        let client = &self.clients[index];
        let has_time = client.sent_at.is_some_and(|at| self.now < at + 2_000_000);
        if has_time || (self.now > self.plan.quiet && client.sent_at.is_none()) {
            return;
        }
        let (partition, number) = (client.partition, client.next);
        let edge = self.processes.get(&client.edge).map(|process| process.id);
        let stays = client.sent_at.is_none() || !self.rng.one_in(3);
        let Some(edge) = edge.filter(|_| stays) else {
            let ids = self.ids();
            self.clients[index].edge = self.rng.pick(&ids).unwrap_or(1);
            return;
        };
        let client = &mut self.clients[index];
        client.sent_at = Some(self.now);
        if (client.made_at.len() as u64) < number {
            client.made_at.push(self.now);
        }
        if let Some(owner) = self.processes[&edge.id].partitions[partition].owner() {
            let id = MessageId {
                client: index,
                number,
            };
            self.transmit(edge.id, owner, Item::Send(id));
        }
    }

    /// Handles a message at the owner, as the router of a node does.
    pub fn take_message(&mut self, node: Id, id: MessageId) {
        let client = &self.clients[id.client];
        let (partition, stream) = (client.partition, client.stream.clone());
        if self.drops.is_some_and(|one_in| self.rng.one_in(one_in))
            && let Some(process) = self.processes.get(&node.id)
            && let Some((_, through)) = process.partitions[partition].served()
        {
            let stream = stream.clone();
            let operation = Operation::Drop { stream, through };
            self.after(0, Event::Enqueue(node, Item::Apply(partition, operation)));
        }
        let machine = self
            .process(node)
            .map(|process| &process.partitions[partition]);
        let accepting = machine.and_then(|machine| machine.accepting());
        let copies = accepting.filter(|(copy, _)| copy.accepted(&id.key(&stream)).is_none());
        if copies.map(|(_, copies)| copies) >= Some(self.min_copies) {
            self.note_stored(id);
            self.note_concurrent_removals(node, id);
        }
        self.change(node, partition, |machine, step| {
            let accepting = machine.accepting();
            let Some((copy, _)) = accepting.filter(|(_, copies)| *copies >= step.min_copies) else {
                return machine.wait(step, Asker::Client(id), vec![(0, Outcome::Unknown)]);
            };
            let key = id.key(&stream);
            let (known, version) = (copy.accepted(&key), copy.next_version(step.clock));
            let offset = known.or_else(|| {
                let operation = Operation::Append {
                    stream,
                    key,
                    message: id.message(),
                    age_ms: 0,
                    count: Count::default(),
                    version,
                    earlier: Vec::new(),
                };
                machine.append(step, &operation)
            });
            let offset = offset.expect("the owner appends");
            machine.wait(step, Asker::Client(id), vec![(offset, Outcome::Done)]);
        });
    }

    /// Notes that an owner has given a message a version.
    pub fn note_stored(&mut self, id: MessageId) {
        let last = self.now;
        let times = self.stored.get(&id).map_or(0, |stored| stored.times) + 1;
        self.stored.insert(id, Stored { times, last });
    }

    /// Notes that a message was dropped or removed, at least on one side of a split.
    pub fn may_go(&mut self, id: MessageId) {
        self.dropped.insert(id);
        if let Some(sent) = self.accepted.get_mut(&id) {
            sent.is_gone = true;
        }
    }

    /// Applies an operation at the owner, such as an ack or a drop of old messages, as the router of a node does.
    pub fn apply(&mut self, node: Id, partition: usize, operation: &Operation) {
        self.log(|| format!("p{partition} {node:?} {operation:?}"));
        let machine = self
            .process(node)
            .map(|process| &process.partitions[partition]);
        let copy = machine
            .filter(|machine| machine.is_owner())
            .and_then(|machine| machine.copy());
        if let (Some(stream), Some(copy)) = (operation.stream(), copy) {
            let entries = copy
                .stream(stream)
                .into_iter()
                .flat_map(|stream| stream.after(0));
            let dropped = entries
                .filter(|entry| match operation {
                    Operation::Drop { through, .. } => entry.offset <= *through,
                    Operation::Evict { offsets, .. } => offsets.contains(&entry.offset),
                    _ => false,
                })
                .map(MessageId::of);
            for id in dropped.collect::<Vec<_>>() {
                self.may_go(id);
            }
        }
        self.change(node, partition, |machine, step| {
            let _ = machine.append(step, operation);
        });
    }

    pub fn answer(&mut self, node: Id, id: MessageId, copies: Option<usize>) {
        let edge = self.clients[id.client].edge;
        if self
            .links
            .get(&(node.id, edge))
            .is_none_or(|link| !link.is_blocked)
        {
            let delay = 200 + self.rng.below(2000);
            self.after(delay, Event::Outcome { id, copies });
        }
    }

    pub fn outcome(&mut self, id: MessageId, copies: Option<usize>) {
        let client = &mut self.clients[id.client];
        if client.next != id.number {
            return;
        }
        if copies.is_some() {
            client.next += 1;
            client.sent_at = None;
        } else {
            client.sent_at = Some(self.now.saturating_sub(1_900_000));
        }
    }

    /// Lets a reader resume from its position, at any node that claims to be the owner.
    pub fn read(&mut self, index: usize) {
        let (partition, stream) = (
            self.readers[index].partition,
            self.readers[index].stream.clone(),
        );
        let now = self.now;
        let owners = self
            .processes
            .values()
            .filter(|process| process.busy_until <= now + 100_000);
        let owners = owners.filter(|process| process.partitions[partition].is_owner());
        let owners: Vec<Id> = owners.map(|process| process.id).collect();
        let Some(owner) = self.rng.pick(&owners) else {
            return;
        };
        self.look_for_division(partition);
        let machine = &self.processes[&owner.id].partitions[partition];
        let position = self.readers[index].position;
        let from = Resume::After(position.unwrap_or(Position::START));
        let resumed = match machine.subscribe(&stream, from, false) {
            Ok(resumed) => resumed,
            Err(Outcome::NotOwner) => return,
            Err(_) => return self.count("delayed reads"),
        };
        let (copy, committed) = machine.served().expect("the owner serves");
        let entries = copy
            .stream(&stream)
            .into_iter()
            .flat_map(|stream| stream.after(resumed.cursor));
        let entries = entries.filter(|entry| entry.offset <= committed && !resumed.has_seen(entry));
        let entries: Vec<MessageId> = entries.map(MessageId::of).collect();
        let after = copy.history().position(committed);
        let is_here = |id: &MessageId| messages_in(copy, &stream).any(|here| here == *id);
        let is_dropped_here =
            |id: &MessageId| copy.accepted(&id.key(&stream)).is_some() && !is_here(id);
        self.log(|| {
            format!("p{partition} {stream:?} reader at {position:?} {owner:?} {:?} now {after:?} gets {entries:?}",
                resumed.recovered)
        });
        // Another owner has accepted such a message, and its sender has repeated it here. The reader gets it with the commit.
        let uncommitted = copy.messages(&stream).filter(|it| it.offset > committed);
        let uncommitted = uncommitted.map(MessageId::of);
        let repeated: Vec<MessageId> = uncommitted.filter(|id| self.stored[id].times > 1).collect();
        let reader = &self.readers[index];
        let missed = reader.expected.iter();
        let missed = missed.filter(|(id, _)| !entries.contains(id) && !repeated.contains(id));
        let missed = missed.map(|(id, is_warned)| (*id, *is_warned, is_dropped_here(id)));
        let missed: Vec<(MessageId, bool, bool)> = missed.collect();
        let repeats = entries.iter().filter(|id| reader.unrepeated.contains(id));
        let repeats: Vec<MessageId> = repeats.copied().collect();
        self.check_not_removed(owner, partition, &entries);
        if self.rng.one_in(4) {
            self.check_keyed(owner, partition);
        }
        if resumed.recovered == Some(true) {
            for id in repeats {
                if !self.excuse(Excuse::StoredTwice, self.is_stored_twice(id)) {
                    return self.fail(format!("repeated: p{partition} {stream:?} {id:?}"));
                }
            }
            for (id, is_warned, is_dropped_here) in missed {
                // A new reader is not told about messages that were dropped before.
                if is_warned || position.is_none() && self.dropped.contains(&id) {
                    self.readers[index].expected.insert(id, true);
                    continue;
                }
                let Some(excuse) = self.why_missing(partition, id).filter(|_| !is_dropped_here)
                else {
                    return self.fail(format!(
                        "recovered although a message is missing: p{partition} {stream:?} {id:?}"
                    ));
                };
                self.excuse(excuse, true);
            }
        } else {
            let is_needless = missed.iter().all(|(_, is_warned, _)| *is_warned);
            self.count(if is_needless {
                "recovered:false, nothing missed"
            } else {
                "recovered:false, something missed"
            });
            let reader = &mut self.readers[index];
            reader.expected.retain(|id, is_warned| {
                *is_warned = true;
                !self.accepted[id].is_gone
            });
            reader.newest.clear();
            reader.unrepeated.clear();
        }
        if position.is_none() || resumed.recovered == Some(false) {
            self.warn_of_open_messages(index);
        }
        for id in entries {
            self.receive(index, id);
        }
        self.readers[index].position = Some(after);
        if self.rng.one_in(if self.plan.is_long { 60 } else { 12 }) && self.now < self.plan.quiet {
            let operation = self.some_operation(after.offset);
            self.after(0, Event::Enqueue(owner, Item::Apply(partition, operation)));
        }
    }

    /// Lets a reader that begins anew miss the messages that are stored and have no receipt yet.
    fn warn_of_open_messages(&mut self, index: usize) {
        let senders = self
            .clients
            .iter()
            .enumerate()
            .filter(|(_, it)| it.reader == index);
        let open = senders.map(|(client, it)| MessageId {
            client,
            number: it.next,
        });
        (self.readers[index].warned).extend(open.filter(|id| self.stored.contains_key(id)));
    }

    /// Gives a message to a reader, and checks the order.
    fn receive(&mut self, index: usize, id: MessageId) {
        let reader = &mut self.readers[index];
        reader.received.insert(id);
        reader.expected.remove(&id);
        reader.unrepeated.insert(id);
        let (partition, newest) = (reader.partition, reader.newest.insert(id.client, id));
        if newest > Some(id) {
            let is_divided = self.has_splits && self.was_divided(partition, self.made_at(id));
            if !self.excuse(Excuse::OrderAfterDivision, is_divided) {
                self.fail(format!("out of order: p{partition} {id:?}"));
            }
        }
    }

    /// Returns the time when a message was first sent.
    pub fn made_at(&self, id: MessageId) -> Micros {
        self.clients[id.client].made_at[usize::try_from(id.number - 1).expect("small")]
    }

    fn some_operation(&mut self, committed: u64) -> Operation {
        let through = committed.saturating_sub(self.rng.below(40));
        let stream = stream(self.rng.below(STREAMS));
        match self.rng.below(9) {
            0 => Operation::ForgetFloors(through),
            1..4 => Operation::Read { stream, through },
            // As for the share of one user, other messages stay between those that go.
            4 => Operation::Evict {
                stream,
                offsets: (1..=through).step_by(2).collect(),
            },
            _ => Operation::Drop { stream, through },
        }
    }
}
