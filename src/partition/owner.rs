//! The owner's work: orders operations, commits them, brings replicas up to date, and hands the partition over.

use std::collections::VecDeque;

use super::flush::Flushes;
use super::member_log::MemberLog;
use super::message::{Configuration, Replica, ReplicaMessage, Report};
use super::step::{LocalDisk, Members, Output, Step};
use crate::error::Outcome;
use crate::id::StreamKey;
use crate::store::{
    Ballot, Branch, History, Merge, Millis, Offset, Operation, PartitionLog, Position, Process,
};

/// A replica is left out if it owes an acknowledgement for longer than this.
const SILENT_MS: Millis = 1500;
/// Interval at which the owner asks a member again for its report. A new connection triggers it at once.
const REPEAT_MS: Millis = 5000;
/// Time that the owner waits for a member's report. The member may be alive behind a broken connection.
const PATIENCE_MS: Millis = 4000;
/// Time before a replica that was left out is tried again.
const RETRY_MS: Millis = 5000;
/// Time that operations wait for another replica while fewer than wanted follow.
const SHORT_MS: Millis = 500;
/// Time for which the ring's first node must have been ready before the owner hands over.
const SETTLED_MS: Millis = 1000;
/// Time after which an unfinished hand-over is cancelled.
const HAND_OVER_MS: Millis = 1000;
/// Maximum number of operations in one message to a replica.
const APPEND_OPERATIONS_MAX: usize = 64;
/// An operation of this size, in bytes, begins a new message.
const OWN_APPEND_BYTES: usize = 4096;
/// Number of places for uncommitted operations that an owner keeps when all are committed.
const UNCOMMITTED_IDLE_MAX: usize = 8;

/// Another member, as the owner knows it.
#[derive(Debug)]
struct Peer {
    node: Process,
    state: PeerState,
    /// The member cannot become a replica before this time, because it did not acknowledge.
    retry_at: Millis,
    /// The member has not reported since it became live.
    is_new: bool,
}

/// Whether other nodes may have gone on without this owner, and have confirmed removals that it lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Contact {
    Together,
    /// They may have, and none of them is back.
    Apart,
    /// They may have, and some that are back have not reported yet.
    Meeting,
}

/// What the owner knows about a member's copy.
#[derive(Debug)]
enum PeerState {
    /// The member has not reported its copies since `since`. The owner last asked at `asked`.
    Unheard {
        since: Millis,
        asked: Option<Millis>,
    },
    /// The owner has merged everything that the member holds. Once `merged` is committed, that copy is redundant.
    Idle {
        copy: Option<Branch>,
        merged: Offset,
    },
    /// The member is a replica, and gets all operations.
    Following(Progress),
}

impl PeerState {
    fn unheard(since: Millis) -> Self {
        let asked = None;
        Self::Unheard { since, asked }
    }
}

/// How far a replica is.
#[derive(Debug)]
struct Progress {
    /// Round of the last `Follow`.
    attempt: u32,
    /// Last acknowledged operation. `None` until the replica confirms `Follow` and counts for commits.
    acked: Option<Offset>,
    /// An incomplete replica lacks the operations after `whole` up to `start`.
    whole: Offset,
    start: Offset,
    is_complete: bool,
    /// Last time when the replica acknowledged something or had nothing to acknowledge.
    heard_ms: Millis,
}

impl Progress {
    /// Returns true if the replica has the operation at this offset, or gets it before any later message.
    fn gets(&self, offset: Offset) -> bool {
        self.is_complete || offset <= self.whole || offset > self.start
    }

    /// Returns true if the replica has the operation at this offset.
    fn holds(&self, offset: Offset) -> bool {
        let is_copied = self.gets(offset);
        is_copied && self.acked >= Some(offset)
    }
}

/// A sender that waits until its messages are committed.
#[derive(Debug)]
pub(super) struct Waiter<T> {
    /// Offset of the last accepted one.
    pub(super) last: Offset,
    pub(super) to: T,
    /// The outcome of each message, with its offset, or with 0 if the message was refused.
    pub(super) outcomes: Vec<(Offset, Outcome)>,
    /// The sender is told the position of each message, too.
    pub(super) wants_positions: bool,
}

