//! The openraft type configuration, and conversions between openraft's types and the map's.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use openraft::impls::leader_id_adv::LeaderId;
use openraft::{AsyncRuntime, EntryPayload, OptionalSend, TokioRuntime};
use ringpost_common::rpc::are_safe;
use ringpost_map::bootstrap::{Head, LogPosition, MapSnapshot};
use ringpost_map::voters::{Electorate, Voter};
use ringpost_map::{MapChange, PartitionMap, Record};
use serde::{Deserialize, Serialize};
use tracing::instrument::{WithDispatch, WithSubscriber as _};

openraft::declare_raft_types!(
    /// `Node` is empty because addresses come from gossip.
    pub(super) Types:
        D = Payload,
        R = Option<MapChange>,
        NodeId = Voter,
        Node = (),
        AsyncRuntime = QuietRuntime,
);

type Leader = LeaderId<u64, Voter>;
pub(super) type LogId = openraft::LogId<Leader>;
pub(super) type Vote = openraft::Vote<Leader>;
pub(super) type Entry = openraft::Entry<Leader, openraft::EntryPayload<Payload, Membership>>;
pub(super) type StoredMembership = openraft::StoredMembership<Leader, Membership>;
pub(super) type SnapshotMeta = openraft::SnapshotMeta<Leader, Membership>;
pub(super) type Membership = openraft::Membership<Voter, ()>;
pub(super) type Snapshot = openraft::Snapshot<Leader, Membership, Arc<PartitionMap>>;

/// A record in the Raft log. It is reference-counted because Raft clones it for every node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Payload(pub Arc<Record>);

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a record")
    }
}

/// Returns true if a decoded vote is within bounds.
pub(super) fn is_valid_vote(vote: &Vote) -> bool {
    are_safe(&[vote.leader_id.term]) && vote.leader_id.node_id.is_valid()
}

/// Returns true if a decoded log ID is within bounds.
pub(super) fn is_valid_id(id: &LogId) -> bool {
    are_safe(&[id.leader_id.term, id.index]) && id.leader_id.node_id.is_valid()
}

/// Returns true if a decoded entry is within bounds.
pub(super) fn is_valid_entry(entry: &Entry) -> bool {
    is_valid_id(&entry.log_id)
        && match &entry.payload {
            EntryPayload::Blank => true,
            EntryPayload::Normal(Payload(record)) => record.is_valid(),
            EntryPayload::Membership(membership) => electorate(membership).is_valid(),
        }
}

pub(super) fn log_id(position: LogPosition) -> LogId {
    let term = position.term;
    let node_id = position.leader;
    LogId::new(LeaderId { term, node_id }, position.index)
}

pub(super) fn position(id: LogId) -> LogPosition {
    LogPosition {
        term: id.leader_id.term,
        leader: id.leader_id.node_id,
        index: id.index,
    }
}

pub(super) fn membership(electorate: &Electorate) -> Membership {
    Membership::new_with_defaults(electorate.sets.clone(), electorate.learners.iter().cloned())
}

pub(super) fn electorate(membership: &Membership) -> Electorate {
    Electorate {
        sets: membership.get_joint_config().clone(),
        learners: membership.non_write_voter_ids().collect(),
    }
}

/// Builds the metadata for a snapshot. It claims that the snapshot's last entry set the membership.
/// That is harmless, because Raft only checks whether a later entry changed it.
pub(super) fn snapshot_meta(head: &Head) -> SnapshotMeta {
    let last_log_id = Some(log_id(head.position.clone()));
    SnapshotMeta {
        last_membership: StoredMembership::new(last_log_id.clone(), membership(&head.electorate)),
        last_log_id,
    }
}

pub(super) fn raft_snapshot(snapshot: &MapSnapshot) -> Snapshot {
    Snapshot {
        meta: snapshot_meta(&snapshot.head),
        snapshot: Arc::clone(&snapshot.map),
    }
}

/// Returns `None` for a snapshot of an empty log, which never occurs in a real generation.
pub(super) fn map_snapshot(meta: &SnapshotMeta, map: Arc<PartitionMap>) -> Option<MapSnapshot> {
    let head = Head {
        position: position(meta.last_log_id.clone()?),
        electorate: Arc::new(electorate(meta.last_membership.membership())),
    };
    Some(MapSnapshot { head, map })
}

/// Runs a future without a tracing subscriber, discarding everything that it logs.
///
/// openraft logs every step at the `info` level, and every RPC to a dead node as an error. A log
/// filter would not be enough, because an application that embeds a node installs its own.
/// Ringpost's own code must not log from inside such a future.
pub(super) fn quietly<F: Future>(future: F) -> WithDispatch<F> {
    future.with_subscriber(tracing::Dispatch::none())
}

/// The Tokio runtime, except that spawned tasks run [`quietly`].
#[derive(Debug)]
pub(super) struct QuietRuntime(TokioRuntime);

impl AsyncRuntime for QuietRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(quietly(future))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}
