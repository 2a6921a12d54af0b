//! A node's part in one partition: its copy, its promises, and its role as follower, candidate or owner.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::sync::Arc;

use super::member_log::MemberLog;
use super::message::{Configuration, Replica, ReplicaMessage, Report, SnapshotChunk};
use super::owner::{Owner, Waiter};
use super::snapshot::{IncomingSnapshot, OutgoingSnapshot};
use super::step::{LocalDisk, Members, Output, Step};
use super::transfers::{ChunkWish, Purpose};
use crate::error::Outcome;
use crate::id::StreamKey;
use crate::ring::PartitionId;
use crate::store::{
    Ballot, Branch, Budget, Changes, Journal, Key, MayForget, Millis, Offset, Operation,
    PartitionLog, Position, Process, Resume, ResumePoint, Resumed, Value, Version, Versioned,
};

/// Time that a candidate waits for silent members before it opens the partition, if it needs nothing from them.
const CAMPAIGN_MS: Millis = 1500;
/// Time that a candidate waits for silent members that may have messages which it lacks. A dead member is noticed earlier.
const CAMPAIGN_MAX_MS: Millis = 5000;
/// Time that a node leaves the take-over to another node before it campaigns itself.
const YIELD_MS: Millis = 6000;
/// Time that a follower waits for the news of a live owner before it passes the configuration on, and between repeats.
const PASS_MS: Millis = 400;
/// Least round of a root that begins without any knowledge of a past that absent members may have. Roots are ordered by their
/// rounds, and that of the past need not be 1. Each change of a configuration takes a round, so few partitions ever get here.
const LATE_ROOT_ROUND: u32 = 1 << 20;

/// What a node is for a partition.
#[derive(Debug)]
enum Role<T> {
    /// Follows an owner or waits for one, with or without a copy.
    Follower,
    /// Asks all live members for permission to take over.
    Candidate(Box<Candidate>),
    /// Orders the operations, and serves readers.
    Owner(Box<Owner<T>>),
}

/// What a candidate has collected in its campaign.
#[derive(Debug, Default)]
struct Candidate {
    /// Start of the wait for silent members.
    since: Millis,
    /// Reports of members that have no more than this node.
    reports: BTreeMap<Process, Report>,
    /// Members that still follow an owner which this node considers dead. They are asked again.
    refusals: BTreeSet<Process>,
    /// Copies of other members, to be merged when this node opens the partition.
    copies: Vec<PartitionLog>,
}

/// The configuration that a follower passes on to another node.
#[derive(Debug, Clone, Copy)]
struct Passed {
    to: Process,
    ballot: Ballot,
    /// Start of the wait for an answer.
    at: Millis,
}

/// The state machine of one node for one partition.
///
/// It reads no clock and sends nothing. Each call that can change it gets a [`Step`], which has the time and the members,
/// and collects the [`Output`]s. `T` identifies a sender that waits for the outcome of its messages.
#[derive(Debug)]
pub struct Partition<T> {
    me: Process,
    budget: Arc<Budget>,
    /// The journal for the disk, if there is one, and the partition's id.
    journal: Option<(Arc<Journal>, PartitionId)>,
    /// Newest configuration that this node knows. Its ballot equals `promised` once the owner itself has announced it.
    newest: Option<Configuration>,
    /// Highest promised ballot. This node acknowledges nothing under a lower one.
    promised: Ballot,
    /// Time when this node left the partition to another one: to the owner of `promised`, or, if that is this node, to the
    /// one that it named as the next owner. `None` if that node has opened.
    yielded: Option<Millis>,
    passed: Option<Passed>,
    /// This node's copy, unless this node is the owner.
    copy: Option<Box<PartitionLog>>,
    /// Earlier copies of this node, with other histories. They are deleted when `copy` is complete.
    aside: Vec<PartitionLog>,
    /// The owner no longer needs the copies. They stay only for the disk of this node, which drains.
    is_released: bool,
    /// Round of the last `Follow` that this node accepted.
    attempt: u32,
    role: Role<T>,
    /// Transfers to this node, by the node that sends its copies.
    incoming: BTreeMap<Process, IncomingSnapshot>,
    last_fetch: u32,
    /// Transfers from this node, by the receiver.
    outgoing: BTreeMap<Process, OutgoingSnapshot>,
}

impl<T> Partition<T> {
    /// Creates a partition about which this node knows nothing. Its copies count against `budget`.
    pub fn new(me: Process, budget: Arc<Budget>) -> Self {
        Self {
            me,
            budget,
            journal: None,
            newest: None,
            promised: Ballot {
                round: 0,
                owner: me,
            },
            yielded: None,
            passed: None,
            copy: None,
            aside: Vec::new(),
            is_released: false,
            attempt: 0,
            role: Role::Follower,
            incoming: BTreeMap::new(),
            last_fetch: 0,
            outgoing: BTreeMap::new(),
        }
    }

    /// Keeps all copies on disk from now on. `copies` are older ones, which may lack the last messages if `has_loss`.
    pub fn attach_journal(
        &mut self,
        journal: &Arc<Journal>,
        partition: PartitionId,
        mut copies: Vec<PartitionLog>,
        has_loss: bool,
    ) {
        self.journal = Some((Arc::clone(journal), partition));
        // The epochs of this process must come after those in the copies.
        let epochs = copies.iter().flat_map(PartitionLog::known);
        let epochs = epochs.flat_map(|branch| &branch.history.0);
        self.promised.round = epochs.map(|epoch| epoch.id.round).max().unwrap_or(0);
        let rounds = self.promised.round.max(1)..;
        for (copy, round) in copies.iter_mut().filter(|_| has_loss).zip(rounds) {
            // No higher than necessary: a live replica that has everything must win.
            self.promised.round = round;
            copy.mark_loss(self.promised);
        }
        self.copy = best_copy(&copies).map(|place| Box::new(copies.swap_remove(place)));
        self.aside = copies;
    }

