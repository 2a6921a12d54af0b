//! The tasks that every node runs as a member of the map: joining, renewing its lease, forwarding
//! records to the coordinator, and publishing its [`MapState`].
//!
//! A newly started node goes through these steps:
//!
//! 1. Once Raft is running, the node requests a *lease*, its time-limited permission to serve
//!    stored data. The first request is denied, but prompts the coordinator to send it the log.
//! 2. The node submits a `Join` record until its map lists this process as a member. That gives it
//!    an *incarnation*, the identity under which the map tracks its replicas.
//! 3. The node requests a lease for that incarnation, and renews it every two seconds.
//! 4. If the node leaves permanently, it submits the records that mark it as leaving and remove it.
//!
//! A *token* is the random number by which the map recognizes this process.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_map::{LEASE, MapState, PartitionMap, Registration};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Status};

use super::context::{Context, Departure, SUBMISSIONS_MAX, Submission};
use super::instance::{RAFT_LEASE, RaftInstance};
use super::messages::{LeaseRequest, RECORDS_MAX, Reply, Request};

/// The retry interval for records about this process.
const RESUBMIT_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between lease renewals. Short enough that most of the lease remains after an
/// election.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// The backoff after a failed renewal, which doubles from [`RETRY_MIN`] up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_millis(500);
/// The coordinator batches submitted records for this long per member between writes. Every member
/// submits records and receives every write, so without batching the cost of a startup or failover
/// would be quadratic in the cluster size.
const BATCH_TIME_PER_MEMBER: Duration = Duration::from_millis(5);
/// It also batches for this many times as long as its last write took. Every write costs each node a
/// pass over all partitions, so nodes that are short of CPU must get fewer and larger ones.
const BATCH_TIME_PER_WRITE: u32 = 16;
const BATCH_TIME_MAX: Duration = Duration::from_millis(250);

/// Keeps this process registered in the map. It outlives individual Raft instances.
pub(super) struct MemberTask {
    context: Arc<Context>,
    registration: Registration,
    /// Whether this process has ever been a member under its current token.
    has_joined: bool,
}

impl MemberTask {
    pub fn new(context: Arc<Context>, registration: Registration) -> Self {
        Self {
            context,
            registration,
            has_joined: false,
        }
    }

    /// Runs until the task is cancelled.
    pub async fn run(mut self) {
        let context = Arc::clone(&self.context);
        let mut instances = context.instance.subscribe();
        loop {
            let instance = instances.borrow_and_update().clone();
            let Some(instance) = instance else {
                context.publish(|map_state| map_state.coordinator = None);
                drop(instances.changed().await);
                continue;
            };
            // The token changes when this process moves to another cluster, which it has yet to
            // join.
            self.has_joined &= self.registration.token == instance.token;
            self.registration.token = instance.token;
            self.registration.inherited.clone_from(&instance.inherited);
            self.registration.resources.directory = instance.voter_tag;
            // Publish the new map first, so that `maintain_lease` does not use the incarnation from
            // the previous one.
            self.publish_map(&instance);
            tokio::select! {
                biased;
                _ = instances.changed() => {}
                () = self.maintain_membership(&instance) => {}
                () = maintain_lease(&context, &instance) => {}
            }
        }
    }

    /// Publishes the [`MapState`] for the map that Raft has applied, and returns that map.
    fn publish_map(&self, instance: &RaftInstance) -> Arc<PartitionMap> {
        let state = instance.store.applied().borrow().clone();
        let incarnation = self.registration.incarnation(&state.map);
        let coordinator = self.context.coordinator.borrow().clone();
        self.context.publish(|map_state| {
            if incarnation != map_state.incarnation {
                // A lease is only valid for the incarnation that it was granted to.
                map_state.lease_until = Duration::ZERO;
            }
            *map_state = MapState {
                map: Arc::clone(&state.map),
                incarnation,
                lease_until: map_state.lease_until,
                coordinator,
                voters: state.head.electorate.voting_nodes(),
                maps_abandoned: instance.maps_abandoned,
                blockers: std::mem::take(&mut map_state.blockers),
            };
        });
        state.map
    }

