//! Decides which cluster may use the archive.
//!
//! The database stores its owner's cluster ID, and every transaction checks it. [`decide`] has the
//! rules for changing it, and `Ownership` applies them once per second on every node.

use std::time::Duration;

use ringpost_chat::features::archive_sync;
use ringpost_common::config::Config;
use ringpost_engine::router::Router;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};

use super::shared::Shared;
use super::store::ArchiveResult;

/// How long a cluster without disks keeps the archive after its last renewal.
const LEASE: Duration = Duration::from_secs(3);
/// Interval at which a node checks that its cluster still owns the archive, and renews the lease.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a node checks whether its cluster has become the owner.
const TAKEOVER_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which a node checks whether it has a quorum. No query is involved.
const QUORUM_INTERVAL: Duration = Duration::from_millis(20);

/// How a cluster describes itself to the database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// The cluster ID. It uses all 64 bits.
    pub id: u64,
    /// The value of `--cluster`.
    pub name: String,
    /// The value of `--partitions`.
    pub partitions: u32,
    /// Whether any node has a data directory. Such a cluster may return after any length of time.
    pub is_durable: bool,
}

impl Claim {
    /// Returns the claim of this node's cluster, or `None` while the node has no quorum.
    fn of(router: &Router) -> Option<Self> {
        let map = &router.topology().map_state.map;
        router.cluster.has_quorum().then(|| Self {
            id: map.cluster,
            name: router.config.node.cluster.clone(),
            partitions: router.config.node.partitions,
            is_durable: map.members.values().any(|member| member.has_disk),
        })
    }

    /// Explains why a node with `config` can never use this cluster's archive, if the reason is its
    /// partition count.
    pub fn partitions_mismatch(&self, config: &Config) -> Option<String> {
        let (stored, own) = (self.partitions, config.partitions);
        (self.name == config.cluster && stored != own).then(|| {
            format!(
                "the archive has {stored} partitions, but --partitions is {own}; start the nodes \
                 with --partitions {stored}, without any data directory that was created with \
                 {own}, or restore a backup into a new cluster and database to change the count"
            )
        })
    }
}

/// The cluster that owns the archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    pub claim: Claim,
    /// The time since the claim was last stored.
    pub age: Duration,
}

/// What a node does about the archive's owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// Its cluster is the owner.
    Keep,
    /// Its cluster is the owner, and must store its claim again.
    Renew,
    /// It makes its cluster the owner.
    Take,
    /// It leaves the archive alone.
    Yield,
}

/// Applies the rules of ownership. `is_forced` is set by `ringpost bootstrap --from-archive`.
pub fn decide(owner: Option<&Owner>, own: &Claim, is_forced: bool) -> Decision {
    let Some(Owner { claim, age }) = owner else {
        return Decision::Take;
    };
    if claim.name != own.name || claim.partitions != own.partitions {
        // Both determine a room's partition. The rooms would seem to be new, and be overwritten.
        Decision::Yield
    } else if claim == own && own.is_durable {
        Decision::Keep
    } else if claim.id == own.id {
        Decision::Renew
    } else if is_forced || !claim.is_durable && *age >= LEASE {
        Decision::Take
    } else {
        Decision::Yield
    }
}

/// Who owned the archive when this node last checked.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Standing {
    #[default]
    Unknown,
    Ours,
    Foreign(Claim),
}

/// Tracks the archive's owner for one node.
#[derive(Default)]
pub(super) struct Ownership {
    standing: watch::Sender<Standing>,
    /// When the database last failed to respond. The lock keeps a check from overwriting the result
    /// of a later one.
    failed_at: Mutex<Option<Instant>>,
}

impl Ownership {
    pub fn standing(&self) -> Standing {
        self.standing.borrow().clone()
    }

    /// Waits until this node's cluster owns the archive.
    pub async fn acquired(&self) {
        let mut standing = self.standing.subscribe();
        drop(standing.wait_for(|now| *now == Standing::Ours).await);
    }

    /// Checks the owner periodically. Never returns.
    pub async fn run(&self, shared: &Shared) {
        loop {
            let pause = match self.check(shared, false).await {
                Ok(None) => QUORUM_INTERVAL,
                Ok(Some(Standing::Ours)) => RENEWAL_INTERVAL,
                Ok(Some(_)) => TAKEOVER_INTERVAL,
                Err(error) => {
                    shared.report(&error);
                    // An owner's writer finds out for itself whether the database is usable.
                    if self.standing() != Standing::Ours {
                        shared.set_available(false);
                    }
                    RENEWAL_INTERVAL / 2
                }
            };
            sleep(pause).await;
        }
    }

    /// Reads the owner and acts on it. Returns `None` if this node has no quorum, in which case it
    /// cannot speak for its cluster.
    pub async fn check(&self, shared: &Shared, is_forced: bool) -> ArchiveResult<Option<Standing>> {
        let mut failed_at = self.failed_at.lock().await;
        let Some(own) = Claim::of(shared.router()) else {
            return Ok(None);
        };
        shared.store.set_cluster(own.id);
        let result = self.settle(shared, &own, is_forced, *failed_at).await;
        if result.is_err() {
            *failed_at = Some(Instant::now());
        }
        result.map(|()| Some(self.standing()))
    }

