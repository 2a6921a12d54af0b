//! Simulated senders, readers and backends: the requests they issue, the node-side code that serves
//! those requests, and the checks on each response.

use ringpost_cluster::ring::PartitionId;
use ringpost_common::error::Outcome;
use ringpost_replication::{Log, Millis, Offset, Partition, Position};

use crate::node::{Input, PARTITIONS, unix_us};
use crate::workload::{
    Decision, Expirable, Message, Model, OperationOf, STREAMS, Serving, Workload,
};
use crate::world::{Event, World};

/// How long a sender waits for a response before it retries.
const RETRY_MS: Millis = 1500;

/// Identifies a request within a run.
pub type RequestId = u64;

#[derive(Debug, Clone)]
pub enum Request<R> {
    Send(Message),
    /// A read that must be up to date, such as a history page or a list (rule 7).
    Confirm,
    /// A [`Workload::Request`].
    Custom(R),
}

/// The guarantee that a definitive response makes, to be verified against the ledger.
#[derive(Debug, Clone, Copy)]
enum Claim {
    Nothing,
    Stored(Message),
    Committed(Offset),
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
    pub replicas: usize,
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

impl<W: Workload> World<W> {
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
        request: Request<W::Request>,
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
            let request_id =
                self.send_request(owner, partition, Request::Send(Message { stream, id }));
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
            4..13 => {
                let model = &self.ledgers[partition.get()].model;
                Request::Custom(W::random_request(
                    &mut self.rng,
                    model,
                    stream,
                    self.last_request_id,
                ))
            }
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
    pub fn read(&mut self, machine: usize, partition: PartitionId, stream: usize) -> Option<bool> {
        let now = self.cluster.now;
        let node = self.cluster.node(machine);
        let ledger = &self.ledgers[partition.get()];
        let state = node.of(partition);
        let is_up_to_date = node.map_state.map.stamp >= ledger.loss_stamp;
        if !self.cluster.is_responsive(machine) || !node.has_quorum(now) || !is_up_to_date {
            return None;
        }
        let reader = &mut self.readers[partition.get()][stream];
        let Reader { position, era } = *reader;
        let Some(is_recovered) = W::resume(state, now, stream, position, &ledger.model) else {
            self.step(machine, partition, Partition::refresh);
            return None;
        };
        let (replica, committed) = state.served().expect("the node accepted the subscription");
        if is_recovered && position != Position::START {
            assert!(
                era == ledger.era,
                "a loss was not reported to a reader: {partition:?} {position:?}"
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
        request: Request<W::Request>,
    ) {
        self.cluster.node_mut(machine).open_requests += 1;
        let now = self.cluster.now;
        let node = self.cluster.node(machine);
        let state = node.of(partition);
        let ledger = &self.ledgers[partition.get()];
        let waiter = |claim| Waiter { request_id, claim };
        let can_accept = match request {
            Request::Confirm => node.has_quorum(now),
            _ => {
                state.accepting().map(|(_, replicas)| replicas) >= Some(node.placement.min_replicas)
            }
        };
        let Some(serving) = self.serving(machine, partition).filter(|_| can_accept) else {
            return self.wait(machine, partition, waiter(Claim::Nothing), 0, Outcome::Busy);
        };
        let Serving {
            replica, committed, ..
        } = serving;
        let was_stale = node.map_state.map.stamp < ledger.loss_stamp
            || state.entry().epoch < ledger.epoch
            || committed < ledger.history.end();
        let current = |through| waiter(Claim::Current { was_stale, through });
        let decision = match request {
            Request::Send(message) => {
                let offset = W::accepted(replica, message);
                let operation = W::store(&serving, message);
                let offset = offset.unwrap_or_else(|| self.append(machine, partition, &operation));
                let waiter = waiter(Claim::Stored(message));
                return self.wait(machine, partition, waiter, offset, Outcome::Done);
            }
            Request::Confirm => {
                let blocking = replica.blocking_reads(committed).last();
                let waiter = current(blocking.map_or(0, |(_, offset)| offset));
                return self.step(machine, partition, |state, step| {
                    state.confirm(step, waiter, 0);
                });
            }
            Request::Custom(request) => W::decide(&serving, request),
        };
        match decision {
            Decision::Reject(outcome) => {
                let waiter = current(replica.end());
                self.wait(machine, partition, waiter, 0, outcome);
            }
            Decision::Commit(operation) => {
                let offset = self.append(machine, partition, &operation);
                let waiter = waiter(Claim::Committed(offset));
                self.wait(machine, partition, waiter, offset, Outcome::Done);
            }
            Decision::Flush(operation) => {
                let offset = self.append(machine, partition, &operation);
                self.step(machine, partition, |state, step| {
                    state.wait_for_disks(step, waiter(Claim::OnDisks(offset)), offset);
                });
            }
        }
    }

    fn serving(&self, machine: usize, partition: PartitionId) -> Option<Serving<'_, W::State>> {
        let now = self.cluster.now;
        let node = self.cluster.node(machine);
        let (replica, committed) = node.of(partition).served()?;
        Some(Serving {
            replica,
            committed,
            now,
            unix_us: unix_us(now + node.clock_ahead),
        })
    }

    fn append(
        &mut self,
        machine: usize,
        partition: PartitionId,
        operation: &OperationOf<W>,
    ) -> Offset {
        let replica = self.cluster.node(machine).of(partition).replica();
        self.ledgers[partition.get()].record_append(
            replica.expect("the node is serving the partition"),
            operation.clone(),
        );
        self.step(machine, partition, |state, step| {
            let mut log = state
                .writer(step)
                .expect("the node is serving the partition");
            let offset = log.append(operation);
            log.commit();
            offset
        })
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
            state.wait(step, waiter, vec![(offset, outcome)], false);
        });
    }