impl<T> Waiter<T> {
    /// Tells the sender the outcomes without a commit: those of accepted messages are unknown.
    pub(super) fn abandon(self) -> Output<T> {
        self.settle(1, 1, |_| 0, Vec::new())
    }

    /// Tells the sender the outcomes. Accepted messages that fewer than `min` nodes hold have an unknown outcome. Counts at
    /// most `max` copies, because there may be more while a partition moves.
    fn settle(
        self,
        min: usize,
        max: usize,
        holders: impl Fn(Offset) -> usize,
        positions: Vec<Position>,
    ) -> Output<T> {
        let mut copies = max;
        let outcomes = self.outcomes.into_iter().map(|(offset, outcome)| {
            if offset > 0 {
                let held = holders(offset);
                if held < min {
                    return Outcome::Unknown;
                }
                copies = copies.min(held);
            }
            outcome
        });
        Output::Settled {
            outcomes: outcomes.collect(),
            copies,
            positions,
            to: self.to,
        }
    }

    /// Returns the positions of the messages in a copy, if the sender wants them.
    fn positions(&self, copy: &PartitionLog) -> Vec<Position> {
        if !self.wants_positions {
            return Vec::new();
        }
        let offsets = self.outcomes.iter().map(|(offset, _)| *offset);
        offsets.map(|it| copy.history().position(it)).collect()
    }
}

/// The disk of the owner's node.
#[derive(Debug)]
struct OwnDisk {
    /// True if operations are committed only when they are on it. Else only the removal of other copies waits for it.
    is_strict: bool,
    /// Last operation that is on it.
    written: Offset,
    /// Last operation that the owner waits for.
    awaited: Offset,
}

/// The owner's work: orders operations, commits them, and brings replicas up to date.
#[derive(Debug)]
pub(super) struct Owner<T> {
    /// The present configuration. Its ballot names this node.
    pub(super) config: Configuration,
    /// The last ballot that was announced to all members. [`Self::follow`] takes a higher one without an announcement.
    pub(super) announced: Ballot,
    pub(super) copy: PartitionLog,
    /// Last operation that readers may see. `None` until the first commit of this owner.
    pub(super) committed: Option<Offset>,
    /// Last operation that came from another copy. Readers wait until it is committed. Otherwise a reader that has seen
    /// some of these messages elsewhere would get a position before them, and later all of them again.
    merged: Offset,
    peers: Vec<Peer>,
    /// True if every live member has reported its copies or has had [`PATIENCE_MS`] to do so.
    pub(super) has_heard_all: bool,
    contact: Contact,
    /// Senders whose messages are not committed yet, in the order of their arrival.
    pub(super) waiters: VecDeque<Waiter<T>>,
    /// Those who wait until their operations are also on enough disks.
    pub(super) flushes: Flushes<T>,
    /// The operations that are not committed, each with the offset before it. The commit wakes the readers of their streams.
    uncommitted: VecDeque<(Offset, Operation)>,
    pub(super) member_log: MemberLog,
    /// Number of replicas that an operation waits for.
    wanted: usize,
    /// Time since which fewer replicas than `wanted` count.
    short_since: Option<Millis>,
    /// Operation by which all wanted replicas must prove that they live, before the owner removes other copies.
    barrier: Option<Offset>,
    /// Time since which another node could take over as the ring's first one, with all wanted replicas complete.
    ready_since: Option<Millis>,
    /// The owner accepts nothing new, so that the replicas get everything.
    pub(super) is_handing_over: bool,
    disk: Option<OwnDisk>,
}