    /// Returns the next position that this owner waits for until it is on disk, once.
    pub fn next_awaited(&mut self) -> Option<Position> {
        self.as_owner_mut()?.next_awaited()
    }

    /// Handles that everything up to a position of [`Self::next_awaited`] is on disk.
    pub fn written(&mut self, step: &mut Step<'_, T>, through: Position) {
        if let Some(owner) = self.as_owner_mut() {
            owner.written(step, through);
        }
    }

    /// Returns the partition's copies as records of about `part_bytes` each, which replace all its earlier records; see
    /// [`Journal::checkpoint`].
    pub fn checkpoint(&self, now: Millis, clock: u64, part_bytes: usize) -> Vec<Changes> {
        let Some((journal, id)) = &self.journal else {
            return Vec::new();
        };
        journal.checkpoint(*id, self.all_copies(), now, clock, part_bytes)
    }

    // ---- state ---------------------------------------------------------------------------------

    /// Returns this node's copy, in whichever role the node is.
    pub fn copy(&self) -> Option<&PartitionLog> {
        let owned = self.as_owner().map(|owner| &owner.copy);
        owned.or(self.copy.as_deref())
    }

    /// Returns all copies of this node, including those with other histories that stay until `copy` is complete.
    pub fn all_copies(&self) -> impl Iterator<Item = &PartitionLog> {
        self.copy().into_iter().chain(&self.aside)
    }

