//! The requests of senders, readers and backends, how a node handles them, and what their outcomes must be.

use ringpost::error::Outcome;
use ringpost::id::UserId;
use ringpost_chat::{
    Count, Key, Message, MessageKey, Millis, Offset, Operation, Position, Resume, Retention,
    RetentionPolicy, StreamLimits, Value, WhenFull,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_replication::Partition;

use super::ledger::{Effect, STREAMS, id_of, register, stream};
use super::node::{Input, PARTITIONS};
use super::world::{Event, World};

/// Time after which a sender repeats a message that has no outcome.
const REPEAT_MS: Millis = 1500;
/// The ages of messages and marks, in a history in which they expire.
const MESSAGE_MS: Millis = 15_000;
const MARK_MS: Millis = 4000;

/// Names a request.
pub type Ticket = u64;

#[derive(Debug, Clone)]
pub enum Request {
    Send {
        stream: usize,
        id: u64,
    },
    /// A page or a list, which has to be up to date.
    Confirm,
    /// A change whose target the owner does not find.
    Reject,
    /// Sets or removes the register, and waits for the disks.
    Set(Value),
    /// Removes the messages of a stream by a mark, and waits for the disks.
    Remove(usize),
    /// Drops the old messages of a stream.
    Trim(usize),
}

/// What a positive outcome claims.
#[derive(Debug, Clone, Copy)]
enum Claim {
    Nothing,
    Stored(MessageKey),
    /// The owner's state was up to date, and is committed up to `through`.
    Current {
        was_stale: bool,
        through: Offset,
    },
    OnDisks(Offset),
}

/// A request that waits in a partition.
#[derive(Debug, Clone, Copy)]
pub struct Asker {
    ticket: Ticket,
    claim: Claim,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Answer {
    pub outcome: Outcome,
    pub copies: usize,
}

/// A client that sends one message after the other, and repeats each until it has a receipt.
pub struct Sender {
    partition: PartitionId,
    stream: usize,
    /// The message that has no receipt yet.
    id: u64,
    /// Its last request, with the time.
    asked: Option<(Ticket, Millis)>,
    /// Number of messages that it still wants to send.
    pub left: u64,
}

/// A client that resumes one stream from its position, again and again.
#[derive(Clone, Copy, Default)]
pub struct Reader {
    position: Position,
    /// The number of losses before it got that position.
    era: u32,
}

pub fn message(id: u64) -> Message {
    let sender = UserId::new("sender").expect("a valid name");
    Message::new(&sender, &id.to_string(), "1", 0, false)
}

impl World {
    // ---- the clients -----------------------------------------------------------------------------

    /// Starts a sender for each stream.
    pub fn add_senders(&mut self) {
        for partition in PARTITIONS.all() {
            for stream in 0..STREAMS {
                self.after(0, Event::Sender(self.senders.len()));
                self.senders.push(Sender {
                    partition,
                    stream,
                    id: 10_000 * (self.senders.len() as u64 + 1),
                    asked: None,
                    left: u64::MAX,
                });
            }
        }
    }

    /// Sends a request to a node, whatever the links between nodes do.
    pub fn ask(&mut self, machine: usize, partition: PartitionId, request: Request) -> Ticket {
        self.tickets += 1;
        let input = Input::Request(self.tickets, partition, request);
        let delay = self.rng.below(self.setup.latency_ms);
        let process = self.cluster.node(machine).process;
        self.after(delay, Event::Input(process, input));
        self.tickets
    }

    /// Returns one of the nodes that take themselves for the owner.
    fn some_owner(&mut self, partition: PartitionId) -> Option<usize> {
        let mut owners = self.cluster.running();
        owners.retain(|machine| self.cluster.node(*machine).of(partition).is_owner());
        self.rng.pick(&owners)
    }

    /// Lets a sender send its next message, or repeat the last one.
    pub fn send_next(&mut self, index: usize) {
        let (now, sender) = (self.cluster.now, &mut self.senders[index]);
        if let Some((ticket, at)) = sender.asked {
            let outcome = self.answers.get(&ticket).map(|answer| answer.outcome);
            if outcome == Some(Outcome::Done) {
                (sender.id, sender.left) = (sender.id + 1, sender.left - 1);
            }
            sender
                .asked
                .take_if(|_| outcome.is_some() || now >= at + REPEAT_MS);
        }
        if sender.left == 0 {
            return;
        }
        let (partition, stream, id) = (sender.partition, sender.stream, sender.id);
        if sender.asked.is_none()
            && let Some(owner) = self.some_owner(partition)
        {
            let ticket = self.ask(owner, partition, Request::Send { stream, id });
            self.senders[index].asked = Some((ticket, now));
        }
        let delay = 1 + self.rng.below(self.setup.pace_ms);
        self.after(delay, Event::Sender(index));
    }

    /// Lets a reader or a backend do something.
    pub fn use_somehow(&mut self) {
        let partition = PartitionId(u16::from(self.rng.one_in(2)));
        let Some(owner) = self.some_owner(partition) else {
            return;
        };
        let stream = self.rng.index(STREAMS);
        let request = match self.rng.below(24) {
            0..4 => Request::Confirm,
            4..7 => Request::Reject,
            7 | 8 => Request::Set(Value::Number(self.tickets)),
            9 => Request::Set(Value::Removed),
            10 => Request::Remove(stream),
            11 | 12 => Request::Trim(stream),
            _ => {
                self.read(owner, partition, stream);
                return;
            }
        };
        self.ask(owner, partition, request);
    }

    /// Lets the reader of a stream resume at a node. Returns what it is told as `recovered`, if the node serves it.
    pub fn read(&mut self, machine: usize, partition: PartitionId, number: usize) -> Option<bool> {
        let (now, node, key) = (self.cluster.now, self.cluster.node(machine), stream(number));
        let (ledger, state) = (&self.ledgers[partition.get()], node.of(partition));
        let is_informed = node.standing.map.stamp >= ledger.decided;
        if !self.cluster.works(machine) || !node.has_majority(now) || !is_informed {
            return None;
        }
        let reader = &mut self.readers[partition.get()][number];
        let Reader { position, era } = *reader;
        let Some(resumed) = state.subscribe(now, &key, Resume::After(position), false) else {
            self.change(machine, partition, Partition::refresh);
            return None;
        };
        let (copy, committed) = state.served().expect("it has answered");
        let entries = copy.messages(&key);
        let got = entries.filter(|entry| (resumed.cursor + 1..=committed).contains(&entry.offset));
        let got: Vec<(Offset, u64)> = got.map(|entry| (entry.offset, id_of(entry))).collect();
        let log = &ledger.log[number];
        assert!(
            got.iter().all(|(offset, id)| log.get(offset) == Some(id)),
            "a reader gets another order: {partition:?} {got:?}"
        );
        let is_recovered = resumed.recovered == Some(true);
        if is_recovered && position != Position::START {
            assert!(
                era == ledger.era,
                "a loss is not announced: {partition:?} {position:?}"
            );
            let due = log
                .range(position.offset + 1..)
                .map(|(offset, id)| (*offset, *id));
            let due: Vec<_> = due.take_while(|(offset, _)| *offset <= committed).collect();
            assert_eq!(
                got, due,
                "recovered with other messages: {partition:?} {position:?}"
            );
        }
        (reader.position, reader.era) = (copy.history().position(committed), ledger.era);
        let is_known = copy.history().knows(position);
        self.count(match is_recovered {
            true => "reads: recovered",
            false if era != ledger.era => "reads: not recovered, after a loss",
            false if is_known => "reads: not recovered, after a drop",
            false => "reads: not recovered, the position is unknown",
        });
        Some(is_recovered)
    }

    // ---- the node --------------------------------------------------------------------------------

    /// Handles a request as the router does.
    pub fn serve(
        &mut self,
        machine: usize,
        partition: PartitionId,
        ticket: Ticket,
        request: Request,
    ) {
        self.cluster.node_mut(machine).open_requests += 1;
        let (now, node) = (self.cluster.now, self.cluster.node(machine));
        let (state, ledger) = (node.of(partition), &mut self.ledgers[partition.get()]);
        let asker = |claim| Asker { ticket, claim };
        let is_taken = match request {
            Request::Confirm => node.has_majority(now),
            _ => state.accepting().map(|(_, copies)| copies) >= Some(node.placement.min_copies),
        };
        let Some((copy, committed)) = state.served().filter(|_| is_taken) else {
            return self.wait(machine, partition, asker(Claim::Nothing), 0, Outcome::Busy);
        };
        let was_stale = node.standing.map.stamp < ledger.decided
            || state.entry().epoch < ledger.epoch
            || committed < ledger.history.end();
        let current = |through| asker(Claim::Current { was_stale, through });
        let (number, key, value) = match request {
            Request::Send { stream, id } => {
                return self.store(machine, partition, ticket, stream, id);
            }
            Request::Confirm => {
                return self.change(machine, partition, |state, step| {
                    state.confirm(step, current(0));
                });
            }
            Request::Reject => {
                let asker = current(copy.end());
                return self.wait(machine, partition, asker, 0, Outcome::NotFound);
            }
            Request::Trim(number) => {
                let (stream, through) = (stream(number), committed.saturating_sub(12));
                self.append(machine, partition, &Operation::Drop { stream, through });
                return self.wait(machine, partition, asker(Claim::Nothing), 0, Outcome::Done);
            }
            Request::Set(value) => {
                ledger.note(copy, Effect::Set(value.clone()));
                (0, register(), value)
            }
            Request::Remove(stream) => {
                let through = committed;
                ledger.note(copy, Effect::Drop { stream, through });
                (stream, Key::Messages, Value::Removed)
            }
        };
        self.change(machine, partition, |state, step| {
            let (offset, _) = state
                .put(step, &stream(number), key, value)
                .expect("it serves");
            state.wait_for_disks(step, asker(Claim::OnDisks(offset)), offset);
        });
    }

    fn store(
        &mut self,
        machine: usize,
        partition: PartitionId,
        ticket: Ticket,
        number: usize,
        id: u64,
    ) {
        let (node, stream, message) = (self.cluster.node(machine), stream(number), message(id));
        let (key, copy) = (
            message.key(&stream),
            node.of(partition).copy().expect("it serves"),
        );
        let version = copy.next_version(node.members(self.cluster.now, partition).clock);
        let operation = Operation::Append {
            reactions: ringpost_chat::Reactions::default(),
            stream,
            key,
            message,
            version,
            age_ms: 0,
            is_restored: false,
            count: Count::default(),
        };
        let known = copy.accepted(&key);
        let offset = known.unwrap_or_else(|| self.append(machine, partition, &operation));
        let claim = Claim::Stored(key);
        self.wait(
            machine,
            partition,
            Asker { ticket, claim },
            offset,
            Outcome::Done,
        );
    }

    fn append(&mut self, machine: usize, partition: PartitionId, operation: &Operation) -> Offset {
        let copy = self.cluster.node(machine).of(partition).copy();
        self.ledgers[partition.get()].note(copy.expect("it serves"), Effect::of(operation));
        let offset = self.change(machine, partition, |state, step| {
            state.append(step, operation)
        });
        offset.expect("it serves")
    }

    fn wait(
        &mut self,
        machine: usize,
        partition: PartitionId,
        asker: Asker,
        offset: Offset,
        outcome: Outcome,
    ) {
        self.change(machine, partition, |state, step| {
            state.wait(step, asker, vec![(offset, outcome)]);
        });
    }

    /// Drops what is too old from a partition that a node serves.
    pub fn sweep(&mut self, machine: usize, partition: PartitionId) {
        // A repeat would be stored twice if its id were forgotten.
        let is_quiet = self.senders.iter().all(|sender| sender.left == 0);
        let policy = RetentionPolicy {
            ids_ms: if is_quiet { 5000 } else { 1 << 40 },
            low_watermarks_ms: MESSAGE_MS,
            marks_ms: MARK_MS,
            longest_ms: MESSAGE_MS,
            shortest_ms: MARK_MS,
            node_bytes_max: usize::MAX,
            partitions: PARTITIONS.count().into(),
        };
        let limits = StreamLimits {
            waiting_max: usize::MAX,
            waiting_bytes_max: usize::MAX,
            read_max: usize::MAX,
            read_bytes_max: usize::MAX,
            age_max_ms: MESSAGE_MS,
            ids_max: usize::MAX,
            when_full: WhenFull::Reject,
        };
        let now = self.cluster.now;
        let slot = &mut self.cluster.node_mut(machine).slots[partition.get()];
        let Some((copy, committed)) = slot.state.served() else {
            slot.retention = Retention::default();
            return;
        };
        let may_forget = slot.state.may_forget_marks();
        let sweep = slot
            .retention
            .sweep(now, copy, committed, &policy, may_forget, |_| limits);
        for operation in sweep.operations {
            self.append(machine, partition, &operation);
        }
    }

    // ---- the outcomes ----------------------------------------------------------------------------

    /// Checks the outcome of a request, and gives it to its client.
    pub fn answer(&mut self, machine: usize, partition: PartitionId, asker: Asker, answer: Answer) {
        self.cluster.node_mut(machine).open_requests -= 1;
        self.answers.insert(asker.ticket, answer);
        self.log(|| format!("{partition:?} n{machine} answers {asker:?} with {answer:?}"));
        if !matches!(answer.outcome, Outcome::Done | Outcome::NotFound) {
            return;
        }
        let (node, ledger) = (self.cluster.node(machine), &self.ledgers[partition.get()]);
        // The ledger no longer has what came before a loss. `Ledger::commit` checks that such an owner commits nothing new.
        let is_before_loss = node.standing.map.stamp < ledger.decided;
        let is_committed = |offset| is_before_loss || offset <= ledger.history.end();
        let name = match asker.claim {
            Claim::Nothing => return,
            Claim::Stored(key) => {
                assert!(
                    is_before_loss || ledger.keys.contains(&key),
                    "a receipt without a commit"
                );
                let allowed =
                    node.placement.min_copies..=self.incarnations(machine, partition, key);
                assert!(
                    allowed.contains(&answer.copies),
                    "{answer:?} instead of {allowed:?} copies"
                );
                "receipts"
            }
            Claim::Current { was_stale, through } => {
                assert!(
                    !was_stale,
                    "a stale answer: {partition:?} n{machine} {answer:?}"
                );
                assert!(
                    is_committed(through),
                    "a refusal depends on what is not committed"
                );
                "confirmed reads and refusals"
            }
            Claim::OnDisks(offset) => {
                let flushed = ledger.flushed.get(&(node.process, offset));
                let disks = flushed.map_or(0, std::collections::BTreeSet::len);
                assert!(
                    is_committed(offset),
                    "a write is confirmed before its commit"
                );
                assert!(
                    disks >= node.placement.min_copies,
                    "a write is on {disks} disks"
                );
                "writes on disks"
            }
        };
        self.count(name);
    }

    /// Returns the number of an owner's named copies that may have had a message when they last acknowledged.
    fn incarnations(&self, owner: usize, partition: PartitionId, key: MessageKey) -> usize {
        let node = self.cluster.node(owner);
        let entry = node.of(partition).entry();
        let named = node
            .placement
            .incarnations
            .iter()
            .filter(|member| entry.names(member.incarnation));
        let running = named.filter_map(|member| self.cluster.find(member.process));
        let copies = running.filter_map(|machine| self.cluster.node(machine).of(partition).copy());
        // A later owner may have reset the copy since.
        let lacking = copies.filter(|copy| {
            copy.history().position(0).epoch == entry.epoch && copy.accepted(&key).is_none()
        });
        entry.named.len() - lacking.count()
    }
}