impl<T> Owner<T> {
    /// Opens the partition. If its copies are also stored on disk, `is_strict` says what waits for that; see [`OwnDisk`].
    pub(super) fn new(ballot: Ballot, copy: PartitionLog, is_strict: Option<bool>) -> Self {
        let root = copy.history().root().unwrap_or(ballot);
        let disk = is_strict.map(|is_strict| OwnDisk {
            is_strict,
            written: 0,
            awaited: 0,
        });
        Self {
            config: Configuration {
                ballot,
                root,
                replicas: Vec::new(),
            },
            announced: Ballot::ZERO,
            committed: None,
            merged: copy.end(),
            member_log: MemberLog::new(copy.end()),
            copy,
            peers: Vec::new(),
            has_heard_all: false,
            contact: Contact::Together,
            waiters: VecDeque::new(),
            flushes: Flushes::default(),
            uncommitted: VecDeque::new(),
            wanted: usize::MAX,
            short_since: None,
            barrier: None,
            ready_since: None,
            is_handing_over: false,
            disk,
        }
    }

    fn me(&self) -> Process {
        self.config.ballot.owner
    }

    fn peer(&mut self, node: Process) -> Option<&mut Peer> {
        self.peers.iter_mut().find(|peer| peer.node == node)
    }

    /// Returns true if readers are served: everything that was merged is committed.
    pub(super) fn is_serving(&self) -> bool {
        self.committed >= Some(self.merged)
    }

    fn following(&self) -> impl Iterator<Item = (Process, &Progress)> {
        self.peers.iter().filter_map(|peer| match &peer.state {
            PeerState::Following(progress) => Some((peer.node, progress)),
            _ => None,
        })
    }

    /// Returns the last acknowledged operation of each replica that counts for commits.
    pub(super) fn counted(&self) -> impl Iterator<Item = Offset> {
        self.following().filter_map(|(_, progress)| progress.acked)
    }

    /// Returns the number of replicas that count for commits, and get all operations from `offset` on.
    pub(super) fn counted_since(&self, offset: Offset) -> usize {
        let counted = self.following().filter(|(_, it)| it.acked.is_some());
        let has_all = |it: &Progress| it.is_complete || it.whole >= it.start || offset > it.start;
        counted.filter(|(_, it)| has_all(it)).count()
    }

    /// Applies an operation and sends it to the replicas. If it takes messages from a conversation, a second one changes
    /// the tally. Returns the last offset. [`Self::commit`] has to follow.
    pub(super) fn append(&mut self, step: &mut Step<'_, T>, operation: &Operation) -> Offset {
        for last_text in self
            .copy
            .reporting_unfinished(operation, step.feed, step.clock)
        {
            self.append_one(step, &last_text);
        }
        let recount = self.copy.recounting(operation);
        let offset = self.append_one(step, operation);
        recount.map_or(offset, |recount| self.append_one(step, &recount))
    }

    fn append_one(&mut self, step: &mut Step<'_, T>, operation: &Operation) -> Offset {
        self.member_log
            .note(step.now, &self.copy, operation.plain());
        let reported = self.copy.reporting(operation, step.feed, step.clock);
        let operation = reported.as_ref().unwrap_or(operation);
        let before = self.copy.end();
        let offset = self.copy.apply(step.now, operation);
        self.uncommitted.push_back((before, operation.clone()));
        for peer in &mut self.peers {
            let PeerState::Following(progress) = &mut peer.state else {
                continue;
            };
            if progress.acked == Some(before) {
                progress.heard_ms = step.now;
            }
            replicate(step, peer.node, progress.attempt, before, operation);
        }
        offset
    }

    /// See [`super::Partition::next_awaited`].
    pub(super) fn next_awaited(&mut self) -> Option<Position> {
        let disk = self.disk.as_mut()?;
        let end = disk.is_strict.then(|| self.copy.end());
        let next = end.or(self.barrier).filter(|next| *next > disk.awaited)?;
        disk.awaited = next;
        Some(self.copy.history().position(next))
    }

    /// See [`super::Partition::written`].
    pub(super) fn written(&mut self, step: &mut Step<'_, T>, through: Position) {
        if let Some(disk) = &mut self.disk
            && self.copy.history().position(through.offset) == through
        {
            disk.written = disk.written.max(through.offset);
            self.commit(step);
        }
    }