    /// Returns the branches of all copies that this node has or has fetched.
    fn known(&self) -> Vec<Branch> {
        let fetched = match &self.role {
            Role::Candidate(candidate) => candidate.copies.as_slice(),
            _ => &[],
        };
        let copies = self.all_copies().chain(fetched);
        copies.flat_map(PartitionLog::known).cloned().collect()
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

    /// Returns the copy and the last offset that readers may see, if this node serves readers.
    pub fn served(&self) -> Option<(&PartitionLog, Offset)> {
        let owner = self.as_owner().filter(|owner| owner.is_serving())?;
        Some((&owner.copy, owner.committed.unwrap_or_default()))
    }

    /// Returns true if this node has opened the partition, and knows of no owner that beats it.
    pub fn is_owner(&self) -> bool {
        self.as_owner().is_some()
    }

    /// Returns true if this node is the owner and has a report from every live member. Members register their readers
    /// before they report, so the owner then knows all readers. Silent members are waited for only a few seconds.
    pub fn has_heard_all(&self) -> bool {
        self.as_owner().is_some_and(|owner| owner.has_heard_all)
    }

    /// Returns true if this node is the owner and has merged the copies of all live members, however long they take.
    pub fn has_merged_all(&self, members: &Members<'_>) -> bool {
        self.as_owner().is_some_and(|it| it.has_merged_all(members))
    }

    /// Returns true if this owner has just met nodes that may have confirmed removals without it, and has not merged their
    /// copies yet. Until then it shows no old message to a new reader. Silent members are waited for only a few seconds.
    pub fn awaits_removals(&self) -> bool {
        let waits = |owner: &Owner<T>| !owner.has_heard_all || !self.incoming.is_empty();
        (self.as_owner()).is_some_and(|owner| owner.is_meeting() && waits(owner))
    }

    /// Returns the newest configuration that this node knows.
    pub fn config(&self) -> Option<&Configuration> {
        self.newest.as_ref()
    }

    /// Returns the owner to which requests are sent.
    pub fn owner(&self) -> Option<Process> {
        match self.role {
            Role::Owner(_) => Some(self.me),
            Role::Candidate(_) => None,
            Role::Follower => self.newest.as_ref().map(|newest| newest.ballot.owner),
        }
    }

    /// Returns true if this node owns the partition, or is a candidate for it, and complete copies are missing.
    pub fn lacks_copies(&self, members: &Members<'_>) -> bool {
        match &self.role {
            Role::Owner(owner) => !owner.has_copies(members),
            Role::Candidate(_) => true,
            Role::Follower => false,
        }
    }

    /// Returns true if nothing is due until a message, a connection or a change of members arrives.
    pub fn is_settled(&self, members: &Members<'_>) -> bool {
        match &self.role {
            Role::Owner(owner) => owner.is_settled(members),
            Role::Candidate(_) => false,
            Role::Follower => {
                let newest = self.newest.as_ref().map(|newest| newest.ballot);
                newest == Some(self.promised)
                    && members.live.contains(&self.promised.owner)
                    && self.is_at_home(members)
            }
        }
    }

    /// Returns true if this node has the role that the ring gives it: owner, complete replica, or no copy.
    pub fn is_at_home(&self, members: &Members<'_>) -> bool {
        let mut wanted = members.wanted().iter();
        match wanted.position(|node| *node == self.me) {
            None => self.copy().is_none() || self.is_released,
            Some(0) => self.is_owner(),
            Some(_) => self.copy().is_some_and(PartitionLog::is_complete),
        }
    }

    /// Returns true if this node owns the partition, or has a copy that others may need.
    pub fn is_needed(&self) -> bool {
        self.is_owner() || (!self.is_released && self.all_copies().any(|copy| !copy.is_empty()))
    }

    // ---- clients -------------------------------------------------------------------------------

    /// Returns the place from which a client reads on; see [`PartitionLog::resume`].
    ///
    /// # Errors
    /// [`Outcome::NotOwner`], and [`Outcome::Busy`] while a merge of other copies may make the position known, or
    /// may [remove messages](Self::awaits_removals).
    pub fn subscribe(
        &self,
        stream: &StreamKey,
        from: Resume,
        is_reader: bool,
    ) -> Result<Resumed, Outcome> {
        let owner = self.as_owner().ok_or(Outcome::NotOwner)?;
        let copy = &owner.copy;
        let from = (from.position()).map_or(from, |at| Resume::After(copy.with_epoch(at)));
        // The client may have read further at another owner. An older position would bring these messages again.
        let is_ahead = |at: Position| Some(at.offset) > owner.committed && copy.history().knows(at);
        if !owner.is_serving() || matches!(from, Resume::After(at) if is_ahead(at)) {
            return Err(Outcome::Busy);
        }
        let awaits_removals = self.awaits_removals();
        if !is_reader && from != Resume::Now && awaits_removals {
            return Err(Outcome::Busy);
        }
        let committed = owner.committed.unwrap_or_default();
        let resumed = copy.resume(stream, from, committed, is_reader);
        // No other copy can make the position known any more, so the client gets everything.
        let unknown = (owner.has_heard_all && !awaits_removals).then_some(Resume::Unknown);
        let resumed = resumed.or_else(|| copy.resume(stream, unknown?, committed, false));
        resumed.ok_or(Outcome::Busy)
    }

    /// Returns the copy and the number of copies that a new message will have, if this node accepts messages now.
    pub fn accepting(&self) -> Option<(&PartitionLog, usize)> {
        let owner = self.as_owner().filter(|owner| !owner.is_handing_over)?;
        Some((&owner.copy, 1 + owner.counted().count()))
    }

    /// Returns the number of copies that count for commits and have all operations from `offset` on. 0 unless this node
    /// is the owner.
    pub fn copies_since(&self, offset: Offset) -> usize {
        self.as_owner()
            .map_or(0, |owner| 1 + owner.counted_since(offset))
    }

    /// Applies an operation and sends it to the replicas. Returns its offset, or `None` if this node is not the owner.
    pub fn append(&mut self, step: &mut Step<'_, T>, operation: &Operation) -> Option<Offset> {
        let owner = self.as_owner_mut()?;
        let offset = owner.append(step, operation);
        owner.commit(step);
        Some(offset)
    }

    /// Like [`Self::append`], for operations that are committed together if the replicas get them together.
    pub fn append_all(&mut self, step: &mut Step<'_, T>, operations: &[Operation]) {
        if let Some(owner) = self.as_owner_mut() {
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

    /// Tells a sender the outcomes of its messages once the accepted ones are committed. Each comes with the offset of the
    /// message, or with 0 if it was refused.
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
        let last = last.unwrap_or_default();
        let waiter = Waiter {
            last,
            to,
            outcomes,
            wants_positions,
        };
        match self.as_owner_mut() {
            Some(owner) if last > 0 => {
                owner.waiters.push_back(waiter);
                owner.commit(step);
            }
            _ => step.out.push(waiter.abandon()),
        }
    }

    /// Changes a keyed entry under a new version. A mark also removes the committed messages that it is about. Returns the
    /// offset of the operation and the version, or `None` if this node does not serve the partition.
    pub fn put(
        &mut self,
        step: &mut Step<'_, T>,
        stream: &StreamKey,
        key: Key,
        value: Value,
    ) -> Option<(Offset, Version)> {
        let (copy, committed) = self.served()?;
        let version = copy.next_version(step.clock);
        let new = Versioned { version, value };
        let before = copy.keyed(stream, &key);
        let operation = Operation::Put {
            stream: stream.clone(),
            key,
            state: before.unwrap_or(&new).merge(&new),
            through: committed,
        };
        Some((self.append(step, &operation)?, version))
    }

    /// Tells `to` one outcome: [`Outcome::Done`] once the operation at `offset` is committed and on the disks of
    /// [`Members::min_copies`] nodes, or [`Outcome::Unknown`] after 5 s. A node without a disk counts as having it there.
    pub fn wait_for_disks(&mut self, step: &mut Step<'_, T>, to: T, offset: Offset) {
        if let Some(owner) = self.as_owner_mut() {
            owner.flushes.add(step.now, to, offset);
            owner.commit(step);
        } else {
            self.wait(step, to, vec![(offset, Outcome::Unknown)]);
        }
    }

    /// Returns what this node, as the owner, may forget now if it is old enough.
    pub fn may_forget(&self, members: &Members<'_>) -> MayForget {
        let owner = self.as_owner().filter(|it| it.are_replicas_complete());
        MayForget {
            marks: owner.is_some(),
            epochs: members.absent == 0 && owner.is_some_and(|it| it.has_merged_all(members)),
        }
    }

    /// Records that every node with members of this room has its messages up to `through`. Returns true if this is new.
    pub fn mark_delivered(&mut self, room: &StreamKey, through: Offset) -> bool {
        let owner = self.as_owner_mut();
        owner.is_some_and(|owner| owner.copy.mark_delivered(room, through))
    }

    // ---- time and members ----------------------------------------------------------------------

    /// Does the work that is due. Call it every 250 ms, and when the members or the ring have changed.
    pub fn tick(&mut self, step: &mut Step<'_, T>) {
        let is_live = |node: &Process| step.live.contains(node);
        self.outgoing.retain(|to, _| is_live(to));
        self.incoming.retain(|from, _| is_live(from));
        if self.is_settled(step) {
            return;
        }
        if matches!(self.role, Role::Follower) {
            self.look_for_owner(step);
            // A transfer may have been dropped. A replica outside the configuration waits for the next `Follow` instead.
            let mut newest = self.newest.iter();
            if newest.any(|newest| newest.includes(self.me)) {
                self.fetch_missing(step);
            }
        }
        if let Role::Candidate(candidate) = &mut self.role {
            for member in std::mem::take(&mut candidate.refusals) {
                self.send_prepare(step, member);
            }
        }
        self.advance(step);
    }

    /// Handles a new connection to a node. Messages on the old connection may be lost.
    pub fn connected(&mut self, step: &mut Step<'_, T>, node: Process) {
        self.incoming.remove(&node);
        self.outgoing.remove(&node);
        self.passed = None;
        self.request_report(step, node);
    }

    /// Requests the next chunk of another node's copies. Returns false if none is wanted any more.
    pub fn next_chunk(&mut self, step: &mut Step<'_, T>, from: Process) -> bool {
        let fetch = self.incoming.get(&from);
        let Some(fetch) = fetch.filter(|fetch| fetch.asked.is_none()) else {
            return false;
        };
        let (known, resume) = match (&self.role, &self.copy) {
            _ if fetch.has_begun => (Vec::new(), None),
            (Role::Follower, Some(copy)) => (vec![copy.branch.clone()], copy.resume_point.clone()),
            // This node may open with one of the copies, and then needs all its streams.
            (Role::Candidate(_), _) => ([vec![Branch::default()], self.known()].concat(), None),
            (Role::Follower | Role::Owner(_), _) => (self.known(), None),
        };
        self.last_fetch = self.last_fetch.wrapping_add(1);
        let id = self.last_fetch;
        if let Some(fetch) = self.incoming.get_mut(&from) {
            (fetch.has_begun, fetch.asked) = (true, Some(id));
        }
        if let Role::Candidate(candidate) = &mut self.role {
            candidate.since = step.now;
        }
        step.send(from, ReplicaMessage::Fetch { id, known, resume });
        true
    }

    /// Ends the transfer from a node that sends no chunks. A later tick or report begins another one if it is still needed.
    pub fn give_up_transfer(&mut self, from: Process) {
        self.incoming.remove(&from);
    }

    // ---- other nodes ---------------------------------------------------------------------------

    /// Handles a message from another node. Messages from one node must come in the order in which it sent them.
    pub fn receive(&mut self, step: &mut Step<'_, T>, from: Process, message: ReplicaMessage) {
        match message {
            ReplicaMessage::Append {
                attempt,
                offset,
                operations,
            } => {
                return match self.followed(from, attempt) {
                    Some(copy) if copy.end() + 1 == offset => {
                        for operation in &operations {
                            copy.apply(step.now, operation);
                        }
                        self.acknowledge(step, from, false);
                    }
                    _ => self.report(step, from, &[], true),
                };
            }
            ReplicaMessage::Acked {
                attempt,
                offset,
                is_complete,
            } => {
                if let Role::Owner(owner) = &mut self.role
                    && !owner.handle_ack(step.now, from, attempt, offset, is_complete)
                    && !owner.is_handing_over
                {
                    return owner.commit(step);
                }
            }
            ReplicaMessage::Flush { attempt, offset } => {
                let copy = self.followed(from, attempt);
                if copy.is_some_and(|copy| copy.end() >= offset) {
                    let to = from;
                    step.out.push(Output::Flush {
                        to,
                        attempt,
                        offset,
                    });
                }
            }
            ReplicaMessage::Flushed { attempt, offset } => {
                if let Some(owner) = self.as_owner_mut() {
                    owner.flushes.flushed(from, attempt, offset);
                }
            }
            ReplicaMessage::Fetch { id, known, resume } => {
                return self.send_snapshot(step, from, id, &known, resume);
            }
            ReplicaMessage::Snapshot(chunk) => self.handle_snapshot(step, from, *chunk),
            ReplicaMessage::Owner { config, known } => {
                self.handle_owner(step, from, &config, &known);
                if config.ballot.owner != from {
                    // The sender knows by now that the owner is dead, so it no longer refuses.
                    self.send_prepare(step, from);
                    if self.promised.owner == from {
                        // The sender has given up its campaign, so this node no longer leaves the take-over to it.
                        self.yielded = None;
                    }
                }
            }
            ReplicaMessage::Prepare {
                ballot,
                newest,
                known,
            } => self.handle_prepare(step, from, ballot, newest, &known),
            ReplicaMessage::Report(report) => self.handle_report(step, from, report),
            ReplicaMessage::Follow {
                ballot,
                known,
                whole,
                forgotten,
            } => {
                if self.promise(ballot) && self.follow(step, ballot, &known, whole, forgotten) {
                    let is_complete = self.copy().is_some_and(PartitionLog::is_complete);
                    self.acknowledge(step, from, is_complete);
                    self.fetch_missing(step);
                } else {
                    self.report(step, from, &[], true);
                }
            }
            ReplicaMessage::Remove { ballot, known } => {
                if self.promise(ballot) && !self.has_news_for(&known) {
                    self.is_released = self.lacks_disks(step);
                    if !self.is_released {
                        self.copy = None;
                        self.aside.clear();
                    }
                    self.incoming.clear();
                    self.outgoing.clear();
                } else {
                    self.report(step, from, &[], true);
                }
            }
        }
        self.advance(step);
    }

    /// Returns true if this node drains, and fewer other disks than wanted have the partition.
    fn lacks_disks(&self, members: &Members<'_>) -> bool {
        let LocalDisk::Draining { disks } = members.disk else {
            return false;
        };
        let others = disks.iter().filter(|node| **node != self.me);
        let holders = others.filter(|node| self.newest.iter().any(|it| it.is_complete_at(**node)));
        holders.count() < members.replicas
    }

    /// Returns the copy if this owner may write to it under this attempt.
    fn followed(&mut self, from: Process, attempt: u32) -> Option<&mut PartitionLog> {
        // A promise to another node seals the copy.
        let obeys = matches!(self.role, Role::Follower) && self.promised.owner == from;
        let copy = self.copy.as_deref_mut()?;
        (obeys && self.attempt == attempt && copy.owner == from).then_some(copy)
    }

    /// Promises this ballot. Returns false if the node has promised a higher one or is not a follower.
    fn promise(&mut self, ballot: Ballot) -> bool {
        let obeys = ballot >= self.promised && matches!(self.role, Role::Follower);
        if obeys {
            self.promised = ballot;
        }
        obeys
    }

    /// Acknowledges the operations of the owner. A complete copy replaces the earlier ones.
    fn acknowledge(&mut self, step: &mut Step<'_, T>, to: Process, is_complete: bool) {
        if is_complete {
            self.aside.clear();
            // The last ids have arrived. A transfer that began before would have them without all of their messages.
            self.outgoing.clear();
        }
        // This acknowledgement covers the one before, if this step has several operations.
        step.out.pop_if(|last| {
            matches!(last, Output::Send { to: node, message: ReplicaMessage::Acked { is_complete: false, .. } }
                if *node == to)
        });
        let message = ReplicaMessage::Acked {
            attempt: self.attempt,
            offset: self.copy().map_or(0, PartitionLog::end),
            is_complete,
        };
        step.send(to, message);
    }

    /// Begins to follow an owner. Refuses if this node has operations that the owner lacks, or not all up to `whole`.
    fn follow(
        &mut self,
        step: &mut Step<'_, T>,
        ballot: Ballot,
        known: &[Branch],
        whole: Offset,
        forgotten: Offset,
    ) -> bool {
        let is_open = |branch: &&Branch| !branch.history.0.is_empty();
        let first = known.first().filter(is_open);
        let Some(Branch { history, .. }) = first.filter(|_| !self.has_news_for(known)) else {
            return false;
        };
        let is_continued = |copy: &PartitionLog| {
            copy.branch.is_continued_by(history) && whole <= copy.branch.whole
        };
        // No mark would remove from such a copy what was removed meanwhile.
        let is_outdated =
            |copy: &PartitionLog| copy.branch.whole.max(copy.forgotten.offset) < forgotten;
        let continued = self.copy().filter(|copy| is_continued(copy));
        if continued.is_none_or(is_outdated) {
            let set_aside = continued
                .filter(|old| old.branch.whole > 0)
                .map_or(0, |old| {
                    let messages = old.streams().map(|(_, stream)| stream.after(0).count());
                    messages.sum::<usize>() + old.keyed_entries(None).count()
                });
            if whole > 0 {
                // The owner may have chosen `whole` before it removed this copy.
                return false;
            }
            step.out
                .extend((set_aside > 0).then_some(Output::SetAside(set_aside)));
            // Keep the old copy until the new one is complete: some messages may exist nowhere else.
            let mut new = Box::new(PartitionLog::new(ballot.owner, &self.budget));
            // It gets nothing that the forgotten marks have removed.
            new.forgotten.offset = forgotten;
            if let Some((journal, id)) = &self.journal {
                new.record(step.now, journal, *id);
            }
            let old = self.copy.replace(new).filter(|old| !old.is_empty());
            self.aside.extend(old.map(|old| *old));
        }
        let copy = self.copy.as_mut().expect("made above");
        copy.follow(ballot.owner, history.clone(), whole);
        self.attempt = ballot.round;
        self.is_released = false;
        self.incoming.clear();
        self.outgoing.clear();
        true
    }

    /// Returns true if this node's copies have operations that are not in `known`.
    fn has_news_for(&self, known: &[Branch]) -> bool {
        let mut copies = self.all_copies();
        copies.any(|copy| copy.news_for(known).next().is_some())
    }

    /// Describes this node's copies to a node that has the branches `known`.
    fn report(&self, step: &mut Step<'_, T>, to: Process, known: &[Branch], is_refusal: bool) {
        let report = Report {
            promised: self.promised,
            newest: self.newest.clone(),
            branch: self.copy().map(|copy| copy.branch.clone()),
            has_more: !is_refusal && self.has_news_for(known),
            is_refusal,
        };
        step.send(to, ReplicaMessage::Report(report));
    }

    // ---- transfers of copies -------------------------------------------------------------------

    /// Fetches what a replica's copy lacks, from its owner.
    fn fetch_missing(&mut self, step: &mut Step<'_, T>) {
        let owner = self.promised.owner;
        let copy = self.followed(owner, self.attempt);
        if copy.is_some_and(|copy| !copy.is_complete()) {
            self.fetch(step, owner);
        }
    }

    /// Queues a transfer of another node's copies to this one, unless it is under way.
    fn fetch(&mut self, step: &mut Step<'_, T>, from: Process) {
        if let btree_map::Entry::Vacant(fetch) = self.incoming.entry(from) {
            fetch.insert(IncomingSnapshot::default());
            self.want_chunk(step, from, false);
        }
    }

    fn want_chunk(&self, step: &mut Step<'_, T>, from: Process, has_begun: bool) {
        let purpose = match self.role {
            Role::Candidate(_) => Purpose::TakeOver,
            Role::Owner(_) => Purpose::Merge,
            Role::Follower => Purpose::Replica,
        };
        let wish = ChunkWish { purpose, has_begun };
        step.out.push(Output::WantsChunk(from, wish));
    }

    /// Sends the next chunk of the copies that `to` lacks.
    fn send_snapshot(
        &mut self,
        step: &mut Step<'_, T>,
        to: Process,
        id: u32,
        known: &[Branch],
        resume: Option<ResumePoint>,
    ) {
        if !known.is_empty() {
            let outgoing = OutgoingSnapshot::new(self.all_copies(), known, resume);
            self.outgoing.insert(to, outgoing);
        }
        let Some(mut outgoing) = self.outgoing.remove(&to) else {
            return self.report(step, to, &[], true);
        };
        let chunk = outgoing.next_chunk(step, id, self.all_copies());
        if !chunk.is_last {
            self.outgoing.insert(to, outgoing);
        }
        step.send(to, ReplicaMessage::Snapshot(Box::new(chunk)));
    }

    /// Handles a chunk. A replica adds it to its own copy; a candidate or an owner collects the copies to merge them.
    fn handle_snapshot(&mut self, step: &mut Step<'_, T>, from: Process, chunk: SnapshotChunk) {
        let asked = self.incoming.get(&from).and_then(|fetch| fetch.asked);
        let asked = asked.filter(|id| *id == chunk.id);
        let Some(mut fetch) = asked.and_then(|_| self.incoming.remove(&from)) else {
            return;
        };
        if matches!(self.role, Role::Follower) {
            let copy = self.followed(from, self.attempt);
            // Otherwise the copy is sealed, or the owner has left this replica out or is no longer the owner.
            let history = chunk.branch.as_ref().map(|branch| &branch.history);
            let fits = |copy: &&mut PartitionLog| {
                copy.end() == chunk.end && history.is_none_or(|history| history == copy.history())
            };
            let Some(copy) = copy.filter(fits) else {
                return;
            };
            let has_ids = !chunk.content.ids.is_empty();
            copy.add(step.now, chunk.content, chunk.is_last);
            if chunk.is_last {
                copy.fill();
                return self.acknowledge(step, from, true);
            }
            if has_ids {
                // A transfer from this copy that began before would have these ids without all of their messages.
                self.outgoing.clear();
            }
        } else {
            if let Some(branch) = chunk.branch {
                let mut copy = PartitionLog::new(from, &self.budget);
                copy.branch = branch;
                fetch.copies.push(copy);
            }
            if let Some(copy) = fetch.copies.last_mut() {
                if copy.end() != chunk.end {
                    // The member's copy has changed since the first chunk.
                    return self.request_report(step, from);
                }
                copy.add(step.now, chunk.content, true);
            }
        }
        // The member still sends its copies, so the wait starts again.
        match &mut self.role {
            Role::Follower => {}
            Role::Candidate(candidate) => candidate.since = step.now,
            Role::Owner(owner) => owner.restart_wait(step.now, from),
        }
        if !chunk.is_last {
            fetch.asked = None;
            self.incoming.insert(from, fetch);
            return self.want_chunk(step, from, true);
        }
        match &mut self.role {
            Role::Follower => {}
            Role::Candidate(candidate) => {
                candidate.copies.append(&mut fetch.copies);
                self.send_prepare(step, from);
            }
            Role::Owner(owner) => {
                let root = Some(owner.config.root);
                let began_earlier = |other: &mut PartitionLog| {
                    other.branch.whole > 0 && other.history().root() < root
                };
                let earlier: Vec<PartitionLog> =
                    fetch.copies.extract_if(.., began_earlier).collect();
                if !earlier.is_empty() {
                    // This owner began without the partition's past. It campaigns, to continue the older history.
                    self.newest = Some(owner.config.clone());
                    self.stop(step);
                    self.aside.extend(earlier);
                    return self.campaign(step);
                }
                owner.merge(step, &fetch.copies);
                owner.request_report(step.now, from);
            }
        }
    }

    // ---- owners and candidates ---------------------------------------------------------------------

    /// Handles a configuration, which its owner has announced or another node has passed on.
    fn handle_owner(
        &mut self,
        step: &mut Step<'_, T>,
        from: Process,
        config: &Configuration,
        known: &[Branch],
    ) {
        let ballot = config.ballot;
        let is_live = step.live.contains(&ballot.owner) && ballot.owner != self.me;
        let was_owner = self.is_owner();
        if let Role::Owner(owner) = &mut self.role {
            if !is_live || !config.beats(&owner.config) {
                if ballot > owner.announced {
                    owner.outbid(step, ballot.round);
                } else {
                    owner.announce_to(step, from);
                }
                return;
            }
            self.newest = None;
        }
        match &self.newest {
            Some(newest) if ballot < newest.ballot && from != ballot.owner => {
                // Otherwise two nodes could each wait for the other one to take over.
                let (config, known) = (newest.clone(), Vec::new());
                return step.send(from, ReplicaMessage::Owner { config, known });
            }
            Some(newest) if ballot <= newest.ballot => {}
            _ => self.newest = Some(config.clone()),
        }
        if is_live {
            self.stop(step);
        } else if ballot.owner == self.me && matches!(self.role, Role::Follower) {
            self.accept_hand_over(step, ballot, known);
        }
        if from != ballot.owner {
            return;
        }
        self.yielded = None;
        // An owner that stops reports its own ballot, which others may follow.
        if ballot >= self.promised && !was_owner {
            self.promised = ballot;
            let follows = self.copy().is_some_and(|copy| copy.owner == from);
            if follows && config.includes(self.me) {
                return;
            }
        }
        self.report(step, from, known, false);
    }

    /// Takes over because another node names this one as the owner. The old owner hands over now, or did so earlier.
    fn accept_hand_over(&mut self, step: &mut Step<'_, T>, ballot: Ballot, known: &[Branch]) {
        let owners = known.first().map(|branch| &branch.history);
        let has_everything =
            |copy: &PartitionLog| copy.is_complete() && owners == Some(&copy.branch.history);
        if ballot >= self.promised && self.copy().is_some_and(has_everything) {
            // The ballot that was sent already stands for a configuration with the old owner's replicas.
            self.promised = Ballot::after(ballot.round, self.me);
            self.open(step);
        } else {
            self.campaign(step);
        }
    }

    /// Becomes a follower. The outcome of messages that are not committed is unknown.
    fn stop(&mut self, step: &mut Step<'_, T>) {
        match std::mem::replace(&mut self.role, Role::Follower) {
            // The transfer from the owner goes on.
            Role::Follower => return,
            Role::Candidate(_) => {}
            Role::Owner(owner) => {
                // Other members know this ballot, so the next owner has to exceed it.
                self.promised = self.promised.max(owner.config.ballot);
                self.copy = Some(Box::new(owner.copy));
                let waiters = owner.waiters.into_iter();
                (step.out).extend(waiters.map(Waiter::abandon));
                step.out.extend(owner.flushes.abandon());
            }
        }
        self.incoming.clear();
    }

    /// Answers a candidate: promises its ballot and seals the copy, unless there is a live owner or a higher promise.
    fn handle_prepare(
        &mut self,
        step: &mut Step<'_, T>,
        from: Process,
        ballot: Ballot,
        newest: Option<Configuration>,
        known: &[Branch],
    ) {
        let own = self.newest.as_ref().map(|newest| newest.ballot);
        if let Some(newest) = newest.filter(|newest| Some(newest.ballot) > own) {
            self.handle_owner(step, from, &newest, &[]);
        }
        if let Role::Owner(owner) = &self.role {
            return owner.announce_to(step, from);
        }
        let owner = self.newest.as_ref().map(|newest| newest.ballot.owner);
        let follows = owner
            .is_some_and(|owner| owner != from && owner != self.me && step.live.contains(&owner));
        if ballot >= self.promised && !follows {
            self.promised = ballot;
            let is_owner = owner == Some(from);
            if !is_owner && step.live.contains(&from) && self.has_more_than(known) {
                // This node can take over without a transfer. Members that follow the candidate would refuse it.
                return self.campaign(step);
            }
            self.yielded = Some(step.now);
            self.stop(step);
        }
        self.report(step, from, known, false);
    }

    /// Returns true if this node's copy is complete, and `known` covers only a part of it.
    fn has_more_than(&self, known: &[Branch]) -> bool {
        self.copy().is_some_and(|copy| {
            let mine: Vec<Branch> = copy.known().cloned().collect();
            copy.is_complete()
                && known.iter().all(|branch| branch.is_covered_by(&mine))
                && !mine.iter().all(|branch| branch.is_covered_by(known))
        })
    }

    /// Handles a member's answer to `Prepare` or `Owner`, or its refusal of another message.
    fn handle_report(&mut self, step: &mut Step<'_, T>, from: Process, report: Report) {
        if report.is_refusal {
            self.incoming.remove(&from);
        }
        let own = self.newest.as_ref().map(|newest| newest.ballot);
        let is_candidate = matches!(self.role, Role::Candidate(_));
        let is_news = |newest: &&Configuration| is_candidate || Some(newest.ballot) > own;
        if let Some(newest) = report.newest.as_ref().filter(is_news) {
            self.handle_owner(step, from, newest, &[]);
        }
        match &mut self.role {
            Role::Follower => {}
            Role::Candidate(candidate) => {
                if report.promised > self.promised {
                    self.promised = report.promised;
                    if self.newest.is_none() && report.promised.owner == from {
                        // After a restart of all nodes: the member knows the ballot from its disk, and does not campaign.
                        return self.campaign(step);
                    }
                    self.yielded = Some(step.now);
                    self.stop(step);
                } else if report.promised < self.promised {
                    candidate.refusals.insert(from);
                } else if report.has_more {
                    self.fetch(step, from);
                } else if report.is_refusal {
                    self.send_prepare(step, from);
                } else {
                    candidate.reports.entry(from).or_insert(report);
                }
            }
            Role::Owner(owner) => {
                // Members that have not heard of the present ballot may follow a rival.
                if report.promised > owner.announced && report.promised.owner != self.me {
                    owner.outbid(step, report.promised.round);
                }
                if report.has_more {
                    self.fetch(step, from);
                } else {
                    owner.handle_report(step.now, from, report);
                }
            }
        }
    }

    /// Becomes a candidate: asks all live members for permission to take over.
    fn campaign(&mut self, step: &mut Step<'_, T>) {
        let newest = self.newest.as_ref().map_or(0, |newest| newest.ballot.round);
        self.promised = Ballot::after(self.promised.round.max(newest), self.me);
        self.yielded = None;
        self.incoming.clear();
        self.role = Role::Candidate(Box::new(Candidate {
            since: step.now,
            ..Candidate::default()
        }));
        for &node in step.live.iter().filter(|&&node| node != self.me) {
            self.send_prepare(step, node);
        }
    }

    /// Asks a member again for its report, as owner or candidate.
    fn request_report(&mut self, step: &mut Step<'_, T>, node: Process) {
        match &mut self.role {
            Role::Owner(owner) => owner.request_report(step.now, node),
            _ => self.send_prepare(step, node),
        }
    }

    /// Asks a member for permission to take over, unless it has answered.
    fn send_prepare(&self, step: &mut Step<'_, T>, to: Process) {
        if let Role::Candidate(candidate) = &self.role
            && !candidate.reports.contains_key(&to)
            && !self.incoming.contains_key(&to)
        {
            let message = ReplicaMessage::Prepare {
                ballot: self.promised,
                newest: self.newest.clone(),
                known: self.known(),
            };
            step.send(to, message);
        }
    }

    /// Returns true if the copies here together have everything that a member of the newest configuration had, so that no
    /// message is lost. `None` if neither this node nor a member that has reported knows a configuration. A copy
    /// from a disk proves nothing if absent nodes may have gone on without it.
    fn has_newest(&self, members: &Members<'_>) -> Option<bool> {
        let reports = match &self.role {
            Role::Candidate(candidate) => Some(&candidate.reports),
            _ => None,
        };
        let reports = reports.into_iter().flatten();
        let configs = reports.clone().map(|(_, report)| &report.newest);
        let configs = configs.flatten().chain(&self.newest);
        let newest = configs.max_by_key(|config| config.ballot)?;
        let known = self.known();
        let own = self.copy().map(|copy| (self.me, &copy.branch));
        let reported = reports.filter_map(|(node, report)| Some((*node, report.branch.as_ref()?)));
        let mut branches = own.into_iter().chain(reported);
        Some(branches.any(|(node, branch)| {
            let is_member =
                newest.includes(node) || (!members.may_lack && newest.covers(node, branch));
            is_member && branch.history.is_in(&known, 0, Offset::MAX)
        }))
    }

    /// Becomes the owner with the best copy, and merges the other copies into it. `promised` is the epoch's ballot.
    fn open(&mut self, step: &mut Step<'_, T>) {
        let has_newest = self.has_newest(step);
        let is_handed_over = matches!(self.role, Role::Follower);
        let candidate = match std::mem::replace(&mut self.role, Role::Follower) {
            Role::Candidate(candidate) => *candidate,
            _ => Candidate::default(),
        };
        let own = self.copy.take().map(|copy| *copy);
        let mut copies: Vec<PartitionLog> = own.into_iter().chain(self.aside.drain(..)).collect();
        copies.extend(candidate.copies);
        self.is_released = false;
        self.outgoing.clear();
        let lossy = !has_newest.unwrap_or_else(|| {
            // After a restart of all nodes nobody knows a configuration.
            let known: Vec<Branch> = copies
                .iter()
                .flat_map(PartitionLog::known)
                .cloned()
                .collect();
            let mut histories = copies.iter().map(PartitionLog::history);
            !step.may_lack && histories.all(|history| history.is_in(&known, 0, Offset::MAX))
        });
        // An owner that began without the partition's past knows no configuration of the copies that have it.
        let roots = copies.iter().filter_map(|copy| copy.history().root());
        let lossy = lossy || (step.may_lack && roots.clone().min() != roots.max());
        let mut copy = match best_copy(&copies) {
            Some(place) if copies[place].is_complete() => copies.swap_remove(place),
            // The part after the gap is merged like a separate copy.
            Some(place) => copies[place].before_gap(),
            None => PartitionLog::new(self.me, &self.budget),
        };
        if let (None, Some((journal, id))) = (&copy.recorder, &self.journal) {
            copy.record(step.now, journal, *id);
        }
        if step.may_lack && self.newest.is_none() && copy.history().root().is_none() {
            self.promised.round = self.promised.round.max(LATE_ROOT_ROUND);
        }
        copy.open(self.promised, lossy);
        let is_strict = self.journal.as_ref().map(|(journal, _)| journal.is_strict);
        let mut owner = Owner::new(self.promised, copy, is_strict);
        if let Some(before) = self.newest.take_if(|_| is_handed_over) {
            // The old owner's replicas have everything until this owner commits something without them.
            owner.config.replicas = before.replicas;
        }
        owner.merge(step, &copies);
        owner.announce(step);
        self.newest = Some(owner.config.clone());
        self.role = Role::Owner(Box::new(owner));
    }

    /// Campaigns if it is this follower's turn. Else passes the configuration on to the node that should act on it.
    fn look_for_owner(&mut self, step: &mut Step<'_, T>) {
        let newest = self.newest.as_ref();
        let owner = newest.map(|newest| newest.ballot.owner);
        let owner = owner.filter(|owner| step.live.contains(owner));
        let has_promised_itself = self.promised.owner == self.me;
        let is_late = |since| step.now >= since + YIELD_MS;
        if has_promised_itself && self.yielded.is_some_and(is_late) {
            // The next owner cannot be reached after the hand-over. Members that hear its name would refuse this node.
            self.newest = None;
            return self.campaign(step);
        }
        let has_yielded = !has_promised_itself && self.yielded.is_some_and(|since| !is_late(since));
        let waits = has_yielded && step.live.contains(&self.promised.owner);
        let to = match owner {
            Some(owner) if owner != self.me => Some(owner),
            _ if waits => None,
            // Other nodes take this one for the owner, so none of them will campaign.
            Some(_) => Some(self.me),
            None => self.successor(step),
        };
        match (to, newest) {
            (Some(to), _) if to == self.me => self.campaign(step),
            (Some(to), Some(newest)) if newest.ballot != self.promised || owner.is_none() => {
                let passed = self
                    .passed
                    .filter(|it| (it.to, it.ballot) == (to, newest.ballot));
                let is_due = match passed {
                    Some(passed) => step.is_silent(to, passed.at, PASS_MS),
                    // A live owner is probably about to announce itself.
                    None => owner.is_none(),
                };
                if is_due || passed.is_none() {
                    self.passed = Some(Passed {
                        to,
                        ballot: newest.ballot,
                        at: step.now,
                    });
                }
                if is_due {
                    let (config, known) = (newest.clone(), Vec::new());
                    step.send(to, ReplicaMessage::Owner { config, known });
                }
            }
            _ => {}
        }
    }

    /// Returns the node that should replace a dead owner: a live complete replica, else the ring's first node.
    fn successor(&self, members: &Members<'_>) -> Option<Process> {
        let replicas = self.newest.iter().flat_map(|newest| &newest.replicas);
        let mut complete = replicas.filter(|replica| replica.is_complete);
        let live = complete.find(|replica| members.live.contains(&replica.node));
        let first = members.preference.first().copied();
        live.map(|replica| replica.node).or(first)
    }

    /// Does what has become possible: opens the partition, or continues the owner's work.
    fn advance(&mut self, step: &mut Step<'_, T>) {
        if let Role::Candidate(candidate) = &self.role {
            let mut others = step.live.iter().filter(|node| **node != self.me);
            let has_all = others.all(|node| candidate.reports.contains_key(node));
            // This node schedules its fetches itself, so a fetch that has not begun is no sign of a silent member.
            let is_waiting = self.incoming.values().any(|fetch| fetch.asked.is_none());
            let waited = step.now.saturating_sub(candidate.since);
            let is_late = !is_waiting
                && (waited >= CAMPAIGN_MAX_MS
                    || (waited >= CAMPAIGN_MS && self.has_newest(step) == Some(true)));
            if self.newest.as_ref().map(|newest| newest.ballot) >= Some(self.promised) {
                self.campaign(step);
            } else if has_all || is_late {
                self.open(step);
            }
        }
        let Role::Owner(owner) = &mut self.role else {
            return;
        };
        let successor = owner.advance(step);
        let mut config = owner.config.clone();
        if let Some(to) = successor {
            config.ballot = Ballot::after(config.ballot.round, to);
            config.replicas.retain(|replica| replica.node != to);
            let (node, is_complete) = (self.me, true);
            config.replicas.push(Replica { node, is_complete });
            let config = config.clone();
            let known = owner.copy.known().cloned().collect();
            step.send(to, ReplicaMessage::Owner { config, known });
            self.stop(step);
            self.yielded = Some(step.now);
        }
        self.newest = Some(config);
    }
}

/// Returns the place of the copy with which an owner opens: the oldest root, then the greatest `whole`.
fn best_copy(copies: &[PartitionLog]) -> Option<usize> {
    let best = copies.iter().enumerate().max_by_key(|(_, copy)| {
        let whole = copy.branch.whole;
        (whole > 0, Reverse(copy.history().root()), whole)
    });
    best.map(|(place, _)| place)
}

#[cfg(test)]
mod tests;
