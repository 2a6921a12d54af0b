//! The replication state machine for one partition on one node.
//!
//! The partition's map entry determines whether the node is a follower, the owner, or a rebuilding
//! owner. This module handles transitions between these roles, dispatches incoming messages, and
//! retries proposals until the entry changes.

use std::sync::Arc;

use ringpost_base::error::Outcome;
use ringpost_base::id::StreamKey;
use ringpost_chat::{
    Budget, Journal, JournalRecord, Key, Millis, Offset, Operation, PartitionLog, Position,
    Process, Resume, Resumed, Value, Version, Versioned,
};
use ringpost_cluster::map::{Entry, EntryChangeKind};
use ringpost_cluster::ring::PartitionId;

use super::fencing::Fencing;
use super::member_log::MemberLog;
use super::message::{Command, ReplicaMessage};
use super::owner::Owner;
use super::rebuild::Rebuild;
use super::replica::LocalReplicas;
use super::step::{Members, Output, Step};
use super::waiters::Waiter;

/// Interval at which a proposal is repeated until the entry has changed.
const PROPOSE_MS: Millis = 500;
/// Interval at which a node reminds the owner that it has a replica which is no longer needed.
const LEFTOVER_MS: Millis = 2000;

/// What a node is for a partition.
#[derive(Debug)]
enum Role<T> {
    /// Follows the owner or waits for one, with or without a replica.
    Follower,
    /// Owns the partition without being in sync, and looks for what is left of it.
    Rebuilding(Box<Rebuild>),
    /// Orders the operations, and serves readers.
    Owner(Box<Owner<T>>),
}

/// A change of the entry that this node has asked for. The map may apply it at any time until the
/// entry has another version, so the owner must treat the proposed replicas as required until then.
#[derive(Debug)]
struct Proposal {
    kind: EntryChangeKind,
    sent_ms: Millis,
}

/// The state machine of one node for one partition.
///
/// It reads no clock and sends nothing. Each call that can change it gets a [`Step`], which has the
/// time and the members, and collects the [`Output`]s. `T` identifies a sender that waits for the
/// outcome of its messages.
#[derive(Debug)]
pub struct Partition<T> {
    id: PartitionId,
    me: Process,
    /// What this node's map says about the partition.
    entry: Arc<Entry>,
    fencing: Fencing,
    role: Role<T>,
    proposal: Option<Proposal>,
    local: LocalReplicas,
    /// When this node has last told the owner of its leftover replica.
    leftover_reported_ms: Option<Millis>,
}

impl<T> Partition<T> {
    /// Creates a partition about which this node knows nothing. Its replicas count against
    /// `budget`.
    pub fn new(id: PartitionId, me: Process, budget: Arc<Budget>) -> Self {
        Self {
            id,
            me,
            entry: Arc::default(),
            fencing: Fencing::default(),
            role: Role::Follower,
            proposal: None,
            local: LocalReplicas::new(budget),
            leftover_reported_ms: None,
        }
    }

    /// Keeps all replicas on disk from now on. `replicas` are those of an earlier process, the
    /// oldest first.
    pub fn attach_journal(&mut self, journal: &Arc<Journal>, mut replicas: Vec<PartitionLog>) {
        self.local.journal = Some((Arc::clone(journal), self.id));
        self.local.current = replicas.pop().map(Box::new);
        let former = replicas
            .into_iter()
            .max_by_key(|replica| replica.extent.rank());
        self.local.former = former.map(Box::new);
    }

    /// Reports that the disk now has all changes that were in the journal when this partition gave
    /// the [`Output::AwaitDisk`] with this position.
    pub fn written(&mut self, step: &mut Step<'_, T>, through: Position) {
        match &mut self.role {
            Role::Owner(owner) => owner.written(step, through),
            Role::Rebuilding(rebuild) => {
                rebuild.written(through);
                self.advance(step);
            }
            Role::Follower => {}
        }
    }

    /// Returns the partition's replicas as records of about `part_bytes` each, which replace all
    /// its earlier records; see [`Journal::checkpoint`].
    pub fn checkpoint(&self, now: Millis, clock: u64, part_bytes: usize) -> Vec<JournalRecord> {
        let Some((journal, id)) = &self.local.journal else {
            return Vec::new();
        };
        journal.checkpoint(*id, self.all_replicas(), now, clock, part_bytes)
    }

    // ---- state ---------------------------------------------------------------------------------

    /// Returns what this node's map says about the partition.
    pub fn entry(&self) -> &Arc<Entry> {
        &self.entry
    }