    /// Begins the wait for a member's report anew, because the member is still sending its copies.
    pub(super) fn restart_wait(&mut self, now: Millis, node: Process) {
        let state = self.peer(node).map(|peer| &mut peer.state);
        if let Some(PeerState::Unheard { since, .. }) = state {
            *since = now;
        }
    }

    /// Asks a member for its copies: it had more than this copy, or messages on the old connection may be lost.
    pub(super) fn request_report(&mut self, now: Millis, node: Process) {
        if let Some(peer) = self.peer(node) {
            peer.state = PeerState::unheard(now);
        }
    }

    /// Takes a ballot above `round`, so that all members follow this owner again.
    pub(super) fn outbid(&mut self, step: &mut Step<'_, T>, round: u32) {
        let round = self.config.ballot.round.max(round);
        self.config.ballot = Ballot::after(round, self.me());
        self.announce(step);
    }

    /// Sends the configuration to all live members.
    pub(super) fn announce(&mut self, step: &mut Step<'_, T>) {
        self.announced = self.config.ballot;
        for &to in step.live.iter().filter(|&&node| node != self.me()) {
            self.announce_to(step, to);
        }
    }

    /// Sends the configuration to one member, which answers with a report.
    pub(super) fn announce_to(&self, step: &mut Step<'_, T>, to: Process) {
        let config = self.config.clone();
        let known = self.copy.known().cloned().collect();
        step.send(to, ReplicaMessage::Owner { config, known });
    }

    /// Appends everything that other copies have and the owner's lacks.
    pub(super) fn merge(&mut self, step: &mut Step<'_, T>, others: &[PartitionLog]) {
        let mut merge = Merge::new(&self.copy, others, step.now, step.age_max_ms);
        merge.keep_conversations(step.now.checked_sub(step.conversation_age_ms));
        let (feed, mut next) = (step.feed, Some(merge.events(&self.copy)));
        step.feed = feed.for_merge();
        while let Some(operations) = next {
            for operation in operations {
                self.merged = self.append(step, &operation);
            }
            next = merge.next_stage(&self.copy);
        }
        step.feed = feed;
        for other in others {
            for operation in self.copy.reporting_overruled(other, feed, step.clock) {
                self.merged = self.append(step, &operation);
            }
        }
        if merge.set_aside > 0 {
            step.out.push(Output::SetAside(merge.set_aside));
        }
    }

    /// Returns true if no replica has a gap.
    pub(super) fn are_replicas_complete(&self) -> bool {
        self.following().all(|(_, progress)| progress.is_complete)
    }

    /// Returns true if every live member has reported its copies, and they are merged.
    pub(super) fn has_merged_all(&self, members: &Members<'_>) -> bool {
        let is_heard = |peer: &Peer| {
            !matches!(peer.state, PeerState::Unheard { .. }) && members.live.contains(&peer.node)
        };
        self.peers.len() + 1 == members.live.len() && self.peers.iter().all(is_heard)
    }

    /// Handles the report of a member that has no more than this owner.
    pub(super) fn handle_report(&mut self, now: Millis, from: Process, report: Report) {
        if report.is_refusal {
            return self.request_report(now, from);
        }
        let newest = report.newest.map(|newest| newest.ballot.owner);
        // Otherwise this is a late answer to `Prepare`. The member reports again when it hears of this owner.
        let knows_owner = newest == Some(self.me());
        let (copy, merged) = (report.branch, self.copy.end());
        let epoch = |history: &History| history.0.last().map(|epoch| epoch.id);
        let theirs = copy.as_ref().and_then(|branch| epoch(&branch.history));
        let is_of_owner = theirs == epoch(self.copy.history());
        let Some(peer) = self.peer(from).filter(|_| knows_owner) else {
            return;
        };
        if let PeerState::Following(progress) = &peer.state {
            if report.promised.round >= progress.attempt && !is_of_owner {
                // The member has followed another owner since. Without new operations nothing else would show it.
                peer.state = PeerState::unheard(now);
            }
        } else {
            peer.state = PeerState::Idle { copy, merged };
            peer.is_new = false;
        }
    }

