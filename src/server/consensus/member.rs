//! This process as a member: it joins the map, keeps its lease, sends records to the coordinator,
//! and publishes its [`Standing`].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_cluster::map::{Applicant, LEASE, PartitionMap, Standing};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Status};

use super::context::{Context, Departure, SUBMISSIONS_MAX, Submission};
use super::instance::{RAFT_LEASE, RaftInstance};
use super::messages::{LeaseRequest, RECORDS_MAX, Reply, Request};

/// Time after which a record about this process is submitted again.
const REPEAT: Duration = Duration::from_millis(500);
/// Time between two renewals of the lease. It is so short that most of the lease is left after an
/// election.
const RENEWAL: Duration = Duration::from_secs(2);
/// Pause after a failed renewal. It doubles from [`RETRY_MIN`] up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_millis(500);
/// Between two writes the coordinator gathers submitted records for this time, multiplied by the
/// number of members. All members submit records, and all receive each write. So without batching,
/// the work of a start or a failover would grow with the square of their number.
const GATHER_PER_MEMBER: Duration = Duration::from_millis(5);
const GATHER_MAX: Duration = Duration::from_millis(250);

/// This process's membership of the map. It outlasts the runs of Raft.
pub(super) struct MemberTask {
    context: Arc<Context>,
    applicant: Applicant,
    /// This process has been a member under its current token.
    has_joined: bool,
}

impl MemberTask {
    pub fn new(context: Arc<Context>, applicant: Applicant) -> Self {
        Self {
            context,
            applicant,
            has_joined: false,
        }
    }

    /// Never returns.
    pub async fn run(mut self) {
        let context = Arc::clone(&self.context);
        let mut instances = context.instance.subscribe();
        loop {
            let instance = instances.borrow_and_update().clone();
            let Some(instance) = instance else {
                context.publish(|standing| standing.coordinator = None);
                drop(instances.changed().await);
                continue;
            };
            self.has_joined &= self.applicant.token == instance.token;
            self.applicant.token = instance.token;
            self.applicant.inherited.clone_from(&instance.inherited);
            self.applicant.resources.directory = instance.voter_tag;
            // Publish the new map first, so that `keep_lease` does not ask with the holder from the
            // previous one.
            self.publish_map(&instance);
            tokio::select! {
                biased;
                _ = instances.changed() => {}
                () = self.keep_joined(&instance) => {}
                () = keep_lease(&context, &instance) => {}
            }
        }
    }

    /// Publishes the standing for the map that Raft has applied, and returns that map.
    fn publish_map(&self, instance: &RaftInstance) -> Arc<PartitionMap> {
        let state = instance.store.applied().borrow().clone();
        let incarnation = self.applicant.incarnation(&state.map);
        let coordinator = self.context.coordinator.borrow().clone();
        self.context.publish(|standing| {
            if incarnation != standing.incarnation {
                // A lease is given to one holder.
                standing.lease_until = Duration::ZERO;
            }
            *standing = Standing {
                map: Arc::clone(&state.map),
                incarnation,
                lease_until: standing.lease_until,
                coordinator,
                voters: state.head.electorate.voting_nodes(),
                maps_given_up: instance.maps_given_up,
                obstacles: std::mem::take(&mut standing.obstacles),
            };
        });
        state.map
    }

    /// Publishes each new map, and submits the records about this process that the map still lacks.
    /// Never returns.
    async fn keep_joined(&mut self, instance: &RaftInstance) {
        let context = Arc::clone(&self.context);
        let mut applied = instance.store.applied().subscribe();
        let mut coordinators = context.coordinator.subscribe();
        let mut departures = context.departure.subscribe();
        let (mut submitted_for, mut repeat_at) = (None, Instant::now());
        loop {
            applied.mark_unchanged();
            let coordinator = coordinators.borrow_and_update().clone();
            let departure = *departures.borrow_and_update();
            let map = self.publish_map(instance);
            self.update_applicant(&map, departure);
            // Submit again at once only if this member, the coordinator or the drain has changed.
            // Most new maps have only the records of other nodes.
            let member = map.members.get(&self.applicant.node);
            let version = member.map_or(map.last_removal, |member| member.version);
            let occasion = Some((version, coordinator, departure));
            let is_due = Instant::now() >= repeat_at;
            // Two processes with one ID run side by side until gossip ends the older one, which
            // must not take its place back. A process that has never joined is not held back,
            // because its clock may simply have been set back.
            let is_replaced = self.has_joined
                && member.is_some_and(|member| member.process > self.applicant.process);
            if is_due || occasion != submitted_for {
                (submitted_for, repeat_at) = (occasion, Instant::now() + REPEAT);
                if let Some(record) = self.applicant.next_record(&map)
                    && !is_replaced
                {
                    context.submit(instance.map, record, false);
                }
            }
            tokio::select! {
                Ok(()) = applied.changed() => {}
                Ok(()) = coordinators.changed() => {}
                Ok(()) = departures.changed() => {}
                () = sleep_until(repeat_at) => {}
            }
        }
    }

