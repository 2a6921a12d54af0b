//! The replication state machine for one partition on one node.
//!
//! The partition's map entry determines whether the node is a follower, the owner, or a rebuilding
//! owner. This module handles transitions between these roles, dispatches incoming messages, and
//! retries proposals until the entry changes.

use std::sync::Arc;

use ringpost_cluster::ring::PartitionId;
use ringpost_common::error::Outcome;
use ringpost_map::epoch::{Offset, Process};
use ringpost_map::{Entry, EntryChangeKind};

use crate::durability::Durability;
use crate::fencing::Fencing;
use crate::history::Position;
use crate::journal::{Journal, RecordOf};
use crate::local::LocalReplicas;
use crate::message::{FencingToken, MessageOf, ReplicaMessage};
use crate::owner::Owner;
use crate::rebuild::Rebuild;
use crate::replica;
use crate::replica::Replica;
use crate::state_machine::{Millis, StateMachine};
use crate::step::{Members, Output, Step};
use crate::waiters::Waiter;

/// Interval at which a proposal is resent until the entry changes.
const PROPOSE_MS: Millis = 500;
/// Interval at which a node reminds the owner of a replica that is no longer needed.
const LEFTOVER_MS: Millis = 2000;

/// A node's role in a partition.
#[derive(Debug)]
enum Role<S: StateMachine, T> {
    /// Follows the owner or waits for one, with or without a replica.
    Follower,
    /// Owns the partition but is not in sync, and is searching for surviving replicas.
    Rebuilding(Box<Rebuild<S>>),
    /// Orders operations and serves readers.
    Owner(Box<Owner<S, T>>),
}

/// An entry change that this node has requested. The map may apply it at any time until the entry
/// version changes, so the owner must treat the proposed replicas as required until then.
#[derive(Debug)]
struct Proposal {
    kind: EntryChangeKind,
    sent_ms: Millis,
}

/// One node's state machine for one partition.
///
/// It reads no clock and performs no I/O. Methods that change it take a [`Step`], which supplies
/// the time and the members, and collects the [`Output`]s. `T` identifies a caller that is waiting
/// for an outcome.
#[derive(Debug)]
pub struct Partition<S: StateMachine, T> {
    id: PartitionId,
    me: Process,
    /// The partition's entry in this node's map.
    entry: Arc<Entry>,
    fencing: Fencing,
    role: Role<S, T>,
    proposal: Option<Proposal>,
    local: LocalReplicas<S>,
    /// When this node last sent [`ReplicaMessage::Leftover`].
    leftover_reported_ms: Option<Millis>,
}

impl<S: StateMachine, T> Partition<S, T> {
    /// Creates a follower with no replica and an empty entry.
    pub fn new(id: PartitionId, me: Process, environment: S::Environment) -> Self {
        Self {
            id,
            me,
            entry: Arc::default(),
            fencing: Fencing::default(),
            role: Role::Follower,
            proposal: None,
            local: LocalReplicas::new(environment),
            leftover_reported_ms: None,
        }
    }

    /// Starts persisting all replicas. `replicas` are those recovered from disk, oldest first.
    pub fn attach_journal(&mut self, journal: &Arc<Journal<S>>, mut replicas: Vec<Replica<S>>) {
        self.local.journal = Some((Arc::clone(journal), self.id));
        self.local.current = replicas.pop().map(Box::new);
        let former = replicas
            .into_iter()
            .max_by_key(|replica| replica.extent().rank());
        self.local.former = former.map(Box::new);
    }

    /// Completes the [`Output::AwaitDisk`] with this position and level: all changes that were in
    /// the journal at that time have reached the level.
    pub fn written(&mut self, step: &mut Step<'_, S, T>, through: Position, level: Durability) {
        match &mut self.role {
            Role::Owner(owner) => owner.written(step, through, level),
            Role::Rebuilding(rebuild) if level == Durability::Synced => {
                rebuild.written(through);
                self.advance(step);
            }
            Role::Rebuilding(_) | Role::Follower => {}
        }
    }

