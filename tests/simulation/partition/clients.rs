//! Simulated senders, readers and backends: the requests they issue, the node-side code that serves
//! those requests, and the checks on each response.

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

/// How long a sender waits for a response before it retries.
const RETRY_MS: Millis = 1500;
/// Retention periods for messages and tombstones, in runs with expiry enabled.
const MESSAGE_TTL_MS: Millis = 15_000;
const TOMBSTONE_TTL_MS: Millis = 4000;

/// Identifies a request within a run.
pub type RequestId = u64;

#[derive(Debug, Clone)]
pub enum Request {
    Send {
        stream: usize,
        id: u64,
    },
    /// A read that must be up to date, such as a history page or a list (rule 7).
    Confirm,
    /// A change to a message that does not exist, which must fail with `NotFound`.
    Reject,
    /// Sets or removes the register, and waits until the write is on disk.
    Set(Value),
    /// Removes a stream's messages with a tombstone, and waits until it is on disk.
    Remove(usize),
    /// Drops a stream's oldest messages.
    Trim(usize),
}

/// The guarantee that a definitive response makes, to be verified against the ledger.
#[derive(Debug, Clone, Copy)]
enum Claim {
    Nothing,
    Stored(MessageKey),
    /// The owner's state was up to date, and everything up to `through` is committed.
    Current {
        was_stale: bool,
        through: Offset,
    },
    OnDisks(Offset),
}

/// A request that is waiting for its outcome in a partition.
#[derive(Debug, Clone, Copy)]
pub struct Waiter {
    request_id: RequestId,
    claim: Claim,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Response {
    pub outcome: Outcome,
    pub copies: usize,
}

/// A client that sends one message at a time, retrying each until it is accepted.
pub struct Sender {
    partition: PartitionId,
    stream: usize,
    /// ID of the message currently being sent.
    id: u64,
    /// The request in flight, and when it was sent.
    in_flight: Option<(RequestId, Millis)>,
    /// Number of messages still to be sent.
    pub remaining: u64,
}

/// A client that repeatedly resumes one stream from its last position.
#[derive(Clone, Copy, Default)]
pub struct Reader {
    position: Position,
    /// Number of losses that the partition had suffered when the reader reached `position`.
    era: u32,
}

pub fn message(id: u64) -> Message {
    let sender = UserId::new("sender").expect("a valid name");
    Message::new(&sender, &id.to_string(), "1", 0, false)
}

impl World {
    // ---- clients --------------------------------------------------------------------------------

    /// Starts one sender per stream.
    pub fn add_senders(&mut self) {
        for partition in PARTITIONS.all() {
            for stream in 0..STREAMS {
                self.after(0, Event::Sender(self.senders.len()));
                self.senders.push(Sender {
                    partition,
                    stream,
                    id: 10_000 * (self.senders.len() as u64 + 1),
                    in_flight: None,
                    remaining: u64::MAX,
                });
            }
        }
    }

    /// Sends a request to a node. Client requests are not affected by faults on the links between
    /// nodes.
    pub fn send_request(
        &mut self,
        machine: usize,
        partition: PartitionId,
        request: Request,
    ) -> RequestId {
        self.last_request_id += 1;
        let input = Input::Request(self.last_request_id, partition, request);
        let delay = self.rng.below(self.setup.latency_ms);
        let process = self.cluster.node(machine).process;
        self.after(delay, Event::Input(process, input));
        self.last_request_id
    }

    /// Picks one of the nodes that consider themselves the partition's owner.
    fn pick_owner(&mut self, partition: PartitionId) -> Option<usize> {
        let mut owners = self.cluster.running();
        owners.retain(|machine| self.cluster.node(*machine).of(partition).is_owner());
        self.rng.pick(&owners)
    }

