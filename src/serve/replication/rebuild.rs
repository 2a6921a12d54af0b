//! The rebuilding owner role, for an owner whose replica is not in sync (rules 9 and 10 of
//! `docs/internals/replication.md`).
//!
//! A rebuilding owner queries the members for their replicas, which also fences them. Based on
//! their reports, it takes one of three actions:
//!
//! - It hands off the partition to a node with a better replica.
//! - It extends its own replica with operations from the others, and proposes it as the only
//!   in-sync replica.
//! - It waits for more reports, or for absent nodes to return.

use std::collections::BTreeMap;

use ringpost_map::epoch::{Offset, Process};
use ringpost_map::{Entry, EntryChangeKind, Incarnation};

use crate::durability::Durability;
use crate::fencing::Fencing;
use crate::history::{Position, ReplicaExtent};
use crate::local::LocalReplicas;
use crate::message::{Attempt, ReplicaMessage, Report, ReportOf};
use crate::replica::Replica;
use crate::state_machine::{Millis, StateMachine};
use crate::step::{IncarnationStatus, Members, Output, Step};

/// Interval at which a query is resent. A reconnect resends it immediately.
const QUERY_RETRY_MS: Millis = 1000;
/// How long to wait for the report of a member that the entry does not mention.
const REPORT_TIMEOUT_MS: Millis = 4000;

/// The state of the `Query` to one member.
#[derive(Debug)]
struct QueryState<S: StateMachine> {
    /// The earliest attempt whose response is valid. Later attempts are retries of the same query.
    attempt: Attempt,
    since: Millis,
    sent_ms: Option<Millis>,
    report: Option<ReportOf<S>>,
}

impl<S: StateMachine> QueryState<S> {
    fn new(now: Millis, attempt: Attempt) -> Self {
        Self {
            attempt,
            since: now,
            sent_ms: None,
            report: None,
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct ReportedReplica<'a> {
    member: &'a IncarnationStatus,
    extent: &'a ReplicaExtent,
    is_former: bool,
}

/// What to do based on the reports so far.
#[derive(Debug)]
enum Decision {
    Wait,
    /// This member has a better replica than this node.
    HandOver(Incarnation),
    /// This node continues from its current or former replica.
    Resume {
        from_former: bool,
        is_loss: bool,
    },
}

/// Whether the rebuilt replica is synced through a position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OnDisk {
    No,
    Pending(Position),
    Yes(Position),
}

/// A rebuilding owner's state for one epoch.
#[derive(Debug)]
pub(super) struct Rebuild<S: StateMachine> {
    queries: BTreeMap<Process, QueryState<S>>,
    on_disk: OnDisk,
    /// Other nodes' operations are applied to the former replica, which replaces the current one
    /// once the map has recorded the rebuild.
    extends_former: bool,
}

impl<S: StateMachine> Rebuild<S> {
    /// Starts a rebuild. Call [`Self::advance`] afterward.
    pub(super) fn new() -> Self {
        Self {
            queries: BTreeMap::new(),
            on_disk: OnDisk::No,
            extends_former: false,
        }
    }

    /// Schedules an immediate retry of the query to `node`, unless it has already responded.
    pub(super) fn connected(&mut self, node: Process) {
        if let Some(query) = self.queries.get_mut(&node) {
            query.sent_ms = None;
        }
    }

    pub(super) fn handle_report(&mut self, from: Process, report: ReportOf<S>) {
        let query = self.queries.get_mut(&from);
        if let Some(query) = query.filter(|query| report.attempt >= query.attempt) {
            query.report = Some(report);
        }
    }

    /// See [`Partition::written`](crate::Partition::written).
    pub(super) fn written(&mut self, through: Position) {
        if self.on_disk == OnDisk::Pending(through) {
            self.on_disk = OnDisk::Yes(through);
        }
    }