    /// Returns the partition's replicas as records of about `part_bytes` each, which supersede all
    /// of its earlier records.
    pub fn checkpoint(&self, now: Millis, clock: u64, part_bytes: usize) -> Vec<RecordOf<S>> {
        let Some((journal, id)) = &self.local.journal else {
            return Vec::new();
        };
        replica::checkpoint(journal, *id, self.all_replicas(), now, clock, part_bytes)
    }

    // ---- State ----------------------------------------------------------------------------------

    /// Returns the partition's entry in this node's map.
    pub fn entry(&self) -> &Arc<Entry> {
        &self.entry
    }

    /// Returns the current replica, regardless of this node's role.
    pub fn replica(&self) -> Option<&Replica<S>> {
        let owned = self.as_owner().map(|owner| &*owner.replica);
        owned.or(self.local.current.as_deref())
    }

    /// Returns the current replica and the former one.
    pub fn all_replicas(&self) -> impl Iterator<Item = &Replica<S>> {
        self.replica()
            .into_iter()
            .chain(self.local.former.as_deref())
    }

    fn as_owner(&self) -> Option<&Owner<S, T>> {
        match &self.role {
            Role::Owner(owner) => Some(owner),
            _ => None,
        }
    }

    fn as_owner_mut(&mut self) -> Option<&mut Owner<S, T>> {
        match &mut self.role {
            Role::Owner(owner) => Some(owner),
            _ => None,
        }
    }

    /// Returns the owner's state, if this node is the owner and has opened the partition.
    fn opened_mut(&mut self) -> Option<&mut Owner<S, T>> {
        self.as_owner_mut()
            .filter(|owner| owner.committed.is_some())
    }

    /// Returns the replica and its commit offset, if this node has opened the partition. The node
    /// may have been deposed without knowing it, so a read that must not be stale also needs
    /// [`Self::confirm`].
    pub fn served(&self) -> Option<(&Replica<S>, Offset)> {
        let owner = self.as_owner()?;
        Some((&owner.replica, owner.committed?))
    }

    /// Returns whether this node is the in-sync owner, as far as it knows.
    pub fn is_owner(&self) -> bool {
        self.as_owner().is_some()
    }

    /// Returns whether this node has proposed a handoff and has not seen the result yet.
    pub fn has_proposed_handoff(&self) -> bool {
        let kind = self.proposal.as_ref().map(|proposal| &proposal.kind);
        matches!(kind, Some(EntryChangeKind::HandOver(_)))
    }

    /// Returns the owner according to this node's map.
    pub fn owner(&self) -> Option<Process> {
        self.entry.owner.map(|owner| owner.process)
    }

    /// Returns whether the partition has no live, in-sync owner, or this node owns it and has too
    /// few in-sync replicas.
    pub fn is_under_replicated(&self, members: &Members<'_>) -> bool {
        let live = self
            .entry
            .in_sync()
            .filter(|replica| members.is_incarnation_live(replica.incarnation));
        !self.has_owner(members) || (self.is_owner() && live.count() < members.desired().len())
    }

    /// Returns whether the map names a live, in-sync owner.
    pub fn has_owner(&self, members: &Members<'_>) -> bool {
        self.entry.owner.is_some_and(|owner| {
            members.is_live(owner.process) && self.entry.is_in_sync(owner.incarnation)
        })
    }

    /// Returns whether there is nothing to do until a message arrives, a peer reconnects, or the
    /// members or the map change.
    pub fn is_settled(&self, members: &Members<'_>) -> bool {
        match &self.role {
            Role::Owner(owner) => self.proposal.is_none() && owner.is_settled(members, &self.entry),
            Role::Rebuilding(_) => false,
            Role::Follower => {
                !self.local.is_backfilling()
                    && self.has_desired_role(members)
                    && (self.replica().is_none() || self.has_owner(members))
            }
        }
    }