    /// Advances a sender, which either sends its next message or retries the current one.
    pub fn send_next(&mut self, index: usize) {
        let now = self.cluster.now;
        let sender = &mut self.senders[index];
        if let Some((request_id, at)) = sender.in_flight {
            let outcome = self
                .responses
                .get(&request_id)
                .map(|response| response.outcome);
            if outcome == Some(Outcome::Done) {
                (sender.id, sender.remaining) = (sender.id + 1, sender.remaining - 1);
            }
            if outcome.is_some() || now >= at + RETRY_MS {
                sender.in_flight = None;
            }
        }
        if sender.remaining == 0 {
            return;
        }
        let partition = sender.partition;
        let stream = sender.stream;
        let id = sender.id;
        if sender.in_flight.is_none()
            && let Some(owner) = self.pick_owner(partition)
        {
            let request_id = self.send_request(owner, partition, Request::Send { stream, id });
            self.senders[index].in_flight = Some((request_id, now));
        }
        let delay = 1 + self.rng.below(self.setup.send_interval_ms);
        self.after(delay, Event::Sender(index));
    }

    /// Issues a random read or backend request.
    pub fn random_request(&mut self) {
        let partition = PartitionId(u16::from(self.rng.one_in(2)));
        let Some(owner) = self.pick_owner(partition) else {
            return;
        };
        let stream = self.rng.index(STREAMS);
        let request = match self.rng.below(24) {
            0..4 => Request::Confirm,
            4..7 => Request::Reject,
            7 | 8 => Request::Set(Value::Number(self.last_request_id)),
            9 => Request::Set(Value::Removed),
            10 => Request::Remove(stream),
            11 | 12 => Request::Trim(stream),
            _ => {
                self.read(owner, partition, stream);
                return;
            }
        };
        self.send_request(owner, partition, request);
    }

    /// Resumes a stream's reader on a node and checks the messages it receives.
    ///
    /// Returns the `recovered` flag, or `None` if the node cannot serve the read.
    pub fn read(&mut self, machine: usize, partition: PartitionId, number: usize) -> Option<bool> {
        let now = self.cluster.now;
        let node = self.cluster.node(machine);
        let key = stream(number);
        let ledger = &self.ledgers[partition.get()];
        let state = node.of(partition);
        let is_up_to_date = node.map_state.map.stamp >= ledger.loss_stamp;
        if !self.cluster.is_responsive(machine) || !node.has_majority(now) || !is_up_to_date {
            return None;
        }
        let reader = &mut self.readers[partition.get()][number];
        let Reader { position, era } = *reader;
        let Some(resumed) = state.subscribe(now, &key, Resume::After(position), false) else {
            self.step(machine, partition, Partition::refresh);
            return None;
        };
        let (replica, committed) = state.served().expect("the node accepted the subscription");
        let entries = replica.messages(&key);
        let received =
            entries.filter(|entry| (resumed.cursor + 1..=committed).contains(&entry.offset));
        let received: Vec<(Offset, u64)> =
            received.map(|entry| (entry.offset, id_of(entry))).collect();
        let log = &ledger.log[number];
        assert!(
            received
                .iter()
                .all(|(offset, id)| log.get(offset) == Some(id)),
            "a reader saw a different order: {partition:?} {received:?}"
        );
        let is_recovered = resumed.recovered == Some(true);
        if is_recovered && position != Position::START {
            assert!(
                era == ledger.era,
                "a loss was not reported to a reader: {partition:?} {position:?}"
            );
            let expected = log
                .range(position.offset + 1..)
                .map(|(offset, id)| (*offset, *id));
            let expected: Vec<_> = expected
                .take_while(|(offset, _)| *offset <= committed)
                .collect();
            assert_eq!(
                received, expected,
                "recovery returned the wrong messages: {partition:?} {position:?}"
            );
        }
        (reader.position, reader.era) = (replica.history().position(committed), ledger.era);
        let is_known = replica.history().contains(position);
        self.count(match is_recovered {
            true => "reads: recovered",
            false if era != ledger.era => "reads: not recovered, after a loss",
            false if is_known => "reads: not recovered, after a drop",
            false => "reads: not recovered, the position is unknown",
        });
        Some(is_recovered)
    }

    // ---- request handling -----------------------------------------------------------------------