    /// Returns this node's replica, in whichever role the node is.
    pub fn replica(&self) -> Option<&PartitionLog> {
        let owned = self.as_owner().map(|owner| &*owner.replica);
        owned.or(self.local.current.as_deref())
    }

    /// Returns this node's replica, and the former one that stays until that is complete.
    pub fn all_replicas(&self) -> impl Iterator<Item = &PartitionLog> {
        self.replica()
            .into_iter()
            .chain(self.local.former.as_deref())
    }

    fn as_owner(&self) -> Option<&Owner<T>> {
        match &self.role {
            Role::Owner(owner) => Some(owner),
            _ => None,
        }
    }

    fn as_owner_mut(&mut self) -> Option<&mut Owner<T>> {
        match &mut self.role {
            Role::Owner(owner) => Some(owner),
            _ => None,
        }
    }

    /// Returns the owner's state, if this node is the owner and has opened the partition.
    fn opened_mut(&mut self) -> Option<&mut Owner<T>> {
        self.as_owner_mut()
            .filter(|owner| owner.committed.is_some())
    }

    /// Returns the replica and the last offset that readers may see, if this node has opened the
    /// partition. Another node may have become the owner without this one knowing, so an answer
    /// that has to be up to date needs [`Self::confirm`].
    pub fn served(&self) -> Option<(&PartitionLog, Offset)> {
        let owner = self.as_owner()?;
        Some((&owner.replica, owner.committed?))
    }

    /// Returns true if this node is in sync and owns the partition, as far as it knows.
    pub fn is_owner(&self) -> bool {
        self.as_owner().is_some()
    }

    /// Returns true if this node has asked the map for another owner, and has not seen the result
    /// yet.
    pub fn has_proposed_handoff(&self) -> bool {
        let kind = self.proposal.as_ref().map(|proposal| &proposal.kind);
        matches!(kind, Some(EntryChangeKind::HandOver(_)))
    }

    /// Returns the owner according to this node's map.
    pub fn owner(&self) -> Option<Process> {
        self.entry.owner.map(|owner| owner.process)
    }

    /// Returns true if the partition has no live owner that is in sync, or this node owns it and
    /// lacks in-sync replicas.
    pub fn is_under_replicated(&self, members: &Members<'_>) -> bool {
        let live = self
            .entry
            .in_sync()
            .filter(|replica| members.is_incarnation_live(replica.incarnation));
        !self.has_owner(members) || (self.is_owner() && live.count() < members.desired().len())
    }

    /// Returns true if the map gives an owner that lives and is in sync.
    pub fn has_owner(&self, members: &Members<'_>) -> bool {
        self.entry.owner.is_some_and(|owner| {
            members.is_live(owner.process) && self.entry.is_in_sync(owner.incarnation)
        })
    }

    /// Returns true if nothing is due until a message, a connection, or a change of the members or
    /// the map arrives.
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

    /// Returns true if this node has the role that the ring gives it: owner, in-sync follower, or
    /// no replica. A node that drains for a restart keeps its replicas as they are, and need not
    /// complete any.
    pub fn has_desired_role(&self, members: &Members<'_>) -> bool {
        let is_in_sync = members.me.is_some_and(|me| self.entry.is_in_sync(me));
        match members.desired().iter().position(|node| *node == self.me) {
            None if members.is_restarting() => !self.is_owner(),
            None => self.all_replicas().next().is_none(),
            Some(0) => self.served().is_some(),
            Some(_) => is_in_sync || members.is_restarting(),
        }
    }

    /// Returns true if the partition is served with a temporary replica, and this node has nothing
    /// to catch up on now.
    pub fn awaits_repair(&self, members: &Members<'_>) -> bool {
        let is_caught_up = if members.me.is_some_and(|me| self.entry.is_in_sync(me)) {
            !self.is_owner() || self.served().is_some()
        } else {
            self.local.is_backfill_delayed() || !members.desired().contains(&self.me)
        };
        is_caught_up && self.has_owner(members) && self.entry.temp_replicas().next().is_some()
    }

    /// Returns true if this node cannot stop yet: it owns the partition, or has a replica that
    /// others still have to take over.
    pub fn is_needed(&self, members: &Members<'_>) -> bool {
        let is_listed = members.me.is_some_and(|me| self.entry.lists(me));
        // Too few nodes stay for `--min-copies`, so the map keeps listing this replica.
        let stays_listed = members.are_desired_in_sync(&self.entry)
            && members.desired().len() < members.min_copies.min(2);
        let has_data =
            !members.is_restarting() && self.all_replicas().any(|replica| !replica.is_empty());
        self.is_owner() || if is_listed { !stays_listed } else { has_data }
    }