    /// Returns whether this node has the role that the ring assigns to it: owner, in-sync follower,
    /// or no replica. A node that is draining for a restart keeps its replicas as they are, and
    /// need not complete them.
    pub fn has_desired_role(&self, members: &Members<'_>) -> bool {
        let is_in_sync = members.me.is_some_and(|me| self.entry.is_in_sync(me));
        match members.desired().iter().position(|node| *node == self.me) {
            None if members.is_restarting() => !self.is_owner(),
            None => self.all_replicas().next().is_none(),
            Some(0) => self.served().is_some(),
            Some(_) => is_in_sync || members.is_restarting(),
        }
    }

    /// Returns whether the partition is served with a temporary replica, and this node currently
    /// has no catching up to do.
    pub fn awaits_repair(&self, members: &Members<'_>) -> bool {
        let is_caught_up = if members.me.is_some_and(|me| self.entry.is_in_sync(me)) {
            !self.is_owner() || self.served().is_some()
        } else {
            self.local.is_backfill_delayed() || !members.desired().contains(&self.me)
        };
        is_caught_up && self.has_owner(members) && self.entry.temp_replicas().next().is_some()
    }

    /// Returns whether this node cannot stop yet, because it owns the partition or holds a replica
    /// that other nodes must take over first.
    pub fn is_needed(&self, members: &Members<'_>) -> bool {
        let is_listed = members.me.is_some_and(|me| self.entry.lists(me));
        // Too few nodes would remain for `--min-replicas`, so the map keeps listing this replica.
        let stays_listed = members.are_desired_in_sync(&self.entry)
            && members.desired().len() < members.min_replicas.min(2);
        let has_data =
            !members.is_restarting() && self.all_replicas().any(|replica| !replica.is_empty());
        self.is_owner() || if is_listed { !stays_listed } else { has_data }
    }

    // ---- Requests -------------------------------------------------------------------------------

    /// Returns whether this node is the owner and its followers confirmed that very recently. No
    /// other node can have started serving the partition in that case.
    pub fn is_fresh(&self, now: Millis) -> bool {
        self.as_owner().is_some_and(|owner| owner.is_fresh(now))
    }

    /// Returns whether this node may push committed data to readers without calling
    /// [`Self::confirm`] first. That requires a confirmation or a commit within the last second,
    /// and no pending handoff. Unlike a failover, a handoff can complete within that time.
    pub fn may_push(&self, now: Millis) -> bool {
        let is_recent = |owner: &Owner<S, T>| owner.has_recent_commit(now) || owner.is_fresh(now);
        self.as_owner().is_some_and(is_recent) && !self.has_proposed_handoff()
    }

    /// Starts a confirmation round unless the owner [is fresh](Self::is_fresh). Once it is, the
    /// application can tell that a position from a later epoch is invalid.
    pub fn refresh(&mut self, step: &mut Step<'_, S, T>) {
        if let Some(owner) = self
            .as_owner_mut()
            .filter(|owner| owner.is_available() && !owner.is_fresh(step.now))
        {
            owner.request_confirmation(step);
        }
    }

    /// Returns the replica and the number of listed replicas, if this node currently accepts
    /// writes.
    pub fn accepting(&self) -> Option<(&Replica<S>, usize)> {
        let owner = self.as_owner()?;
        Some((&owner.replica, owner.accepting()?))
    }

    /// Returns a handle for appending operations, or `None` if this node does not serve the
    /// partition. Check [`Self::accepting`] before appending on behalf of a caller.
    pub fn writer<'a, 's>(
        &'a mut self,
        step: &'a mut Step<'s, S, T>,
    ) -> Option<Writer<'a, 's, S, T>> {
        let owner = self.opened_mut()?;
        Some(Writer { owner, step })
    }

    /// Returns the owner's state for a [local change](Replica::local_state_mut).
    pub fn local_state_mut(&mut self) -> Option<&mut S> {
        Some(self.as_owner_mut()?.replica.local_state_mut())
    }