    /// Handles a request the way the router would.
    pub fn serve(
        &mut self,
        machine: usize,
        partition: PartitionId,
        request_id: RequestId,
        request: Request,
    ) {
        self.cluster.node_mut(machine).open_requests += 1;
        let now = self.cluster.now;
        let node = self.cluster.node(machine);
        let state = node.of(partition);
        let ledger = &mut self.ledgers[partition.get()];
        let waiter = |claim| Waiter { request_id, claim };
        let can_accept = match request {
            Request::Confirm => node.has_majority(now),
            _ => state.accepting().map(|(_, copies)| copies) >= Some(node.placement.min_copies),
        };
        let Some((replica, committed)) = state.served().filter(|_| can_accept) else {
            return self.wait(machine, partition, waiter(Claim::Nothing), 0, Outcome::Busy);
        };
        let was_stale = node.map_state.map.stamp < ledger.loss_stamp
            || state.entry().epoch < ledger.epoch
            || committed < ledger.history.end();
        let current = |through| waiter(Claim::Current { was_stale, through });
        let (number, key, value) = match request {
            Request::Send { stream, id } => {
                return self.store(machine, partition, request_id, stream, id);
            }
            Request::Confirm => {
                return self.step(machine, partition, |state, step| {
                    state.confirm(step, current(0));
                });
            }
            Request::Reject => {
                let waiter = current(replica.end());
                return self.wait(machine, partition, waiter, 0, Outcome::NotFound);
            }
            Request::Trim(number) => {
                let stream = stream(number);
                let through = committed.saturating_sub(12);
                self.append(machine, partition, &Operation::Drop { stream, through });
                return self.wait(machine, partition, waiter(Claim::Nothing), 0, Outcome::Done);
            }
            Request::Set(value) => {
                ledger.record_append(replica, Effect::Set(value.clone()));
                (0, register(), value)
            }
            Request::Remove(stream) => {
                let through = committed;
                ledger.record_append(replica, Effect::Drop { stream, through });
                (stream, Key::Messages, Value::Removed)
            }
        };
        self.step(machine, partition, |state, step| {
            let (offset, _) = state
                .put(step, &stream(number), key, value)
                .expect("the node is serving the partition");
            state.wait_for_disks(step, waiter(Claim::OnDisks(offset)), offset);
        });
    }

    fn store(
        &mut self,
        machine: usize,
        partition: PartitionId,
        request_id: RequestId,
        number: usize,
        id: u64,
    ) {
        let node = self.cluster.node(machine);
        let stream = stream(number);
        let message = message(id);
        let key = message.key(&stream);
        let replica = node
            .of(partition)
            .replica()
            .expect("the node is serving the partition");
        let version = replica.next_version(node.members(self.cluster.now, partition).clock);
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
        let known = replica.accepted(&key);
        let offset = known.unwrap_or_else(|| self.append(machine, partition, &operation));
        let claim = Claim::Stored(key);
        self.wait(
            machine,
            partition,
            Waiter { request_id, claim },
            offset,
            Outcome::Done,
        );
    }

    fn append(&mut self, machine: usize, partition: PartitionId, operation: &Operation) -> Offset {
        let replica = self.cluster.node(machine).of(partition).replica();
        self.ledgers[partition.get()].record_append(
            replica.expect("the node is serving the partition"),
            Effect::of(operation),
        );
        let offset = self.step(machine, partition, |state, step| {
            state.append(step, operation)
        });
        offset.expect("the node is serving the partition")
    }

    fn wait(
        &mut self,
        machine: usize,
        partition: PartitionId,
        waiter: Waiter,
        offset: Offset,
        outcome: Outcome,
    ) {
        self.step(machine, partition, |state, step| {
            state.wait(step, waiter, vec![(offset, outcome)]);
        });
    }

