//! The interface between the simulation and the state that it replicates.

use std::fmt::Debug;

use ringpost_common::error::Outcome;
use ringpost_replication::{Millis, Offset, Partition, Position, Replica, StateMachine};

use crate::clients::Waiter;
use crate::random::Rng;

/// Number of streams in a partition. Each is a part of the state with its own sender and reader.
pub const STREAMS: usize = 2;

pub type PartitionOf<W> = Partition<<W as Workload>::State, Waiter>;
pub type ReplicaOf<W> = Replica<<W as Workload>::State>;
pub type OperationOf<W> = <<W as Workload>::State as StateMachine>::Operation;
pub type EnvironmentOf<W> = <<W as Workload>::State as StateMachine>::Environment;

/// A state machine, the requests that clients send to it, and the checks that depend on its data.
///
/// The simulation supplies the senders, the readers and the confirmed reads. It also appends the
/// operations, and checks every guarantee that replication makes about them.
pub trait Workload: Debug + Sized {
    type State: StateMachine<Environment: Default>;
    type Model: Model<Self::State>;
    /// A request other than sending a [`Message`] or reading.
    type Request: Debug;
    /// What an owner remembers between [sweeps](Self::sweep).
    type Sweeper: Default;

    /// A request that is always [rejected](Decision::Reject), for the scenarios.
    const REJECTED: Self::Request;
    /// A request that is always [flushed](Decision::Flush) and changes no message in stream 0, for
    /// the scenarios.
    const FLUSHED: Self::Request;

    /// Returns the operation that stores a new message.
    fn store(owner: &Serving<'_, Self::State>, message: Message) -> OperationOf<Self>;

    /// Returns the offset at which a replica stored a message, for duplicate detection.
    fn accepted(replica: &ReplicaOf<Self>, message: Message) -> Option<Offset>;

    /// Returns a random request for a stream. `serial` increases with every request in a run.
    fn random_request(
        rng: &mut Rng,
        model: &Self::Model,
        stream: usize,
        serial: u64,
    ) -> Self::Request;

    /// Validates a request against the owner's state.
    fn decide(
        owner: &Serving<'_, Self::State>,
        request: Self::Request,
    ) -> Decision<OperationOf<Self>>;

    /// Reads a stream from a position, and checks the result against the model. Returns whether the
    /// reader has missed nothing, or `None` if it must wait.
    fn resume(
        partition: &PartitionOf<Self>,
        now: Millis,
        stream: usize,
        position: Position,
        model: &Self::Model,
    ) -> Option<bool>;

    /// Returns the operations that expire old data. Runs with expiry call this on every tick.
    fn sweep(
        sweeper: &mut Self::Sweeper,
        owner: &Serving<'_, Self::State>,
        expirable: Expirable,
    ) -> Vec<OperationOf<Self>>;

    /// Returns whether the sweeps have nothing left to remove.
    fn has_all_expired(replica: &ReplicaOf<Self>) -> bool;

    /// Describes a difference between two replicas that should be identical, including in the state
    /// that the model ignores.
    fn difference(one: &ReplicaOf<Self>, other: &ReplicaOf<Self>) -> Option<String>;

    /// Returns the memory that a node's replicas are charged for, if the state accounts for it.
    fn used_bytes(_environment: &EnvironmentOf<Self>) -> usize {
        0
    }
}

/// The expected result of a partition's committed operations, computed without the state machine.
pub trait Model<S: StateMachine>: Default {
    /// The contents that every complete replica must have.
    type Data: Debug + PartialEq;

    /// Returns the model of a replica's current contents. After a loss, the simulation continues
    /// from the model of the surviving replica.
    fn of(replica: &Replica<S>) -> Self;

    /// Applies the next committed operation. Panics if it stores a message for the second time.
    fn apply(&mut self, offset: Offset, operation: &S::Operation);

    fn data(&self) -> &Self::Data;

    /// Returns whether a message has been committed, even if it has since been removed.
    fn has_accepted(&self, message: Message) -> bool;

    /// Returns the IDs of the messages that a stream still holds, oldest first.
    fn message_ids(&self, stream: usize) -> Vec<u64>;
}

/// A write that its sender retries until it gets a receipt. It must be applied exactly once.
#[derive(Debug, Clone, Copy)]
pub struct Message {
    pub stream: usize,
    /// Unique within a run.
    pub id: u64,
}

/// An owner that is serving its partition.
#[derive(Debug)]
pub struct Serving<'a, S: StateMachine> {
    /// Includes uncommitted operations.
    pub replica: &'a Replica<S>,
    pub committed: Offset,
    pub now: Millis,
    /// The node's wall clock, which is skewed by up to a second.
    pub unix_us: u64,
}

/// How an owner handles a request.
#[derive(Debug)]
pub enum Decision<O> {
    /// Responds with a permanent rejection, once the followers have confirmed the owner (rule 7).
    Reject(Outcome),
    /// Appends an operation, and responds once it has committed.
    Commit(O),
    /// Appends an operation, and responds once it has committed and is on enough disks.
    Flush(O),
}

/// What a sweep may expire, in addition to ordinary data.
#[derive(Debug, Clone, Copy)]
pub struct Expirable {
    /// No sender will retry a message, so duplicate detection is no longer needed.
    pub ids: bool,
    /// See [`Partition::may_advance_horizon`].
    pub tombstones: bool,
}