    /// Publishes every new map, and submits any records about this process that the map is missing.
    /// Never returns.
    async fn maintain_membership(&mut self, instance: &RaftInstance) {
        let context = Arc::clone(&self.context);
        let mut applied = instance.store.applied().subscribe();
        let mut coordinators = context.coordinator.subscribe();
        let mut departures = context.departure.subscribe();
        let mut views = context.network.views.clone();
        let mut submitted_for = None;
        let mut resubmit_at = Instant::now();
        loop {
            applied.mark_unchanged();
            let coordinator = coordinators.borrow_and_update().clone();
            let departure = *departures.borrow_and_update();
            let map = self.publish_map(instance);
            self.update_registration(&map, departure);
            // Resubmit immediately only if this member, the coordinator or the departure stage
            // changed. Most new maps only add records about other nodes.
            let member = map.members.get(&self.registration.node);
            let version = member.map_or(map.last_removal, |member| member.version);
            let inputs = Some((version, coordinator, departure));
            let is_due = Instant::now() >= resubmit_at;
            // Two processes with the same ID run side by side until gossip stops the older one,
            // which must not reclaim its membership. A process that has never joined is exempt,
            // because its clock may simply have gone backward.
            let is_replaced = self.has_joined
                && member.is_some_and(|member| member.process > self.registration.process);
            let record = self.registration.next_record(&map).filter(|_| !is_replaced);
            let is_pending = record.is_some();
            if let Some(record) = record.filter(|_| is_due || inputs != submitted_for) {
                submitted_for = inputs;
                resubmit_at =
                    Instant::now() + context.router.cluster.slowdown.stretch(RESUBMIT_INTERVAL);
                context.submit(instance.map, record, false);
            }
            tokio::select! {
                Ok(()) = applied.changed() => {}
                Ok(()) = coordinators.changed() => {}
                Ok(()) = departures.changed() => {}
                Ok(()) = views.changed() => {}
                () = sleep_until(resubmit_at), if is_pending => {}
            }
        }
    }

    fn update_registration(&mut self, map: &PartitionMap, departure: Departure) {
        let registration = &mut self.registration;
        // Gossip raises the process's generation if the clock went backward.
        if let Some(me) = self.context.network.view().me() {
            registration.process = me.generation;
        }
        registration.is_leaving = departure >= Departure::Draining;
        registration.has_drained = departure == Departure::Removing;
        if registration.incarnation(map).is_none() {
            return;
        }
        // From now on, this process may receive replicas, and must declare that if it ever rejoins.
        registration.had_replicas = true;
        self.has_joined = true;
    }
}

/// Renews the lease with the coordinator. The request also prompts the coordinator to replicate the
/// log to this node. Never returns.
async fn maintain_lease(context: &Context, instance: &RaftInstance) {
    let mut map_states = context.map_state.subscribe();
    let mut departures = context.departure.subscribe();
    let mut retry = RETRY_MIN;
    context
        .has_found_coordinator
        .store(false, Ordering::Relaxed);
    loop {
        let (incarnation, coordinator) = {
            let map_state = map_states.borrow_and_update();
            (map_state.incarnation, map_state.coordinator.clone())
        };
        // A node that can reach the coordinator but receives no replication has a stale map. It
        // omits its incarnation and so is denied a lease, which stops it from serving and from
        // being elected as an owner.
        let receives_log = instance.raft.is_leader() || instance.silence() < RAFT_LEASE;
        let lease_request = LeaseRequest {
            voter: instance.voter.clone(),
            process: context
                .network
                .view()
                .me()
                .map_or(instance.voter.since, |me| me.generation),
            token: instance.token,
            incarnation: incarnation.filter(|_| receives_log),
            is_temporary: instance.is_temporary,
            resigns: *departures.borrow_and_update() >= Departure::Resigning,
        };
        let renewal = async {
            // The coordinator counts the lease from when it grants it. We count from before the
            // request, so that we stop serving no later than the coordinator assumes (rule 11 in
            // `docs/internals/replication.md`).
            let requested_at = context.now();
            let has_lease =
                request_lease(context, instance, coordinator.as_ref(), lease_request).await;
            context
                .confirmed_at
                .send_replace(has_lease.map(|_| requested_at));
            if has_lease == Some(true) {
                context.publish(|map_state| {
                    if map_state.incarnation == incarnation {
                        map_state.lease_until = requested_at + LEASE;
                    }
                });
            }
            if has_lease.is_some() && receives_log {
                retry = RETRY_MIN;
                let elapsed = context.now().saturating_sub(requested_at);
                sleep(RENEWAL_INTERVAL.saturating_sub(elapsed)).await;
            } else {
                sleep(context.router.cluster.slowdown.stretch(retry)).await;
                retry = RETRY_MAX.min(2 * retry);
            }
        };
        // Renew immediately if our incarnation, the coordinator or our departure stage changes.
        let has_changed =
            |now: &MapState| now.incarnation != incarnation || now.coordinator != coordinator;
        tokio::select! {
            () = renewal => {}
            () = async { drop(map_states.wait_for(has_changed).await) } => retry = RETRY_MIN,
            Ok(()) = departures.changed() => {}
        }
    }
}