    /// Expires old data from a partition, if the node is serving it.
    pub fn sweep(&mut self, machine: usize, partition: PartitionId) {
        // Keep IDs while senders are active, or a retry would be stored twice.
        let is_quiet = self.senders.iter().all(|sender| sender.remaining == 0);
        let policy = RetentionPolicy {
            ids_ms: if is_quiet { 5000 } else { 1 << 40 },
            low_watermarks_ms: MESSAGE_TTL_MS,
            tombstones_ms: TOMBSTONE_TTL_MS,
            longest_ms: MESSAGE_TTL_MS,
            shortest_ms: TOMBSTONE_TTL_MS,
            node_bytes_max: usize::MAX,
            partitions: PARTITIONS.count().into(),
        };
        let limits = StreamLimits {
            unread_max: usize::MAX,
            unread_bytes_max: usize::MAX,
            read_max: usize::MAX,
            read_bytes_max: usize::MAX,
            age_max_ms: MESSAGE_TTL_MS,
            ids_max: usize::MAX,
            when_full: WhenFull::Reject,
        };
        let now = self.cluster.now;
        let slot = &mut self.cluster.node_mut(machine).slots[partition.get()];
        let Some((replica, committed)) = slot.state.served() else {
            slot.retention = Retention::default();
            return;
        };
        let may_forget = slot.state.may_purge_tombstones();
        let sweep = slot
            .retention
            .sweep(now, replica, committed, &policy, may_forget, |_| limits);
        for operation in sweep.operations {
            self.append(machine, partition, &operation);
        }
    }

    // ---- responses ------------------------------------------------------------------------------

    /// Records a response for its client, and verifies the guarantee that it makes.
    pub fn respond(
        &mut self,
        machine: usize,
        partition: PartitionId,
        waiter: Waiter,
        response: Response,
    ) {
        self.cluster.node_mut(machine).open_requests -= 1;
        self.responses.insert(waiter.request_id, response);
        self.log(|| format!("{partition:?} n{machine} responds to {waiter:?} with {response:?}"));
        if !matches!(response.outcome, Outcome::Done | Outcome::NotFound) {
            return;
        }
        let node = self.cluster.node(machine);
        let ledger = &self.ledgers[partition.get()];
        // The ledger discards its history at a loss, so it cannot vouch for an owner whose map
        // predates the loss. `Ledger::commit` checks that such an owner commits nothing new.
        let is_before_loss = node.map_state.map.stamp < ledger.loss_stamp;
        let is_committed = |offset| is_before_loss || offset <= ledger.history.end();
        let name = match waiter.claim {
            Claim::Nothing => return,
            Claim::Stored(key) => {
                assert!(
                    is_before_loss || ledger.keys.contains(&key),
                    "a receipt without a commit"
                );
                let allowed =
                    node.placement.min_copies..=self.max_replica_count(machine, partition, key);
                assert!(
                    allowed.contains(&response.copies),
                    "{response:?} instead of {allowed:?} copies"
                );
                "receipts"
            }
            Claim::Current { was_stale, through } => {
                assert!(
                    !was_stale,
                    "a stale response: {partition:?} n{machine} {response:?}"
                );
                assert!(
                    is_committed(through),
                    "a rejection depends on uncommitted operations"
                );
                "confirmed reads and rejections"
            }
            Claim::OnDisks(offset) => {
                let flushed = ledger.flushed.get(&(node.process, offset));
                let disks = flushed.map_or(0, std::collections::BTreeSet::len);
                assert!(
                    is_committed(offset),
                    "a write was confirmed before it committed"
                );
                assert!(
                    disks >= node.placement.min_copies,
                    "a write reached only {disks} disks"
                );
                "writes on disks"
            }
        };
        self.count(name);
    }

    /// Returns an upper bound on the number of listed replicas that held a message when they last
    /// acknowledged.
    fn max_replica_count(&self, owner: usize, partition: PartitionId, key: MessageKey) -> usize {
        let node = self.cluster.node(owner);
        let entry = node.of(partition).entry();
        let listed = node
            .placement
            .incarnations
            .iter()
            .filter(|member| entry.lists(member.incarnation));
        let running = listed.filter_map(|member| self.cluster.find(member.process));
        let copies =
            running.filter_map(|machine| self.cluster.node(machine).of(partition).replica());
        // Only count replicas in this epoch, because a later owner may have reset the others.
        let without_message = copies.filter(|replica| {
            replica.history().position(0).epoch == entry.epoch && replica.accepted(&key).is_none()
        });
        entry.listed.len() - without_message.count()
    }
}
