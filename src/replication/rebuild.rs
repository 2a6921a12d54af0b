//! The rebuilding owner role, for an owner whose replica is not in sync (rules 9 and 10 of
//! `docs/concepts/replication.md`).
//!
//! A rebuilding owner queries the members for their replicas, which also fences them. Based on
//! their reports, it takes one of three actions:
//!
//! - It hands off the partition to a node with a better replica.
//! - It extends its own replica with operations from the others, and proposes it as the only
//!   in-sync replica.
//! - It waits for more reports, or for absent nodes to return.

use std::collections::BTreeMap;

use ringpost_chat::{Millis, Offset, PartitionLog, Position, Process, ReplicaExtent};
use ringpost_cluster::map::{Entry, EntryChangeKind, Incarnation};

use super::fencing::Fencing;
use super::message::{Attempt, ReplicaMessage, Report};
use super::replica::LocalReplicas;
use super::step::{IncarnationStatus, Members, Output, Step};

/// Interval at which a member is asked again. A new connection triggers it at once.
const QUERY_RETRY_MS: Millis = 1000;
/// Time to wait for the report of a member that the entry does not mention.
const REPORT_TIMEOUT_MS: Millis = 4000;

/// The state of the `Query` to one member.
#[derive(Debug)]
struct QueryState {
    /// The first attempt whose answer counts. Later ones only repeat the question.
    attempt: Attempt,
    since: Millis,
    sent_ms: Option<Millis>,
    report: Option<Report>,
}

impl QueryState {
    fn new(now: Millis, attempt: Attempt) -> Self {
        Self {
            attempt,
            since: now,
            sent_ms: None,
            report: None,
        }
    }
}

/// A replica that a member has reported.
#[derive(Debug, Clone, Copy)]
struct ReportedReplica<'a> {
    member: &'a IncarnationStatus,
    extent: &'a ReplicaExtent,
    is_former: bool,
}

/// The decision that follows from the reports so far.
#[derive(Debug)]
enum Decision {
    Wait,
    /// This member has a better replica than this node.
    HandOver(Incarnation),
    /// This node goes on, from its present replica or from its former one.
    Resume {
        from_former: bool,
        is_loss: bool,
    },
}

/// Whether this node's disk has the rebuilt replica, up to which position. That matters only under
/// `--sync always`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OnDisk {
    No,
    Pending(Position),
    Yes(Position),
}

/// The state of one attempt to rebuild a partition, for one epoch.
#[derive(Debug)]
pub(super) struct Rebuild {
    queries: BTreeMap<Process, QueryState>,
    on_disk: OnDisk,
    /// The operations of others go to this node's former replica, which replaces the present one
    /// once the loss is decided.
    extends_former: bool,
}

impl Rebuild {
    /// Begins without a report. [`Self::advance`] has to follow.
    pub(super) fn new() -> Self {
        Self {
            queries: BTreeMap::new(),
            on_disk: OnDisk::No,
            extends_former: false,
        }
    }

    /// Asks a member again soon, unless it has answered.
    pub(super) fn connected(&mut self, node: Process) {
        if let Some(query) = self.queries.get_mut(&node) {
            query.sent_ms = None;
        }
    }

    /// Takes a member's answer.
    pub(super) fn handle_report(&mut self, from: Process, report: Report) {
        let query = self.queries.get_mut(&from);
        if let Some(query) = query.filter(|query| report.attempt >= query.attempt) {
            query.report = Some(report);
        }
    }

    /// See [`super::Partition::written`].
    pub(super) fn written(&mut self, through: Position) {
        if self.on_disk == OnDisk::Pending(through) {
            self.on_disk = OnDisk::Yes(through);
        }
    }