    /// Reports `outcomes` to `to` once the accepted requests have committed. Each outcome comes
    /// with its operation's offset, or 0 if the request was rejected. With `wants_positions`, `to`
    /// also receives the position of each operation.
    ///
    /// A permanent rejection may depend on any earlier operation, so it waits until all of them
    /// have committed and the followers have confirmed this owner (rule 7).
    pub fn wait(
        &mut self,
        step: &mut Step<'_, S, T>,
        to: T,
        outcomes: Vec<(Offset, Outcome)>,
        wants_positions: bool,
    ) {
        let last = outcomes.iter().map(|(offset, _)| *offset).max();
        let is_final = outcomes
            .iter()
            .any(|(_, outcome)| outcome.is_permanent_rejection());
        let mut waiter = Waiter {
            last: last.unwrap_or_default(),
            round: u64::from(is_final),
            to,
            outcomes,
            wants_positions,
        };
        match self.opened_mut() {
            Some(owner) if is_final => {
                (waiter.last, waiter.round) =
                    (owner.replica.end(), owner.request_confirmation(step));
                owner.wait(step, waiter);
            }
            Some(owner) if waiter.last > 0 => owner.wait(step, waiter),
            _ => step.out.push(waiter.abandon()),
        }
    }

    /// Reports [`Outcome::Done`] to `to` once the operations through `offset` have committed and
    /// all required replicas have confirmed that they know of no later owner. The state that this
    /// node has served at any time since the call was then up to date (rule 7). Reports
    /// [`Outcome::Busy`] if that cannot be established.
    ///
    /// Pass an `offset` of 0 to read only committed state.
    pub fn confirm(&mut self, step: &mut Step<'_, S, T>, to: T, offset: Offset) {
        let mut waiter = Waiter {
            last: 0,
            round: 1,
            to,
            outcomes: vec![(0, Outcome::Done)],
            wants_positions: false,
        };
        match self.as_owner_mut().filter(|owner| owner.is_available()) {
            Some(owner) => {
                let blocking = owner
                    .replica
                    .blocking_reads(owner.committed.unwrap_or_default());
                waiter.last = blocking.last().map_or(offset, |(_, last)| last.max(offset));
                waiter.round = owner.request_confirmation(step);
                owner.wait(step, waiter);
            }
            None => step.out.push(waiter.abandon()),
        }
    }

    /// Reports [`Outcome::Done`] to `to` once the operation at `offset` has committed and is on the
    /// disks of [`Members::min_replicas`] nodes, or [`Outcome::Unknown`] after 5 s. A diskless node
    /// counts as having it on disk.
    pub fn wait_for_disks(&mut self, step: &mut Step<'_, S, T>, to: T, offset: Offset) {
        if let Some(owner) = self.opened_mut() {
            owner.flushes.add(step.now, to, offset);
            owner.expedite_backfill(step, offset);
            owner.commit(step);
        } else {
            self.wait(step, to, vec![(offset, Outcome::Unknown)], false);
        }
    }

    /// Returns whether this node is the owner and no follower still needs to learn of deletions
    /// from a snapshot. Only then may the [horizon](StateMachine::horizon) advance.
    pub fn may_advance_horizon(&self) -> bool {
        self.as_owner().is_some_and(Owner::are_replicas_complete)
    }

    // ---- Map, membership and time ---------------------------------------------------------------

    /// Adopts the partition's latest entry, and performs any work that is due. Call this whenever
    /// the entry, the members or the ring change.
    pub fn update(&mut self, step: &mut Step<'_, S, T>, entry: &Arc<Entry>) {
        // A proposal carries the entry version, so the map ignores it once the entry has changed.
        if self.entry != *entry {
            self.proposal = None;
        }
        self.entry = Arc::clone(entry);
        // A newer epoch deposes the previous owner, whether that is this node or another.
        if self.fencing.observe_epoch(step, entry.epoch) {
            self.local.stop_following();
            self.stop_owning(step);
        }
        // The map may still name this node as the owner after a token has revealed a newer epoch.
        let is_me = |owner: &ringpost_map::Owner| {
            owner.process == self.me && self.fencing.is_latest(entry.epoch)
        };
        let Some(me) = entry.owner.filter(is_me).map(|owner| owner.incarnation) else {
            self.stop_owning(step);
            return self.tick(step);
        };
        match self.role {
            // The node was removed and has rejoined, but the entry names its old incarnation.
            _ if step.me.is_some_and(|incarnation| incarnation != me) => self.stop_owning(step),
            // A process takes no role before it has joined the map (rule 5).
            Role::Follower | Role::Rebuilding(_) if step.me.is_none() => {}
            Role::Follower | Role::Rebuilding(_) if entry.is_in_sync(me) => {
                let is_loss = entry.loss == Some(entry.epoch);
                let replica = self.local.take_for_owner(step.now, is_loss);
                let sync = self.local.journal.as_ref().map(|(journal, _)| journal.sync);
                self.role = Role::Owner(Box::new(Owner::new(me, entry, replica, sync)));
            }
            Role::Follower => self.role = Role::Rebuilding(Box::new(Rebuild::new())),
            Role::Rebuilding(_) | Role::Owner(_) => {}
        }
        if let Role::Owner(owner) = &mut self.role {
            owner.set_required(entry, self.proposal.as_ref().map(|proposal| &proposal.kind));
        }
        self.tick(step);
    }