    /// Expires old data from a partition, if the node is serving it.
    pub fn sweep(&mut self, machine: usize, partition: PartitionId) {
        let slot = &mut self.cluster.node_mut(machine).slots[partition.get()];
        // A node that stops serving forgets its progress, because the offsets may be reused.
        let mut sweeper = std::mem::take(&mut slot.sweeper);
        let expirable = Expirable {
            // Keep IDs while senders are active, or a retry would be stored twice.
            ids: self.senders.iter().all(|sender| sender.remaining == 0),
            tombstones: slot.state.may_advance_horizon(),
        };
        let Some(serving) = self.serving(machine, partition) else {
            return;
        };
        let operations = W::sweep(&mut sweeper, &serving, expirable);
        self.cluster.node_mut(machine).slots[partition.get()].sweeper = sweeper;
        for operation in operations {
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
        if response.outcome != Outcome::Done && !response.outcome.is_permanent_rejection() {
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
            Claim::Stored(message) => {
                assert!(
                    is_before_loss || ledger.model.has_accepted(message),
                    "a receipt without a commit"
                );
                let allowed = node.placement.min_replicas
                    ..=self.max_replica_count(machine, partition, message);
                assert!(
                    allowed.contains(&response.replicas),
                    "{response:?} instead of {allowed:?} replicas"
                );
                "receipts"
            }
            Claim::Committed(offset) => {
                assert!(
                    is_committed(offset),
                    "a write was confirmed before it committed"
                );
                "committed writes"
            }
            Claim::Current { was_stale, through } => {
                assert!(
                    !was_stale,
                    "a stale response: {partition:?} n{machine} {response:?}"
                );
                assert!(
                    is_committed(through),
                    "a response depends on uncommitted operations"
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
                    disks >= node.placement.min_replicas,
                    "a write reached only {disks} disks"
                );
                "writes on disks"
            }
        };
        self.count(name);
    }

    /// Returns an upper bound on the number of listed replicas that held a message when they last
    /// acknowledged.
    fn max_replica_count(&self, owner: usize, partition: PartitionId, message: Message) -> usize {
        let node = self.cluster.node(owner);
        let entry = node.of(partition).entry();
        let listed = node
            .placement
            .incarnations
            .iter()
            .filter(|member| entry.lists(member.incarnation));
        let running = listed.filter_map(|member| self.cluster.find(member.process));
        let replicas =
            running.filter_map(|machine| self.cluster.node(machine).of(partition).replica());
        // Only count replicas in this epoch, because a later owner may have reset the others.
        let without_message = replicas.filter(|replica| {
            replica.history().position(0).epoch == entry.epoch
                && W::accepted(replica, message).is_none()
        });
        entry.listed.len() - without_message.count()
    }
}