    /// Does what has become possible. Returns what this node proposes, once it knows.
    pub(super) fn advance<T>(
        &mut self,
        step: &mut Step<'_, T>,
        entry: &Entry,
        fencing: &mut Fencing,
        local: &mut LocalReplicas,
    ) -> Option<EntryChangeKind> {
        self.send_queries(step, entry, fencing, local);
        let own = local.report(0, Offset::MAX);
        let (from_former, is_loss) = match self.decide(step, entry, &own) {
            Decision::Wait => return None,
            Decision::HandOver(to) => return Some(EntryChangeKind::HandOver(to)),
            Decision::Resume {
                from_former,
                is_loss,
            } => (from_former, is_loss),
        };
        // Without a loss only a temporary replica's operations may be taken. Those of another
        // replica could contradict them.
        let is_source = |incarnation| is_loss || entry.lists(incarnation);
        if let Some(former) = local.former.as_mut().filter(|_| from_former) {
            // The present replica will be replaced by the former one, so the former one takes its
            // operations first.
            let is_taken = step.me.is_some_and(is_source) && is_continued(former, &own);
            if let Some(replica) = local.current.as_ref().filter(|_| is_taken) {
                let retained: Vec<_> = replica.retained_after(former.end()).cloned().collect();
                former.continue_with(step.now, replica.history(), &retained);
            }
            // After a loss the replicas are swapped only when the map has recorded it. Until then
            // the present replica may be a listed temporary replica. A former replica in its place
            // would pass for that temporary replica by rule 9, and the loss would not be marked.
            if !is_loss {
                local.current = local.former.take();
            }
        }
        self.extends_former = from_former && is_loss;
        let sources = step.others().filter(|member| is_source(member.incarnation));
        let sources: Vec<Process> = sources.map(|member| member.process).collect();
        if let Some(replica) = self.chosen(local)
            && !self.adopt_operations(step.now, replica, &sources)
        {
            self.send_queries(step, entry, fencing, local);
            return None;
        }
        let end = Position {
            epoch: entry.epoch,
            offset: self.chosen(local).map_or(0, |replica| replica.end()),
        };
        // Propose the replica only when it is on disk. After a crash this node would return as the
        // same incarnation, and the map would have it as the only in-sync replica.
        let is_strict = local
            .journal
            .as_ref()
            .is_some_and(|(journal, _)| journal.is_strict);
        if is_strict && end.offset > 0 && self.on_disk != OnDisk::Yes(end) {
            if std::mem::replace(&mut self.on_disk, OnDisk::Pending(end)) != OnDisk::Pending(end) {
                step.out.push(Output::AwaitDisk(end));
            }
            return None;
        }
        Some(EntryChangeKind::Rebuilt { is_loss })
    }