    // ---- clients -------------------------------------------------------------------------------

    /// Returns the offset from which a client reads on, or `None` if this node cannot tell now; see
    /// [`PartitionLog::resume`].
    pub fn subscribe(
        &self,
        now: Millis,
        stream: &StreamKey,
        from: Resume,
        is_reader: bool,
    ) -> Option<Resumed> {
        let (replica, committed) = self.served()?;
        // An uncommitted removal may be undone by a failover. A reader that began now would then
        // have skipped these messages.
        if replica
            .uncommitted_removals(committed)
            .any(|(of, _)| of == stream)
        {
            return None;
        }
        let from = from
            .position()
            .map_or(from, |at| Resume::After(replica.with_epoch(at)));
        let is_ahead = |at: Position| {
            if replica.history().contains(at) {
                return at.offset > committed;
            }
            // An unknown position with a later epoch is either from another cluster, or from an
            // owner that has replaced this one without its knowledge. Only a recent confirmation by
            // the followers rules out the second case.
            at.epoch > self.entry.epoch && !self.as_owner().is_some_and(|owner| owner.is_fresh(now))
        };
        (!from.position().is_some_and(is_ahead))
            .then(|| replica.resume(stream, from, committed, is_reader))
    }

    /// Asks the followers whether this node is still the owner, so that [`Self::subscribe`] can
    /// soon judge a position of a later epoch.
    pub fn refresh(&mut self, step: &mut Step<'_, T>) {
        if let Some(owner) = self
            .as_owner_mut()
            .filter(|owner| owner.is_available() && !owner.is_fresh(step.now))
        {
            owner.request_confirmation(step);
        }
    }

    /// Returns the replica and the number of replicas that a new message will have, if this node
    /// accepts messages now.
    pub fn accepting(&self) -> Option<(&PartitionLog, usize)> {
        let owner = self.as_owner()?;
        Some((&owner.replica, owner.accepting()?))
    }

    /// Applies an operation and sends it to the followers. Returns its offset, or `None` if this
    /// node does not serve the partition.
    pub fn append(&mut self, step: &mut Step<'_, T>, operation: &Operation) -> Option<Offset> {
        let owner = self.opened_mut()?;
        let offset = owner.append(step, operation);
        owner.commit(step);
        Some(offset)
    }

    /// Like [`Self::append`], for several operations. It tries to commit only after the last one.
    pub fn append_all(&mut self, step: &mut Step<'_, T>, operations: &[Operation]) {
        if let Some(owner) = self.opened_mut() {
            for operation in operations {
                owner.append(step, operation);
            }
            owner.commit(step);
        }
    }

    /// Returns the recent changes of members, if this node is the owner.
    pub(super) fn member_log(&self) -> Option<&MemberLog> {
        self.as_owner().map(|owner| &owner.member_log)
    }

    /// Forgets old changes of members. Returns true if some are left.
    pub fn expire_member_log(&mut self, now: Millis) -> bool {
        self.as_owner_mut().is_some_and(|owner| {
            owner.member_log.expire(now);
            !owner.member_log.is_empty()
        })
    }

    /// Tells a sender the outcomes of its messages, once the accepted ones are committed. Each
    /// outcome comes with the offset of its message, or with 0 if that was refused. A final refusal
    /// may depend on any operation so far, so it waits until all are committed and the followers
    /// have confirmed this owner (rule 7).
    pub fn wait(&mut self, step: &mut Step<'_, T>, to: T, outcomes: Vec<(Offset, Outcome)>) {
        self.wait_with(step, to, outcomes, false);
    }