    /// Handles an acknowledgement. Returns true if the replica counts from now on, or is complete from now on.
    pub(super) fn handle_ack(
        &mut self,
        now: Millis,
        from: Process,
        attempt: u32,
        offset: Offset,
        is_complete: bool,
    ) -> bool {
        let progress = match self.peer(from).map(|peer| &mut peer.state) {
            Some(PeerState::Following(progress)) if progress.attempt == attempt => progress,
            _ => return false,
        };
        let is_new = progress.acked.is_none() || is_complete;
        progress.acked = progress.acked.max(Some(offset));
        progress.is_complete |= is_complete;
        progress.heard_ms = now;
        is_new
    }

    /// Makes a member a replica if its copy is merged.
    fn follow(&mut self, step: &mut Step<'_, T>, node: Process) {
        let mut peers = self.peers.iter_mut();
        let Some(peer) = peers.find(|peer| peer.node == node) else {
            return;
        };
        let PeerState::Idle { copy: branch, .. } = &peer.state else {
            return;
        };
        // A replica with operations of its own starts from zero, because they may have changed any stream.
        let history = self.copy.history();
        let continued = branch.as_ref().filter(|b| b.is_continued_by(history));
        // So does one that has missed marks which are forgotten now.
        let forgotten = self.copy.forgotten.offset;
        let whole = continued.map(|branch| branch.whole);
        let whole = whole.filter(|whole| *whole >= forgotten).unwrap_or(0);
        // A node without a copy begins before the messages that still wait for a copy, such as those that went to a dead replica.
        // In its gap they would wait for all old data, and with them the later messages of their senders.
        let start = replay_start(&self.uncommitted, self.merged).filter(|_| branch.is_none());
        let start = start.unwrap_or(self.copy.end());
        let mut known: Vec<Branch> = self.copy.known().cloned().collect();
        known[0].whole = start;
        if let Some(epoch) = known[0].history.0.last_mut() {
            epoch.last = start;
        }
        let Ballot { round, owner } = self.config.ballot;
        self.config.ballot = Ballot::after(round, owner);
        peer.state = PeerState::Following(Progress {
            attempt: self.config.ballot.round,
            acked: None,
            whole,
            start,
            is_complete: false,
            heard_ms: step.now,
        });
        let message = ReplicaMessage::Follow {
            ballot: self.config.ballot,
            known,
            whole,
            forgotten,
        };
        step.send(node, message);
        for (before, operation) in self
            .uncommitted
            .iter()
            .filter(|(before, _)| *before >= start)
        {
            replicate(step, node, self.config.ballot.round, *before, operation);
        }
    }