    /// Switches to a new process generation. The map treats this as a restart, and holds a new
    /// election.
    pub(super) fn set_process(&mut self, step: &mut Step<'_, S, T>, me: Process) {
        self.stop_owning(step);
        self.me = me;
    }

    /// Drops the replicas when this node joins another cluster, whose epochs must never be compared
    /// with theirs. A node with a disk does this only if they are empty.
    pub(super) fn leave_cluster(&mut self, step: &mut Step<'_, S, T>) {
        self.stop_owning(step);
        self.local.stop_following();
        (self.local.current, self.local.former) = (None, None);
    }

    /// Performs any work that is due. Call this every 250 ms unless the partition
    /// [is settled](Self::is_settled).
    pub fn tick(&mut self, step: &mut Step<'_, S, T>) {
        if matches!(self.role, Role::Follower) {
            self.local.schedule_backfill(step, &self.entry);
            self.report_leftover(step);
        }
        self.advance(step);
    }

    /// Handles a new connection to a node. Messages on the old one may have been lost.
    pub fn connected(&mut self, step: &mut Step<'_, S, T>, node: Process) {
        match &mut self.role {
            Role::Follower => _ = self.local.end_transfer(node),
            Role::Rebuilding(rebuild) => rebuild.connected(node),
            Role::Owner(owner) => owner.connected(step.now, node),
        }
        self.advance(step);
    }

    /// Requests the next chunk of a backfill. Returns `false` if none is needed from this node
    /// anymore.
    pub fn next_chunk(&mut self, step: &mut Step<'_, S, T>, from: Process) -> bool {
        self.local.next_chunk(step, from)
    }

    /// Aborts the transfer from an unresponsive node. A later tick starts another if necessary.
    pub fn abort_transfer(&mut self, from: Process) {
        self.local.abort_transfer(from);
    }

    /// Steps down to follower, and abandons any pending proposal.
    fn stop_owning(&mut self, step: &mut Step<'_, S, T>) {
        if let Role::Owner(owner) = std::mem::replace(&mut self.role, Role::Follower) {
            self.local.current = Some(owner.stop(step));
        }
        self.proposal = None;
    }

    /// Asks the owner for permission to drop a replica that is neither listed nor desired.
    fn report_leftover(&mut self, step: &mut Step<'_, S, T>) {
        let is_unlisted = step.me.is_some_and(|me| !self.entry.lists(me));
        let is_leftover =
            is_unlisted && !step.desired().contains(&self.me) && !self.has_desired_role(step);
        let is_due = self
            .leftover_reported_ms
            .is_none_or(|last| step.now >= last + LEFTOVER_MS);
        if let Some(owner) = self
            .owner()
            .filter(|_| is_leftover && is_due && step.are_desired_in_sync(&self.entry))
        {
            self.leftover_reported_ms = Some(step.now);
            step.send(owner, ReplicaMessage::Leftover);
        }
    }