    /// Like [`Self::wait`]. With `wants_positions`, `to` is also told where its messages are.
    pub(super) fn wait_with(
        &mut self,
        step: &mut Step<'_, T>,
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

    /// Tells `to` one outcome: [`Outcome::Done`] once all required replicas have said that they
    /// know no later owner, or else [`Outcome::Busy`]. After `Done`, the state that this node has
    /// served at any time since this call was up to date (rule 7).
    pub fn confirm(&mut self, step: &mut Step<'_, T>, to: T) {
        let mut waiter = Waiter {
            last: 0,
            round: 1,
            to,
            outcomes: vec![(0, Outcome::Done)],
            wants_positions: false,
        };
        match self.as_owner_mut().filter(|owner| owner.is_available()) {
            Some(owner) => {
                let removals = owner
                    .replica
                    .uncommitted_removals(owner.committed.unwrap_or_default());
                waiter.last = removals.last().map_or(0, |(_, offset)| offset);
                waiter.round = owner.request_confirmation(step);
                owner.wait(step, waiter);
            }
            None => step.out.push(waiter.abandon()),
        }
    }

    /// Changes a keyed entry under a new version. A tombstone also removes the committed messages
    /// that it is about. Returns the offset of the operation and the version, or `None` if this
    /// node does not serve the partition.
    pub fn put(
        &mut self,
        step: &mut Step<'_, T>,
        stream: &StreamKey,
        key: Key,
        value: Value,
    ) -> Option<(Offset, Version)> {
        let (replica, committed) = self.served()?;
        let version = replica.next_version(step.clock);
        let operation = Operation::Put {
            stream: stream.clone(),
            key,
            state: Versioned { version, value },
            through: committed,
        };
        Some((self.append(step, &operation)?, version))
    }

    /// Tells `to` one outcome: [`Outcome::Done`] once the operation at `offset` is committed and on
    /// the disks of [`Members::min_copies`] nodes, or [`Outcome::Unknown`] after 5 s. A node
    /// without a disk counts as having it there.
    pub fn wait_for_disks(&mut self, step: &mut Step<'_, T>, to: T, offset: Offset) {
        if let Some(owner) = self.opened_mut() {
            owner.flushes.add(step.now, to, offset);
            owner.expedite_backfill(step, offset);
            owner.commit(step);
        } else {
            self.wait(step, to, vec![(offset, Outcome::Unknown)]);
        }
    }

    /// Returns true if this node is the owner, and no follower still has to fetch tombstones.
    pub fn may_purge_tombstones(&self) -> bool {
        self.as_owner().is_some_and(Owner::are_replicas_complete)
    }

    /// Records that every node with members of this room has its messages up to `through`. Returns
    /// true if this is new.
    pub fn mark_delivered(&mut self, room: &StreamKey, through: Offset) -> bool {
        let owner = self.as_owner_mut();
        owner.is_some_and(|owner| owner.replica.mark_delivered(room, through))
    }

    // ---- the map, time and members -------------------------------------------------------------

    /// Takes the partition's entry from this node's newest map, and does the work that is due. Call
    /// it when the entry, the members or the ring have changed.
    pub fn update(&mut self, step: &mut Step<'_, T>, entry: &Arc<Entry>) {
        // A proposal names the version of the entry, so the map ignores it once the entry has
        // changed.
        if self.entry != *entry {
            self.proposal = None;
        }
        self.entry = Arc::clone(entry);
        // A newer epoch ends both the following of the old owner and this node's own epoch.
        if self.fencing.observe_epoch(step, entry.epoch) {
            self.local.stop_following();
            self.stop_owning(step);
        }
        // The map may still name this node as the owner after a command has shown it a newer epoch.
        let is_me = |owner: &ringpost_cluster::map::Owner| {
            owner.process == self.me && self.fencing.is_latest(entry.epoch)
        };
        let Some(me) = entry.owner.filter(is_me).map(|owner| owner.incarnation) else {
            self.stop_owning(step);
            return self.tick(step);
        };
        match self.role {
            // The node was removed and has joined again as a new incarnation. The entry names its
            // old incarnation.
            _ if step.me.is_some_and(|incarnation| incarnation != me) => self.stop_owning(step),
            // A process takes no role before it has joined the map (rule 5).
            Role::Follower | Role::Rebuilding(_) if step.me.is_none() => {}
            Role::Follower | Role::Rebuilding(_) if entry.is_in_sync(me) => {
                let is_loss = entry.loss == Some(entry.epoch);
                let replica = self.local.take_for_owner(step.now, is_loss);
                let is_strict = self
                    .local
                    .journal
                    .iter()
                    .any(|(journal, _)| journal.is_strict);
                self.role = Role::Owner(Box::new(Owner::new(me, entry, replica, is_strict)));
            }
            Role::Follower => self.role = Role::Rebuilding(Box::new(Rebuild::new())),
            Role::Rebuilding(_) | Role::Owner(_) => {}
        }
        if let Role::Owner(owner) = &mut self.role {
            owner.set_required(entry, self.proposal.as_ref().map(|proposal| &proposal.kind));
        }
        self.tick(step);
    }

    /// Continues under a new generation of this process. To the map that looks like a restart, so
    /// the partition gets a new election.
    pub(super) fn set_process(&mut self, step: &mut Step<'_, T>, me: Process) {
        self.stop_owning(step);
        self.me = me;
    }

    /// Drops the replicas, because this node joins another cluster, whose epochs must never be
    /// compared with theirs. A node with a disk does that only if they are empty.
    pub(super) fn leave_cluster(&mut self, step: &mut Step<'_, T>) {
        self.stop_owning(step);
        self.local.stop_following();
        (self.local.current, self.local.former) = (None, None);
    }

    /// Does the work that is due. Call it every 250 ms, unless the partition [is
    /// settled](Self::is_settled).
    pub fn tick(&mut self, step: &mut Step<'_, T>) {
        if matches!(self.role, Role::Follower) {
            self.local.schedule_backfill(step, &self.entry);
            self.report_leftover(step);
        }
        self.advance(step);
    }

    /// Handles a new connection to a node. Messages on the old connection may be lost.
    pub fn connected(&mut self, step: &mut Step<'_, T>, node: Process) {
        match &mut self.role {
            Role::Follower => _ = self.local.end_transfer(node),
            Role::Rebuilding(rebuild) => rebuild.connected(node),
            Role::Owner(owner) => owner.connected(step.now, node),
        }
        self.advance(step);
    }

    /// Requests the next chunk of what the replica lacks. Returns false if none is wanted from this
    /// node any more.
    pub fn next_chunk(&mut self, step: &mut Step<'_, T>, from: Process) -> bool {
        self.local.next_chunk(step, from)
    }

    /// Ends the transfer from a node that sends no chunks. A later tick begins another one if it is
    /// still needed.
    pub fn abort_transfer(&mut self, from: Process) {
        self.local.abort_transfer(from);
    }

    /// Becomes a follower without an owner.
    fn stop_owning(&mut self, step: &mut Step<'_, T>) {
        if let Role::Owner(owner) = std::mem::replace(&mut self.role, Role::Follower) {
            self.local.current = Some(owner.stop(step));
        }
        self.proposal = None;
    }

    /// Asks the owner whether this node may drop its replica, if neither the entry nor the ring
    /// wants it.
    fn report_leftover(&mut self, step: &mut Step<'_, T>) {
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

    /// Continues the work of an owner or a rebuilding owner, and proposes the change of the entry
    /// that results.
    fn advance(&mut self, step: &mut Step<'_, T>) {
        let new_kind = match &mut self.role {
            Role::Follower => return,
            // While its proposal is open, a rebuilding owner must not change the replica that it
            // has proposed.
            Role::Rebuilding(_) if self.proposal.is_some() => None,
            Role::Rebuilding(rebuild) => {
                rebuild.advance(step, &self.entry, &mut self.fencing, &mut self.local)
            }
            Role::Owner(owner) => owner.advance(step, &self.entry, &mut self.fencing),
        };
        self.propose(step, new_kind);
    }

    /// Repeats the open proposal if that is due, or else makes a new one.
    fn propose(&mut self, step: &mut Step<'_, T>, new_kind: Option<EntryChangeKind>) {
        if !step.has_majority {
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

    // ---- other nodes ---------------------------------------------------------------------------

    /// Handles a message from another node. Messages from one node must come in the order in which
    /// it sent them.
    pub fn receive(&mut self, step: &mut Step<'_, T>, from: Process, message: ReplicaMessage) {
        match message {
            ReplicaMessage::Follow(follow) => {
                if self.accept_command(step, from, follow.command) {
                    self.local.follow(step, from, &follow);
                    self.local.schedule_backfill(step, &self.entry);
                }
            }
            ReplicaMessage::Query { command, after } => {
                if self.accept_command(step, from, command) {
                    let report = self.local.report(command.attempt, after);
                    step.send(from, ReplicaMessage::Report(Box::new(report)));
                }
            }
            ReplicaMessage::Drop(command) => {
                // A node that drains for a restart keeps its replicas, because the ring wants them
                // again when it is back.
                if self.accept_command(step, from, command) && !step.is_restarting() {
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

    /// Handles a message to the owner. A node that no longer owns the partition ignores it.
    fn handle_response(&mut self, step: &mut Step<'_, T>, from: Process, response: ReplicaMessage) {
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

    /// Returns true if this node accepts a command, and refuses the command otherwise. After
    /// accepting a command, the node is no longer an owner, and accepts no message that belongs to
    /// an earlier command.
    fn accept_command(&mut self, step: &mut Step<'_, T>, from: Process, command: Command) -> bool {
        let is_own_epoch = command.epoch == self.entry.epoch && self.owner() == Some(self.me);
        let is_accepted = !is_own_epoch && self.fencing.accept(step, command);
        if is_accepted {
            self.stop_owning(step);
            self.local.stop_following();
        } else {
            let attempt = command.attempt;
            step.send(from, ReplicaMessage::Rejected { attempt });
        }
        is_accepted
    }
}