    /// Does the work that is due. Returns the node that takes over, once that node has everything.
    pub(super) fn advance(&mut self, step: &mut Step<'_, T>) -> Option<Process> {
        let (me, now) = (self.me(), step.now);
        self.peers.retain(|peer| step.live.contains(&peer.node));
        for &node in step.live.iter().filter(|&&node| node != me) {
            if self.peer(node).is_none() {
                self.peers.reserve_exact(1);
                self.peers.push(Peer {
                    node,
                    state: PeerState::unheard(now),
                    retry_at: 0,
                    is_new: true,
                });
            }
        }
        for peer in &mut self.peers {
            let PeerState::Following(progress) = &mut peer.state else {
                continue;
            };
            if progress.acked == Some(self.copy.end()) {
                progress.heard_ms = now;
            } else if step.is_silent(peer.node, progress.heard_ms, SILENT_MS) {
                step.out.push(Output::Silent(peer.node));
                peer.state = PeerState::unheard(now);
                peer.retry_at = now + RETRY_MS;
            }
        }
        let is_silent = |peer: &Peer, time| matches!(peer.state, PeerState::Unheard { since, .. } if step.is_silent(peer.node, since, time));
        let is_unheard = |peer: &Peer| matches!(peer.state, PeerState::Unheard { .. });
        let mut peers = self.peers.iter();
        self.has_heard_all = peers.all(|peer| !is_unheard(peer) || is_silent(peer, PATIENCE_MS));
        self.update_contact(step);
        // The ring's next node replaces one that does not answer.
        let is_out = |peer: &&Peer| now < peer.retry_at || is_silent(peer, SILENT_MS);
        let silent = self.peers.iter().filter(is_out);
        let silent: Vec<Process> = silent.map(|peer| peer.node).collect();
        let home = step.wanted_without(&silent);
        let wanted: Vec<Process> = home.iter().copied().filter(|&node| node != me).collect();
        for &node in &wanted {
            self.follow(step, node);
        }
        self.update_config(step);
        for index in 0..self.peers.len() {
            let peer = &mut self.peers[index];
            if let PeerState::Unheard { asked, .. } = &mut peer.state
                && asked.is_none_or(|asked| now >= asked + REPEAT_MS)
            {
                *asked = Some(now);
                let node = peer.node;
                self.announce_to(step, node);
            }
        }
        self.wanted = wanted.len().min(step.replicas - 1);
        self.commit(step);
        let complete = self.following().filter(|(_, p)| p.is_complete);
        let complete = complete.filter(|(node, _)| wanted.contains(node));
        let has_all = complete.count() == wanted.len();
        if !has_all {
            self.barrier = None;
        } else if home.len() == step.wanted().len() {
            // While a wanted node is silent, the other copies may still be needed.
            self.remove_others(step, &wanted);
        }
        let first = home.first().copied();
        self.hand_over(now, first.filter(|&first| has_all && first != me))
    }

    fn update_contact(&mut self, members: &Members<'_>) {
        let has_new = self.peers.iter().any(|peer| peer.is_new);
        self.contact = match self.contact {
            Contact::Together if !members.may_lack => Contact::Together,
            _ if has_new => Contact::Meeting,
            Contact::Meeting if !members.may_lack => Contact::Together,
            _ => Contact::Apart,
        };
    }

    /// Returns true if members that may have removed messages without this owner are back, and have not reported yet.
    pub(super) fn is_meeting(&self) -> bool {
        self.contact == Contact::Meeting
    }

    /// Returns true if everything is committed, and exactly the wanted nodes have complete copies.
    pub(super) fn is_settled(&self, members: &Members<'_>) -> bool {
        let end = Some(self.copy.end());
        let home = members.wanted();
        let is_settled = |peer: &Peer| {
            let is_right = match &peer.state {
                PeerState::Unheard { .. } => false,
                PeerState::Idle { copy, .. } => copy.is_none() && !home.contains(&peer.node),
                PeerState::Following(progress) => {
                    progress.is_complete && progress.acked == end && home.contains(&peer.node)
                }
            };
            is_right && members.now >= peer.retry_at && members.live.contains(&peer.node)
        };
        self.committed == end
            && self.flushes.is_empty()
            && home.first().is_none_or(|first| *first == self.me())
            && self.peers.len() + 1 == members.live.len()
            && self.peers.iter().all(is_settled)
    }

    /// Returns true if there are as many complete copies as wanted, on whichever nodes.
    pub(super) fn has_copies(&self, members: &Members<'_>) -> bool {
        let complete = self.following().filter(|(_, p)| p.is_complete);
        1 + complete.count() >= members.wanted().len()
    }

    /// Announces a new configuration if the replicas that count have changed.
    fn update_config(&mut self, step: &mut Step<'_, T>) {
        let counted = self.following().filter(|(_, p)| p.acked.is_some());
        let replicas = counted.map(|(node, progress)| Replica {
            node,
            is_complete: progress.is_complete,
        });
        let replicas: Vec<Replica> = replicas.collect();
        let has_news = self.committed.is_some() || !replicas.is_empty();
        if has_news && self.config.replicas != replicas {
            self.config.replicas = replicas;
            self.outbid(step, 0);
        }
    }