    /// Returns the replica from which this node would go on.
    fn chosen<'a>(&self, local: &'a mut LocalReplicas) -> Option<&'a mut PartitionLog> {
        if self.extends_former {
            local.former.as_deref_mut()
        } else {
            local.current.as_deref_mut()
        }
    }

    /// Asks the live members that may have a replica and have not answered.
    fn send_queries<T>(
        &mut self,
        step: &mut Step<'_, T>,
        entry: &Entry,
        fencing: &mut Fencing,
        local: &mut LocalReplicas,
    ) {
        let now = step.now;
        let after = self.chosen(local).map_or(0, |replica| replica.end());
        self.queries.retain(|node, _| step.is_live(*node));
        for member in step
            .others()
            .filter(|member| may_have_replica(entry, member))
        {
            let query = self
                .queries
                .entry(member.process)
                .or_insert(QueryState::new(now, fencing.next_attempt()));
            if query.report.is_none()
                && query
                    .sent_ms
                    .is_none_or(|sent_ms| now >= sent_ms + QUERY_RETRY_MS)
            {
                query.sent_ms = Some(now);
                let command = fencing.issue(step, entry.epoch);
                step.send(member.process, ReplicaMessage::Query { command, after });
            }
        }
    }

    /// Applies the operations of the source that continues `replica` furthest. Returns false if that
    /// source has more operations than its report had space for, and has to be asked again.
    fn adopt_operations(
        &mut self,
        now: Millis,
        replica: &mut PartitionLog,
        sources: &[Process],
    ) -> bool {
        let continuing = sources.iter().filter_map(|node| {
            let report = self.queries.get(node)?.report.as_ref()?;
            let history = &report.current.as_ref()?.history;
            is_continued(replica, report).then_some((*node, report, history))
        });
        let best = continuing.max_by_key(|(.., history)| history.position(history.end()));
        let Some((node, report, history)) = best else {
            return true;
        };
        replica.continue_with(now, history, &report.operations);
        let has_all = replica.end() == history.end();
        if !has_all {
            self.queries
                .insert(node, QueryState::new(now, report.attempt + 1));
        }
        has_all
    }

    /// Decides from the reports so far. `own` describes the replicas of this node.
    fn decide(&self, members: &Members<'_>, entry: &Entry, own: &Report) -> Decision {
        let report_of = |member: &IncarnationStatus| match self.queries.get(&member.process) {
            _ if Some(member.incarnation) == members.me => Some(own),
            query => query?.report.as_ref(),
        };
        let reports = members
            .incarnations
            .iter()
            .filter_map(|member| Some((member, report_of(member)?)));
        let found = reports.clone().flat_map(|(member, report)| {
            let both = [(&report.current, false), (&report.former, true)].into_iter();
            both.filter_map(move |(extent, is_former)| {
                let extent = extent.as_ref()?;
                Some(ReportedReplica {
                    member,
                    extent,
                    is_former,
                })
            })
        });
        let is_own = |found: &ReportedReplica<'_>| Some(found.member.incarnation) == members.me;
        let decision = |best: Option<ReportedReplica<'_>>, is_loss| match best {
            Some(found) if !is_own(&found) => Decision::HandOver(found.member.incarnation),
            _ => Decision::Resume {
                from_former: best.is_some_and(|found| found.is_former),
                is_loss,
            },
        };

        // Rule 9: a complete replica and the operations of a temporary replica are the whole
        // partition.
        let temp_replicas = reports.filter(|(member, _)| entry.lists(member.incarnation));
        let is_sufficient = |found: &ReportedReplica<'_>| {
            // A node that goes on from its former replica gives up its present one. If that is a
            // temporary replica, the former replica must reach up to this very temporary replica,
            // so that none of its operations is lost.
            let is_witness = |member: &IncarnationStatus| {
                !entry.lists(found.member.incarnation)
                    || member.incarnation == found.member.incarnation
            };
            let mut temp_replicas = temp_replicas
                .clone()
                .filter(|(member, _)| is_witness(member));
            !found.extent.has_gap()
                && temp_replicas.any(|(_, report)| reaches(found.extent, report))
        };
        let sufficient = found.clone().filter(is_sufficient);
        if let Some(best) = sufficient.max_by_key(|found| (is_own(found), !found.is_former)) {
            return decision(Some(best), false);
        }

        // Rule 10: the partition goes on with a loss, but only when no better replica can appear
        // any more.
        let is_awaited = |member: &IncarnationStatus| match self.queries.get(&member.process) {
            _ if report_of(member).is_some() => false,
            _ if entry.mentions(&member.node) => true,
            Some(query) => !members.is_unresponsive(member.process, query.since, REPORT_TIMEOUT_MS),
            None => false,
        };
        let may_return =
            |member: &IncarnationStatus| entry.is_in_sync(member.incarnation) || is_awaited(member);
        let best = found.max_by_key(|found| (found.extent.rank(), is_own(found), !found.is_former));
        let is_loss = entry.has_history || best.is_some();
        let awaits_directory = members
            .missing
            .iter()
            .any(|missing| entry.refers_to(*missing));
        if awaits_directory
            || members.incarnations.iter().any(may_return)
            || (is_loss && members.awaits_leases)
        {
            return Decision::Wait;
        }
        decision(best, is_loss)
    }
}

/// Returns false for a member that is known to have no replica of a partition. This lets a new
/// cluster begin without any queries.
fn may_have_replica(entry: &Entry, member: &IncarnationStatus) -> bool {
    entry.has_history || member.had_replicas
}

/// Returns true if a replica has all operations of the reported one, or can take them from it.
fn reaches(extent: &ReplicaExtent, report: &Report) -> bool {
    let Some(other) = &report.current else {
        return false;
    };
    let can_take =
        extent.history.is_prefix_of(&other.history) && report.retained_from <= extent.history.end();
    can_take || other.history.is_prefix_of(&extent.history)
}

/// Returns true if the operations that the reported replica keeps continue this one.
fn is_continued(replica: &PartitionLog, report: &Report) -> bool {
    let other = report.current.as_ref();
    report.retained_from <= replica.end()
        && other.is_some_and(|other| replica.history().is_prefix_of(&other.history))
}