    /// Makes as much progress as possible, and returns the change to propose once it is decided.
    pub(super) fn advance<T>(
        &mut self,
        step: &mut Step<'_, S, T>,
        entry: &Entry,
        fencing: &mut Fencing,
        local: &mut LocalReplicas<S>,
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
        // Unless there is a loss, adopt operations only from temporary replicas. Those of other
        // replicas could conflict with them.
        let is_source = |incarnation| is_loss || entry.lists(incarnation);
        if let Some(former) = local.former.as_mut().filter(|_| from_former) {
            // The former replica will replace the current one, so it must adopt its operations
            // first.
            let is_taken = step.me.is_some_and(is_source) && is_continued(former, &own);
            if let Some(replica) = local.current.as_ref().filter(|_| is_taken) {
                let retained: Vec<_> = replica.retained_after(former.end()).cloned().collect();
                former.continue_with(step.now, replica.history(), &retained);
            }
            // After a loss, swap the replicas only once the map has recorded it. Until then, the
            // current replica may be a listed temporary replica. The former replica would be
            // mistaken for it under rule 9, and the loss would go unrecorded.
            //
            // The swap also waits if the former replica is ahead of a listed temporary replica. Its
            // extra operations were never committed, and another listed replica may have different
            // ones at those offsets. If the proposal were lost, the two would conflict.
            let is_listed = step.me.is_some_and(|me| entry.lists(me));
            let current = local.current.as_ref();
            let is_ahead = is_listed && current.is_some_and(|current| former.end() > current.end());
            if !is_loss && !is_ahead {
                local.current = local.former.take();
            }
        }
        self.extends_former = from_former && local.former.is_some();
        let sources = step.others().filter(|member| is_source(member.incarnation));
        let sources: Vec<Process> = sources.map(|member| member.process).collect();
        if let Some(replica) = self.chosen(local)
            && !self.adopt_operations(step.now, replica, &sources)
        {
            self.send_queries(step, entry, fencing, local);
            return None;
        }
        // The chosen replica may end in uncommitted operations, and so never have entered the last
        // owner's epoch. Readers hold positions in that epoch even if it is empty, and would be
        // told of a gap if it were forgotten.
        if let Some(replica) = self.chosen(local).filter(|_| !is_loss) {
            let reports = sources
                .iter()
                .filter_map(|node| self.queries.get(node)?.report.as_ref());
            let own = step.me.is_some_and(is_source).then_some(&own);
            for extent in reports.chain(own).flat_map(|report| &report.current) {
                replica.keep_empty_epochs(&extent.history);
            }
        }
        let end = Position {
            epoch: entry.epoch,
            offset: self.chosen(local).map_or(0, |replica| replica.end()),
        };
        // Propose the replica only once it is on disk. After a crash, this node would return as the
        // same incarnation, which the map would list as the only in-sync replica.
        if local.journal.is_some() && end.offset > 0 && self.on_disk != OnDisk::Yes(end) {
            if std::mem::replace(&mut self.on_disk, OnDisk::Pending(end)) != OnDisk::Pending(end) {
                step.out.push(Output::AwaitDisk(end, Durability::Synced));
            }
            return None;
        }
        Some(EntryChangeKind::Rebuilt { is_loss })
    }

    /// Returns the replica that this node would continue from.
    fn chosen<'a>(&self, local: &'a mut LocalReplicas<S>) -> Option<&'a mut Replica<S>> {
        if self.extends_former {
            local.former.as_deref_mut()
        } else {
            local.current.as_deref_mut()
        }
    }

    /// Queries the live members that may have a replica and have not responded.
    fn send_queries<T>(
        &mut self,
        step: &mut Step<'_, S, T>,
        entry: &Entry,
        fencing: &mut Fencing,
        local: &mut LocalReplicas<S>,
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
                let token = fencing.issue(step, entry.epoch);
                step.send(member.process, ReplicaMessage::Query { token, after });
            }
        }
    }

    /// Applies the operations of the source that extends `replica` the furthest. Returns `false` if
    /// they did not all fit in its report, in which case it must be queried again.
    fn adopt_operations(
        &mut self,
        now: Millis,
        replica: &mut Replica<S>,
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

    /// Decides based on the reports so far. `own` describes this node's replicas.
    fn decide(&self, members: &Members<'_>, entry: &Entry, own: &ReportOf<S>) -> Decision {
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

        // Rule 9: a complete replica plus a temporary replica's operations make up the whole
        // partition.
        let temp_replicas = reports.filter(|(member, _)| entry.lists(member.incarnation));
        let is_sufficient = |found: &ReportedReplica<'_>| {
            // A node that continues from its former replica discards its current one. If that is a
            // temporary replica, the former replica must extend to that particular one, so that
            // none of its operations are lost.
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

        // Rule 10: continue with a loss, but only once no better replica can appear.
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

/// Returns `false` if a member is known to have no replica, which lets a new cluster start without
/// any queries.
fn may_have_replica(entry: &Entry, member: &IncarnationStatus) -> bool {
    entry.has_history || member.had_replicas
}

/// Returns whether `extent` has all of the reported replica's operations, or can adopt them.
fn reaches<O>(extent: &ReplicaExtent, report: &Report<O>) -> bool {
    let Some(other) = &report.current else {
        return false;
    };
    let can_take =
        extent.history.is_prefix_of(&other.history) && report.retained_from <= extent.history.end();
    can_take || other.history.is_prefix_of(&extent.history)
}

/// Returns whether the reported replica's retained operations extend `replica`.
fn is_continued<S: StateMachine>(replica: &Replica<S>, report: &ReportOf<S>) -> bool {
    let other = report.current.as_ref();
    report.retained_from <= replica.end()
        && other.is_some_and(|other| replica.history().is_prefix_of(&other.history))
}