    /// Drives an owner or a rebuilding owner, and proposes the resulting entry change.
    fn advance(&mut self, step: &mut Step<'_, S, T>) {
        let new_kind = match &mut self.role {
            Role::Follower => return,
            // A rebuilding owner must not modify its replica while its proposal is pending.
            Role::Rebuilding(_) if self.proposal.is_some() => None,
            Role::Rebuilding(rebuild) => {
                rebuild.advance(step, &self.entry, &mut self.fencing, &mut self.local)
            }
            Role::Owner(owner) => owner.advance(step, &self.entry, &mut self.fencing),
        };
        self.propose(step, new_kind);
    }

    /// Resends the pending proposal if that is due, or submits `new_kind` if none is pending.
    fn propose(&mut self, step: &mut Step<'_, S, T>, new_kind: Option<EntryChangeKind>) {
        if !step.has_quorum {
            return;
        }
        let kind = match (&self.proposal, new_kind) {
            (Some(open), _) if step.now >= open.sent_ms + PROPOSE_MS => open.kind.clone(),
            (None, Some(new_kind)) => new_kind,
            _ => return,
        };
        if let Role::Owner(owner) = &mut self.role {
            owner.set_required(&self.entry, Some(&kind));
        }
        step.out
            .push(Output::Propose(self.entry.change(self.id, kind.clone())));
        let sent_ms = step.now;
        self.proposal = Some(Proposal { kind, sent_ms });
    }

    // ---- Peer messages --------------------------------------------------------------------------

    /// Handles a peer's message. Each peer's messages must be passed in the order they were sent.
    pub fn receive(&mut self, step: &mut Step<'_, S, T>, from: Process, message: MessageOf<S>) {
        match message {
            ReplicaMessage::Follow(follow) => {
                if self.accept_token(step, from, follow.token) {
                    self.local.follow(step, from, &follow);
                    self.local.schedule_backfill(step, &self.entry);
                }
            }
            ReplicaMessage::Query { token, after } => {
                if self.accept_token(step, from, token) {
                    let report = self.local.report(token.attempt, after);
                    step.send(from, ReplicaMessage::Report(Box::new(report)));
                }
            }
            ReplicaMessage::Drop(token) => {
                // A node that is draining for a restart keeps its replicas, because the ring will
                // assign them to it again when it returns.
                if self.accept_token(step, from, token) && !step.is_restarting() {
                    (self.local.current, self.local.former) = (None, None);
                }
            }
            ReplicaMessage::Append {
                attempt,
                before,
                committed,
                operations,
            } => {
                if !self
                    .local
                    .append(step, from, attempt, before, committed, &operations)
                {
                    step.send(from, ReplicaMessage::Rejected { attempt });
                }
            }
            ReplicaMessage::Confirm { attempt, round } => {
                let response = match self.local.followed(from, attempt) {
                    Some(_) => ReplicaMessage::Confirmed { attempt, round },
                    None => ReplicaMessage::Rejected { attempt },
                };
                step.send(from, response);
            }
            ReplicaMessage::Flush { attempt, offset } => {
                if self
                    .local
                    .followed(from, attempt)
                    .is_some_and(|replica| replica.end() >= offset)
                {
                    let to = Some(from);
                    step.out.push(Output::Flush {
                        to,
                        attempt,
                        offset,
                    });
                }
            }
            ReplicaMessage::Snapshot(Some(chunk)) => self.local.add_chunk(step, from, *chunk),
            ReplicaMessage::Snapshot(None) => _ = self.local.end_transfer(from),
            ReplicaMessage::BackfillNow { attempt } => {
                self.local.backfill_now(from, attempt);
                self.local.schedule_backfill(step, &self.entry);
            }
            ReplicaMessage::Recall {
                id,
                after,
                is_first,
            } => {
                let report = self.local.recall(step, id, after, is_first);
                step.send(from, ReplicaMessage::Recalled(Box::new(report)));
            }
            ReplicaMessage::Recalled(report) => {
                self.local.add_recalled(step, from, &report);
                self.local.schedule_backfill(step, &self.entry);
            }
            ReplicaMessage::Fetch { attempt, id, start } => match self.as_owner_mut() {
                Some(owner) => owner.send_chunk(step, from, attempt, id, start),
                None => step.send(from, ReplicaMessage::Snapshot(None)),
            },
            response @ (ReplicaMessage::Acked { .. }
            | ReplicaMessage::Confirmed { .. }
            | ReplicaMessage::Flushed { .. }
            | ReplicaMessage::Rejected { .. }
            | ReplicaMessage::Report(_)
            | ReplicaMessage::Leftover) => self.handle_response(step, from, response),
        }
    }