    /// Commits operations that all replicas have acknowledged, and answers their senders.
    pub(super) fn commit(&mut self, step: &mut Step<'_, T>) {
        self.commit_acknowledged(step);
        if !self.flushes.is_empty() {
            let mut flushes = std::mem::take(&mut self.flushes);
            flushes.advance(step, self.me(), self.committed, |offset| {
                let replicas = self.following().filter(|(_, it)| it.gets(offset));
                replicas.map(|(node, it)| (node, it.attempt)).collect()
            });
            self.flushes = flushes;
        }
    }

    fn commit_acknowledged(&mut self, step: &mut Step<'_, T>) {
        let now = step.now;
        if self.counted().count() >= self.wanted {
            self.short_since = None;
        } else if now < *self.short_since.get_or_insert(now) + SHORT_MS {
            return;
        }
        let (is_first, was_serving) = (self.committed.is_none(), self.is_serving());
        // An owner whose disk has failed commits on the disks of its replicas alone. Else it could not hand over.
        let is_holder = step.disk != LocalDisk::Refusing || self.counted().next().is_none();
        let disk = self.disk.iter().filter(|disk| disk.is_strict && is_holder);
        let acked = self.counted().chain(disk.map(|disk| disk.written));
        let acked = acked.min().unwrap_or(self.copy.end());
        let committed = acked.max(self.committed.unwrap_or_default());
        self.committed = Some(committed);
        self.member_log.commit(committed);
        if is_first {
            self.update_config(step);
        }
        if !was_serving && self.is_serving() {
            step.out.push(Output::Serving);
        }
        let done = (self.uncommitted).partition_point(|(before, _)| *before < committed);
        let done = self.uncommitted.drain(..done);
        let streams = done.filter_map(|(_, operation)| operation.stream().cloned());
        let mut streams: Vec<StreamKey> = streams.collect();
        streams.dedup();
        if self.uncommitted.is_empty() {
            // One call can change 1,000 members, and a node owns thousands of partitions.
            self.uncommitted.shrink_to(UNCOMMITTED_IDLE_MAX);
        }
        step.out.extend(streams.into_iter().map(Output::Committed));
        let is_done = |waiter: &Waiter<T>| waiter.last <= committed;
        while self.waiters.front().is_some_and(is_done) {
            let waiter = self.waiters.pop_front().expect("there is one");
            let replicas = |offset| self.following().filter(move |(_, p)| p.holds(offset));
            let holders = |offset| usize::from(is_holder) + replicas(offset).count();
            let positions = waiter.positions(&self.copy);
            (step.out).push(waiter.settle(step.min_copies, step.replicas, holders, positions));
        }
        if self.waiters.is_empty() {
            self.waiters = VecDeque::new();
        }
    }

    /// Removes copies on nodes that are not wanted. All wanted replicas are complete.
    fn remove_others(&mut self, step: &mut Step<'_, T>, wanted: &[Process]) {
        let is_left = |peer: &&Peer| match &peer.state {
            _ if wanted.contains(&peer.node) => false,
            PeerState::Unheard { .. } | PeerState::Idle { copy: None, .. } => false,
            PeerState::Idle { merged, .. } => Some(*merged) <= self.committed,
            PeerState::Following(_) => true,
        };
        let left = self.peers.iter().filter(is_left);
        let left: Vec<Process> = left.map(|peer| peer.node).collect();
        if left.is_empty() {
            return;
        }
        // An empty copy has nothing to lose, and an epoch without operations is forgotten sooner.
        if !self.copy.is_empty() && !self.has_passed_barrier(step, wanted) {
            return;
        }
        self.barrier = None;
        for &node in &left {
            self.flushes.forget(node);
            if let Some(peer) = self.peer(node) {
                let (copy, merged) = (None, 0);
                peer.state = PeerState::Idle { copy, merged };
            }
        }
        self.update_config(step);
        let ballot = self.config.ballot;
        for to in left {
            let known = self.copy.known().cloned().collect();
            step.send(to, ReplicaMessage::Remove { ballot, known });
        }
    }

