//! Clients that send messages, and readers that resume from their positions.

use std::collections::{BTreeMap, BTreeSet};

use ringpost::error::Outcome;
use ringpost::id::{StreamKey, UserId};
use ringpost::store::{
    Entry, Message, MessageKey, Operation, PartitionLog, Position, Process as Id, Resume, Version,
};

use super::checks::is_unwritten;
use super::world::{Event, Item, Micros, PARTITIONS, QUIET, STREAMS, World};

/// A message, identified by its client and its number there.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct MessageId {
    pub client: usize,
    pub number: u64,
}

impl MessageId {
    fn message(self) -> Message {
        let from = UserId::new(&format!("c{}", self.client)).expect("a valid name");
        Message::new(&from, &self.number.to_string(), "1", 0, false)
    }

    pub fn key(self, stream: &StreamKey) -> MessageKey {
        self.message().key(stream)
    }

    fn of(entry: &Entry) -> Self {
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
    next: u64,
    sent_at: Option<Micros>,
    edge: u32,
}

pub struct Reader {
    pub partition: usize,
    pub stream: StreamKey,
    position: Option<Position>,
    pub received: BTreeSet<MessageId>,
    /// Messages that the reader must not get again. `recovered:false` allows repeats, and clears this set.
    unrepeated: BTreeSet<MessageId>,
    /// Lost or dropped messages that the reader may miss, because it began to read later or got `recovered:false`.
    forgiven: BTreeSet<MessageId>,
    newest: BTreeMap<usize, MessageId>,
}

pub struct Sent {
    /// The message has expired, or was lost with the only node that held it, as its receipt said.
    pub is_gone: bool,
    pub copies: usize,
    /// Time of the receipt.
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
                    forgiven: BTreeSet::new(),
                    newest: BTreeMap::new(),
                });
                for _ in 0..2 {
                    let edge = 1 + u32::try_from(self.rng.below(nodes.into())).expect("small");
                    self.clients.push(Client {
                        partition,
                        stream: stream(number),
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
        let delay = 20_000 + self.rng.below(longest);
        self.after(delay, Event::Client(index));
        let client = &self.clients[index];
        let has_time = client.sent_at.is_some_and(|at| self.now < at + 2_000_000);
        if has_time || (self.now > QUIET && client.sent_at.is_none()) {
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
        self.clients[index].sent_at = Some(self.now);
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
        self.change(node, partition, |machine, step| {
            let accepting = machine.accepting();
            let Some((copy, _)) = accepting.filter(|(_, copies)| *copies >= step.min_copies) else {
                return machine.wait(step, id, vec![(0, Outcome::Unknown)]);
            };
            let key = id.key(&stream);
            let known = copy.accepted(&key);
            let offset = known.or_else(|| {
                let operation = Operation::Append {
                    stream,
                    key,
                    message: id.message(),
                    version: Version::at_ms(step.now),
                    age_ms: 0,
                    earlier: Vec::new(),
                };
                machine.append(step, &operation)
            });
            let offset = offset.expect("the owner appends");
            machine.wait(step, id, vec![(offset, Outcome::Done)]);
        });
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
                self.dropped.insert(id);
                if let Some(sent) = self.accepted.get_mut(&id) {
                    sent.is_gone = true;
                }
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
        if position.is_none() {
            // A new reader is not told about messages that were dropped before.
            self.readers[index].forgiven.extend(&self.dropped);
        }
        let reader = &self.readers[index];
        let clients = &self.clients;
        let is_mine = |id: &MessageId| {
            clients[id.client].partition == partition && clients[id.client].stream == stream
        };
        let missed = self.accepted.keys().copied().filter(is_mine).filter(|id| {
            !reader.received.contains(id) && !entries.contains(id) && !reader.forgiven.contains(id)
        });
        let missed: Vec<MessageId> = missed.collect();
        if resumed.recovered == Some(true) {
            let lost = missed.iter().find(|id| {
                let is_elsewhere = self.holders(partition, **id).next().is_some();
                is_dropped_here(id) || (!is_elsewhere && self.accepted[*id].copies > 1)
            });
            let repeated = entries.iter().find(|id| reader.unrepeated.contains(id));
            if let Some(id) = lost {
                let text = format!(
                    "recovered although a message is missing: p{partition} {stream:?} {id:?}"
                );
                return self.fail(text);
            }
            if let Some(id) = repeated {
                let text = format!("repeated: p{partition} {stream:?} {id:?}");
                return self.fail(text);
            }
        } else {
            self.count(match (missed.is_empty(), self.may_reorder) {
                (false, _) => "recovered:false, something missed",
                (true, false) => "recovered:false, nothing missed, no split",
                (true, true) => "recovered:false, nothing missed, splits",
            });
            let is_gone = |sent: &Sent| sent.is_gone || is_unwritten(self.sync, &self.deaths, sent);
            let gone = missed.iter().copied();
            let gone = gone.filter(|id| is_gone(&self.accepted[id]));
            let gone: Vec<MessageId> = gone.collect();
            let reader = &mut self.readers[index];
            reader.forgiven.extend(&self.dropped);
            reader.forgiven.extend(gone);
            reader.newest.clear();
            reader.unrepeated.clear();
        }
        for id in entries {
            let reader = &mut self.readers[index];
            reader.received.insert(id);
            reader.unrepeated.insert(id);
            let newest = reader.newest.insert(id.client, id);
            if newest.is_some_and(|newest| newest > id) && !self.may_reorder {
                self.fail(format!("out of order: p{partition} {stream:?} {id:?}"));
            }
        }
        self.readers[index].position = Some(after);
        if self.rng.one_in(12) && self.now < QUIET {
            let operation = self.some_operation(after.offset);
            self.after(0, Event::Enqueue(owner, Item::Apply(partition, operation)));
        }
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