    /// Handles a message addressed to the owner. A former owner ignores it.
    fn handle_response(
        &mut self,
        step: &mut Step<'_, S, T>,
        from: Process,
        response: MessageOf<S>,
    ) {
        match (&mut self.role, response) {
            (
                Role::Owner(owner),
                ReplicaMessage::Acked {
                    attempt,
                    offset,
                    tail,
                },
            ) => {
                if owner.handle_ack(step.now, from, attempt, offset, tail) {
                    return owner.commit(step);
                }
            }
            (Role::Owner(owner), ReplicaMessage::Confirmed { attempt, round }) => {
                owner.handle_confirmed(step.now, from, attempt, round);
                return owner.commit(step);
            }
            (Role::Owner(owner), ReplicaMessage::Flushed { attempt, offset }) => {
                owner
                    .flushes
                    .flushed((from != self.me).then_some(from), attempt, offset);
                return owner.commit(step);
            }
            (Role::Owner(owner), ReplicaMessage::Rejected { attempt }) => {
                owner.handle_rejection(from, attempt);
            }
            (Role::Owner(owner), ReplicaMessage::Leftover) => {
                return owner.release(step, &self.entry, &mut self.fencing, from);
            }
            (Role::Owner(owner), ReplicaMessage::Report(report)) => {
                let better = owner.handle_report(step.now, from, &report);
                self.propose(step, better.map(EntryChangeKind::HandOver));
            }
            (Role::Rebuilding(rebuild), ReplicaMessage::Report(report)) => {
                rebuild.handle_report(from, *report);
            }
            _ => return,
        }
        self.advance(step);
    }

    /// Validates a fencing token, and responds with `Rejected` if it is invalid. A node that
    /// accepts a token steps down as the owner, and no longer accepts messages from earlier
    /// attempts.
    fn accept_token(
        &mut self,
        step: &mut Step<'_, S, T>,
        from: Process,
        token: FencingToken,
    ) -> bool {
        let is_own_epoch = token.epoch == self.entry.epoch && self.owner() == Some(self.me);
        let is_accepted = !is_own_epoch && self.fencing.accept(step, token);
        if is_accepted {
            self.stop_owning(step);
            self.local.stop_following();
        } else {
            let attempt = token.attempt;
            step.send(from, ReplicaMessage::Rejected { attempt });
        }
        is_accepted
    }
}

/// The log of a partition that this node serves. The trait hides the waiter type of [`Writer`] from
/// application code.
pub trait Log<S: StateMachine> {
    /// Returns the owner's replica, which includes uncommitted operations.
    fn replica(&self) -> &Replica<S>;

    /// Returns the offset of the last committed operation.
    fn committed(&self) -> Offset;

    /// Applies an operation, sends it to the followers, and returns its offset. Call
    /// [`Self::commit`] after the last one.
    fn append(&mut self, operation: &S::Operation) -> Offset;

    /// Commits the operations that are not waiting for a follower or a disk.
    fn commit(&mut self);
}

/// Appends operations during one [`Step`].
#[derive(Debug)]
pub struct Writer<'a, 's, S: StateMachine, T> {
    owner: &'a mut Owner<S, T>,
    step: &'a mut Step<'s, S, T>,
}

impl<S: StateMachine, T> Log<S> for Writer<'_, '_, S, T> {
    fn replica(&self) -> &Replica<S> {
        &self.owner.replica
    }

    fn committed(&self) -> Offset {
        self.owner
            .committed
            .expect("a writer's owner has opened its partition")
    }

    fn append(&mut self, operation: &S::Operation) -> Offset {
        self.owner.append(self.step, operation)
    }

    fn commit(&mut self) {
        self.owner.commit(self.step);
    }
}