    /// Returns true once the wanted replicas have proved that they live, by an operation that this appends first.
    fn has_passed_barrier(&mut self, step: &mut Step<'_, T>, wanted: &[Process]) -> bool {
        let Some(barrier) = self.barrier else {
            self.barrier = Some(self.append(step, &Operation::Barrier));
            return false;
        };
        let has_passed = |(node, progress): (Process, &Progress)| {
            !wanted.contains(&node) || progress.acked >= Some(barrier)
        };
        // A node that loses its memory with its power must not have had the only copy.
        let is_on_disk = self.disk.iter().all(|disk| disk.written >= barrier);
        is_on_disk && self.following().all(has_passed)
    }

    /// Hands over to `to`, if there is one. Stops accepting messages. Returns `to` when all replicas have everything.
    fn hand_over(&mut self, now: Millis, to: Option<Process>) -> Option<Process> {
        let Some(to) = to else {
            self.ready_since = None;
            self.is_handing_over = false;
            return None;
        };
        let start = *self.ready_since.get_or_insert(now) + SETTLED_MS;
        let end = self.copy.end();
        let has_all = self.committed == Some(end)
            && self.counted().all(|acked| acked == end)
            && self.flushes.is_empty();
        if !has_all && now > start + HAND_OVER_MS {
            // The replicas are too slow. Messages are accepted again for a while.
            self.ready_since = None;
        }
        self.is_handing_over = self.ready_since.is_some() && now >= start;
        (self.is_handing_over && has_all).then_some(to)
    }
}

/// Returns the offset after which a node without a copy can keep all `uncommitted` operations, if there are any after `merged`.
fn replay_start(uncommitted: &VecDeque<(Offset, Operation)>, merged: Offset) -> Option<Offset> {
    let mut start = None;
    for (before, operation) in uncommitted
        .iter()
        .filter(|(before, _)| *before >= merged.max(1))
    {
        let start = start.get_or_insert(*before);
        // The node would acknowledge the change of a message in its gap without keeping it, and count as its second copy.
        if matches!(operation.plain(), Operation::Change { target, .. } if *target <= *start) {
            *start = before + 1;
        }
    }
    start
}

/// Sends a replica the operation that follows the offset `before`. The operations of one step travel in one message.
fn replicate<T>(
    step: &mut Step<'_, T>,
    replica: Process,
    attempt: u32,
    before: Offset,
    operation: &Operation,
) {
    if let Some(Output::Send { message, .. }) = (step.out.iter_mut())
        .rfind(|output| matches!(output, Output::Send { to, .. } if *to == replica))
        && let ReplicaMessage::Append { operations, .. } = message
        && operations.len() < APPEND_OPERATIONS_MAX
        && operation.size() < OWN_APPEND_BYTES
    {
        return operations.push(operation.clone());
    }
    let message = ReplicaMessage::Append {
        attempt,
        offset: before + 1,
        operations: vec![operation.clone()],
    };
    step.send(replica, message);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_message_of_a_group_has_its_own_outcome() {
        let replica = Progress {
            attempt: 1,
            acked: Some(9),
            whole: 3,
            start: 7,
            is_complete: false,
            heard_ms: 0,
        };
        let settled = |outcomes: Vec<(Offset, Outcome)>, min_copies| {
            let (last, to) = (9, ());
            let waiter = Waiter {
                last,
                to,
                outcomes,
                wants_positions: false,
            };
            let holders = |offset| 1 + usize::from(replica.holds(offset));
            match waiter.settle(min_copies, 2, holders, Vec::new()) {
                Output::Settled {
                    copies, outcomes, ..
                } => (copies, outcomes),
                other => panic!("{other:?}"),
            }
        };
        let (new, old, refused) = (Outcome::Done, Outcome::Repeated, Outcome::InboxFull);
        assert_eq!(
            settled(vec![(2, old), (0, refused), (9, new)], 2),
            (2, vec![old, refused, new])
        );
        // The replica still lacks the operations from 4 to 7.
        let with_gap = vec![(5, old), (0, refused), (9, new)];
        assert_eq!(settled(with_gap.clone(), 1), (1, vec![old, refused, new]));
        let unknown = Outcome::Unknown;
        assert_eq!(settled(with_gap, 2), (2, vec![unknown, refused, new]));
    }
}
