//! What nodes say to each other about the roster.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::rules::member::{Address, ProcessId, Profile};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Heartbeat {
    pub from: Profile,
    /// A hash of the caller's roster. The answer lists the callee's only if that differs.
    pub digest: u64,
    /// The members that the caller has not acknowledged lately.
    pub suspects: Vec<ProcessId>,
    /// The caller's own goodbye, and that of its predecessor.
    pub goodbyes: Vec<Removal>,
    /// How many removals the caller knows of, so that the callee can tell that it has news.
    pub removal_count: u64,
    /// The process that last answered at this address, and how many removals it had by then.
    pub cursor: Option<(ProcessId, u64)>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Answer {
    pub from: Profile,
    /// Whether the caller is a member, and has answered the callee lately.
    pub acknowledges: bool,
    /// The callee's other members, unless the caller has the same.
    pub roster: Option<Vec<Entry>>,
    /// For each of the suspects, how long ago the callee last acknowledged or added it.
    pub vouched: Vec<Option<Duration>>,
    /// The removals after the caller's cursor.
    pub removals: Vec<Removal>,
    pub removal_count: u64,
}

/// A member of a roster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub process: ProcessId,
    pub address: Address,
    pub has_joined: bool,
    /// See [`Profile::linger`].
    pub linger: Duration,
    /// The address under which the seeds have listed it, if they ever have.
    pub listing: Option<Address>,
}

/// The news that a process has been removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    pub process: ProcessId,
    /// How long ago that was.
    pub age: Duration,
    /// How long its holds outlast the removal.
    pub linger: Duration,
}

/// The outcome of a heartbeat at one address.
#[derive(Debug, Clone)]
pub enum Reply {
    /// The process that advertises this address has answered.
    Answer(Answer),
    /// Another process has, so the address may be a load balancer.
    Alias(Answer),
    /// The connection was refused.
    Refused,
    /// Something runs there, but does not accept this node, for this reason.
    Rejected(String),
    Silent,
}

/// What a process leaves to its successor at the same address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Memory {
    /// Its own removal, which is true once its app has ended.
    pub predecessor: Option<Removal>,
    /// The last serving roster that it saw.
    pub roster: Vec<Entry>,
}