    async fn settle(
        &self,
        shared: &Shared,
        own: &Claim,
        is_forced: bool,
        failed_at: Option<Instant>,
    ) -> ArchiveResult<()> {
        loop {
            let mut owner = shared.store.owner().await?;
            // Nobody can renew a lease while the database is down.
            if let Some((owner, failed_at)) = owner.as_mut().zip(failed_at) {
                owner.age = owner.age.min(failed_at.elapsed());
            }
            let decision = decide(owner.as_ref(), own, is_forced);
            let previous = owner.map(|owner| owner.claim);
            match (decision, previous) {
                (Decision::Yield, Some(other)) => self.yield_to(shared, &other),
                (Decision::Keep, _) => self.resume(shared),
                (Decision::Renew, _) => {
                    // A read-only database rejects the renewal, but still serves reads.
                    self.resume(shared);
                    shared.store.claim(Some(own.id), own).await?;
                }
                (_, previous) => {
                    let previous = previous.map(|claim| claim.id);
                    if !shared.store.claim(previous, own).await? {
                        continue;
                    }
                    if let Some(previous) = previous {
                        tracing::info!(node = %shared.router().me(),
                            "took over the archive from cluster {previous:016x}");
                    }
                    self.resume(shared);
                }
            }
            return Ok(());
        }
    }

    fn resume(&self, shared: &Shared) {
        if self.standing() != Standing::Ours {
            shared.set_available(true);
            self.standing.send_replace(Standing::Ours);
        }
    }

    /// Stops storing in this node's rooms, whose changes could never be archived.
    fn yield_to(&self, shared: &Shared, other: &Claim) {
        shared.set_available(false);
        let mut synced = Vec::new();
        shared
            .port
            .read_all(|partition, view| synced.extend(view.is_synced().then_some(partition)));
        for partition in synced {
            shared.port.write(partition, archive_sync::displace);
        }

        // Report this last, so that whoever sees the report finds those partitions stopped.
        let router = shared.router();
        let Claim { id, name, .. } = other;
        let standing = Standing::Foreign(other.clone());
        if self.standing.send_replace(standing.clone()) != standing {
            if let Some(reason) = other.partitions_mismatch(&router.config.node) {
                router.counters().postgres_errors.inc();
                tracing::error!(node = %router.me(), "rooms cannot store messages: {reason}");
            } else if other.is_durable || *name != router.config.node.cluster {
                router.counters().postgres_errors.inc();
                tracing::error!(node = %router.me(),
                    "the archive belongs to another cluster, named {name:?}, so rooms cannot \
                     store messages; run `ringpost status` to see what to do");
            } else {
                tracing::warn!(node = %router.me(),
                    "the archive belongs to cluster {id:016x}, which has no disks; rooms cannot \
                     store messages until it has stopped for {LEASE:?}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(id: u64, name: &str, is_durable: bool) -> Claim {
        Claim {
            id,
            name: name.into(),
            partitions: 1024,
            is_durable,
        }
    }

    fn decision(claim: Claim, age: Duration, own: &Claim, is_forced: bool) -> Decision {
        decide(Some(&Owner { claim, age }), own, is_forced)
    }

    #[test]
    fn an_owner_writes_only_to_renew_a_lease_or_to_change_its_claim() {
        let (durable, diskless) = (claim(1, "a", true), claim(1, "a", false));
        assert_eq!(decide(None, &durable, false), Decision::Take);
        for (stored, own, expected) in [
            (&durable, &durable, Decision::Keep),
            (&diskless, &diskless, Decision::Renew),
            (&diskless, &durable, Decision::Renew),
            (&durable, &diskless, Decision::Renew),
        ] {
            assert_eq!(decision(stored.clone(), LEASE, own, false), expected);
        }
    }

    #[test]
    fn only_a_diskless_namesake_with_an_expired_lease_is_replaced_automatically() {
        let own = claim(2, "a", true);
        for (stored, age, expected) in [
            (claim(1, "a", false), LEASE, Decision::Take),
            (claim(1, "a", false), LEASE / 2, Decision::Yield),
            (claim(1, "a", true), Duration::MAX, Decision::Yield),
            (claim(1, "b", false), Duration::MAX, Decision::Yield),
        ] {
            assert_eq!(decision(stored, age, &own, false), expected);
        }
    }

    #[test]
    fn a_cluster_with_another_partition_count_is_never_replaced() {
        let own = claim(2, "a", false);
        for (id, is_forced) in [(1, false), (1, true), (2, false)] {
            let stored = Claim {
                partitions: 4096,
                ..claim(id, "a", false)
            };
            assert_eq!(decision(stored, LEASE, &own, is_forced), Decision::Yield);
        }
    }

    #[test]
    fn an_operator_can_replace_any_cluster_with_the_same_name() {
        let own = claim(2, "a", false);
        let forced = |stored| decision(stored, Duration::ZERO, &own, true);
        assert_eq!(forced(claim(1, "a", true)), Decision::Take);
        assert_eq!(forced(claim(1, "b", true)), Decision::Yield);
    }
}