/// Requests a lease from the coordinator. Returns whether it was granted, or `None` if no
/// coordinator confirmed its quorum.
async fn request_lease(
    context: &Context,
    instance: &RaftInstance,
    coordinator: Option<&NodeId>,
    lease_request: LeaseRequest,
) -> Option<bool> {
    let request = Request::RenewLease(instance.map, lease_request);
    let reply = context.call(coordinator?, request).await;
    // Tell the election timer whether that node still acts as the coordinator. Only a reply or an
    // explicit rejection shows that, so other errors leave the flag unchanged.
    let is_rejection = |status: &Status| status.code() == Code::FailedPrecondition;
    if reply.as_ref().err().is_none_or(is_rejection) {
        context
            .has_found_coordinator
            .store(reply.is_ok(), Ordering::Relaxed);
    }
    match reply {
        Ok(Reply::Lease { has_lease }) => Some(has_lease),
        Ok(_) | Err(_) => None,
    }
}

/// Writes submitted records if this node is the coordinator, and forwards them to the coordinator
/// otherwise. Never returns.
pub(super) async fn forward_records(context: Arc<Context>, mut queue: mpsc::Receiver<Submission>) {
    let mut coordinators: watch::Receiver<Option<NodeId>> = context.coordinator.subscribe();
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, SUBMISSIONS_MAX).await > 0 {
        let batch = std::mem::take(&mut batch).into_iter();
        let coordinator = coordinators.borrow_and_update().clone();
        let Some((instance, coordinator)) = context.instance.borrow().clone().zip(coordinator)
        else {
            continue;
        };
        let is_local = coordinator == *context.router.me();
        // Drop records for another generation, and never forward a record a second time.
        let batch = batch.filter(|submission| {
            submission.map == instance.map && (is_local || !submission.is_forwarded)
        });
        let map = Arc::clone(&instance.store.applied().borrow().map);
        let mut records = map.coalesce(batch.map(|submission| submission.record));
        let submit = async {
            if is_local {
                let members = context.network.view().members.len();
                let started_at = Instant::now();
                instance.write(records).await;
                let interval = batch_time(members, started_at.elapsed());
                sleep_until(started_at + context.router.cluster.slowdown.stretch(interval)).await;
            } else if !records.is_empty() {
                // Dropping the excess is safe, because submitters retry until the map reflects
                // their records.
                records.truncate(RECORDS_MAX);
                let request = Request::Submit(instance.map, records);
                drop(context.call(&coordinator, request).await);
            }
        };
        // Stop waiting if the coordinator changes, so that later records are not stuck behind a
        // dead one.
        tokio::select! {
            () = submit => {}
            _ = coordinators.changed() => {}
        }
    }
}

/// Returns the minimum interval between the start of a write that took `write_time` and the next.
fn batch_time(members: usize, write_time: Duration) -> Duration {
    let by_size = BATCH_TIME_PER_MEMBER.saturating_mul(members.try_into().unwrap_or(u32::MAX));
    let by_load = write_time.saturating_mul(BATCH_TIME_PER_WRITE);
    by_size.max(by_load).min(BATCH_TIME_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_grow_with_the_cluster_and_with_slow_writes() {
        let ms = Duration::from_millis;
        assert_eq!(batch_time(3, Duration::ZERO), ms(15));
        assert_eq!(batch_time(20, ms(1)), ms(100));
        assert_eq!(batch_time(3, ms(10)), ms(160));
        assert_eq!(batch_time(1000, ms(5000)), BATCH_TIME_MAX);
    }
}