    fn update_applicant(&mut self, map: &PartitionMap, departure: Departure) {
        let applicant = &mut self.applicant;
        // Gossip gives a process a later start if the clock was set back.
        if let Some(me) = self.context.network.view().me() {
            applicant.process = me.generation;
        }
        applicant.is_leaving = departure >= Departure::Drains;
        applicant.has_drained = departure == Departure::RemovesItself;
        if applicant.incarnation(map).is_none() {
            return;
        }
        // From now on this process may get copies. If it has to join again, it must say so.
        applicant.had_copies = true;
        self.has_joined = true;
    }
}

/// Renews the lease at the coordinator. The request also makes the coordinator send this node the
/// log. Never returns.
async fn keep_lease(context: &Context, instance: &RaftInstance) {
    let mut standings = context.standing.subscribe();
    let mut departures = context.departure.subscribe();
    let mut retry = RETRY_MIN;
    context
        .has_found_coordinator
        .store(false, Ordering::Relaxed);
    loop {
        let (incarnation, coordinator) = {
            let standing = standings.borrow_and_update();
            (standing.incarnation, standing.coordinator.clone())
        };
        // A node that can call the coordinator but cannot be called has a stale map. It asks for no
        // lease, so it stops serving and is not elected as an owner.
        let gets_log = instance.raft.is_leader() || instance.silence() < RAFT_LEASE;
        let lease_request = LeaseRequest {
            voter: instance.voter.clone(),
            process: context
                .network
                .view()
                .me()
                .map_or(instance.voter.since, |me| me.generation),
            token: instance.token,
            incarnation: incarnation.filter(|_| gets_log),
            is_temporary: instance.is_temporary,
            resigns: *departures.borrow_and_update() >= Departure::GivesUpVote,
        };
        let renewing = async {
            // The lease counts from before the request, so that it ends here no later than the
            // coordinator assumes (rule 11).
            let asked_at = context.now();
            let has_lease = ask(context, instance, coordinator.as_ref(), lease_request).await;
            context
                .confirmed_at
                .send_replace(has_lease.map(|_| asked_at));
            if has_lease == Some(true) {
                context.publish(|standing| {
                    if standing.incarnation == incarnation {
                        standing.lease_until = asked_at + LEASE;
                    }
                });
            }
            if has_lease.is_some() && gets_log {
                retry = RETRY_MIN;
                sleep(RENEWAL).await;
            } else {
                sleep(retry).await;
                retry = RETRY_MAX.min(2 * retry);
            }
        };
        let is_news =
            |now: &Standing| now.incarnation != incarnation || now.coordinator != coordinator;
        tokio::select! {
            () = renewing => {}
            () = async { drop(standings.wait_for(is_news).await) } => retry = RETRY_MIN,
            Ok(()) = departures.changed() => {}
        }
    }
}

/// Asks the coordinator for a lease. Returns whether it was given, or `None` if no coordinator has
/// confirmed its majority.
async fn ask(
    context: &Context,
    instance: &RaftInstance,
    coordinator: Option<&NodeId>,
    lease_request: LeaseRequest,
) -> Option<bool> {
    let request = Request::RenewLease(instance.map, lease_request);
    let answer = context.call(coordinator?, request).await;
    let is_rejection = |status: &Status| status.code() == Code::FailedPrecondition;
    if answer.as_ref().err().is_none_or(is_rejection) {
        context
            .has_found_coordinator
            .store(answer.is_ok(), Ordering::Relaxed);
    }
    match answer {
        Ok(Reply::Lease { has_lease }) => Some(has_lease),
        Ok(_) | Err(_) => None,
    }
}

/// Writes submitted records if this node is the coordinator, and sends them there otherwise. Never
/// returns.
pub(super) async fn pass_on(context: Arc<Context>, mut queue: mpsc::Receiver<Submission>) {
    let mut coordinators: watch::Receiver<Option<NodeId>> = context.coordinator.subscribe();
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, SUBMISSIONS_MAX).await > 0 {
        let batch = std::mem::take(&mut batch).into_iter();
        let coordinator = coordinators.borrow_and_update().clone();
        let Some((instance, coordinator)) = context.instance.borrow().clone().zip(coordinator)
        else {
            continue;
        };
        let is_here = coordinator == *context.router.me();
        let batch = batch.filter(|submission| {
            submission.map == instance.map && (is_here || !submission.is_forwarded)
        });
        let map = Arc::clone(&instance.store.applied().borrow().map);
        let mut records = map.condense(batch.map(|submission| submission.record));
        let passing = async {
            if is_here {
                let members = u32::try_from(context.network.view().members.len());
                let pause = GATHER_PER_MEMBER * members.unwrap_or(u32::MAX);
                tokio::join!(instance.write(records), sleep(pause.min(GATHER_MAX)));
            } else if !records.is_empty() {
                // Dropping the rest is safe: each sender repeats its record until the map has it.
                records.truncate(RECORDS_MAX);
                let request = Request::Submit(instance.map, records);
                drop(context.call(&coordinator, request).await);
            }
        };
        // Later records must not wait for a coordinator that is dead.
        tokio::select! {
            () = passing => {}
            _ = coordinators.changed() => {}
        }
    }
}
