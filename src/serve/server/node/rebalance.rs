//! Evens out the sessions behind a single URL, where no redirect can name a new node.
//!
//! When a node joins or restarts, each node that has more than its share asks some of its clients
//! to reconnect, in rounds. Only the load balancer decides where they go. So a node starts with one
//! client, continues only while the emptier nodes gain sessions, and asks no client twice.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use rand::seq::SliceRandom as _;
use ringpost_base::id::{Generation, NodeId};
use ringpost_engine::router::{Router, Session};
use ringpost_engine::service::BackendService;
use tokio::time::sleep;

use super::send_away::send_away;

/// The length of a round, which is enough for most clients to reconnect.
const ROUND: Duration = Duration::from_secs(2);
/// How many rounds to wait for the load balancer to use the new node: ten minutes.
const FRUITLESS_ROUNDS_MAX: u32 = 300;
/// While waiting, a single client is sent in rounds 1, 2, 4 and so on up to this one. Afterward,
/// only the arrival of new clients at the emptier nodes resumes the rebalancing.
const LAST_TRIAL_ROUND: u32 = 16;
/// How many rounds may move several clients in vain. New clients can make a sticky balancer look
/// helpful for a round.
const WASTED_ROUNDS_MAX: u32 = 2;
/// A node is overfull if it exceeds its share by one session plus this fraction of the share.
const TOLERANCE: u64 = 20;
/// A round moves this fraction of the excess, because all nodes decide at once, on old counts.
const STEPS: u64 = 4;

/// A node's sessions, and how many it should have according to its weight.
#[derive(Debug, Clone, Copy)]
struct Load {
    sessions: u64,
    share: u64,
}

/// The decisions of one rebalancing.
#[derive(Debug, Default)]
struct Plan {
    /// The loads in the previous round, and how many clients this node then asked to reconnect.
    previous: BTreeMap<NodeId, Load>,
    asked: u64,
    /// The number of consecutive rounds in which the emptier nodes gained too few sessions.
    fruitless: u32,
    /// See [`WASTED_ROUNDS_MAX`].
    wasted: u32,
}

impl Plan {
    /// Returns how many clients `me` should ask to reconnect, or `None` if it has finished.
    fn next_round(&mut self, me: &NodeId, loads: BTreeMap<NodeId, Load>, max: u64) -> Option<u64> {
        let Load { sessions, share } = *loads.get(me)?;
        let excess = sessions.saturating_sub(share);
        let gain = |(node, before): (&NodeId, &Load)| {
            let gained = loads.get(node)?.sessions.checked_sub(before.sessions);
            gained.filter(|_| before.sessions < before.share)
        };
        let gained: u64 = self.previous.iter().filter_map(gain).sum();
        // A round-robin balancer returns most clients to the fuller nodes. But those all ask at
        // once, so the emptier nodes still gain about as many as one of them asks.
        let has_helped = gained > self.asked / STEPS;
        self.fruitless = if has_helped { 0 } else { self.fruitless + 1 };
        self.wasted += u32::from(!has_helped && self.asked > 1);
        let is_futile = self.fruitless > FRUITLESS_ROUNDS_MAX || self.wasted >= WASTED_ROUNDS_MAX;
        if excess <= 1 + share / TOLERANCE || is_futile {
            return None;
        }
        let is_trial = self.fruitless.is_power_of_two() && self.fruitless <= LAST_TRIAL_ROUND;
        self.asked = if has_helped {
            excess.div_ceil(STEPS).min(max)
        } else {
            is_trial.into()
        };
        self.previous = loads;
        Some(self.asked)
    }
}

/// Rebalances whenever another node joins or restarts. Never returns.
pub(super) async fn run(router: Arc<Router>, service: Arc<BackendService>) {
    let mut known = peers(&router);
    let mut plan = None;
    // The sessions that are older than the latest arrival, and have not been asked yet.
    let mut candidates = Vec::new();
    loop {
        router.clock().sleep_aligned(ROUND).await;
        let before = std::mem::replace(&mut known, peers(&router));
        let redirects = &router.sessions.redirects;
        if redirects.can_redirect_to(&router.topology().view, router.me()) {
            continue;
        }
        let newcomers = known.iter().filter(|peer| !before.contains(peer));
        if let Some(arrived_at) = newcomers.map(|(_, generation)| generation.0).max() {
            plan = Some(Plan::default());
            candidates = sessions_before(&router, arrived_at);
        }
        let is_stable = router.cluster.has_quorum() && !router.cluster.is_draining();
        if let Some(current) = plan.as_mut().filter(|_| is_stable)
            && let Some(loads) = loads(&router, &service).await
        {
            let max = u64::from(router.config.node.rebalance_rate) * ROUND.as_secs();
            match current.next_round(router.me(), loads, max) {
                Some(count) if !candidates.is_empty() => ask(&router, &mut candidates, count).await,
                _ => (plan, candidates) = (None, Vec::new()),
            }
        }
    }
}

/// Returns the other running nodes. A generation is the Unix time at which its process started.
fn peers(router: &Router) -> Vec<(NodeId, Generation)> {
    let topology = router.topology();
    let peers = topology.links().map(|link| &link.member);
    peers
        .map(|peer| (peer.node.clone(), peer.generation))
        .collect()
}

/// Returns the sessions that started before `unix_ms`, in random order.
fn sessions_before(router: &Router, unix_ms: u64) -> Vec<Weak<Session>> {
    let all = router.sessions_by_shard().flatten();
    let older = all.filter(|(_, since_ms)| *since_ms < unix_ms);
    let mut older: Vec<_> = older.map(|(it, _)| Arc::downgrade(&it)).collect();
    older.shuffle(&mut rand::rng());
    older
}

/// Returns the load of each node that accepts clients, or `None` if some node does not respond.
async fn loads(router: &Router, service: &BackendService) -> Option<BTreeMap<NodeId, Load>> {
    let reports = service.node_reports().await.ok()?;
    let view = Arc::clone(&router.topology().view);
    let members = view.members.iter().filter(|member| !member.draining);
    let counted = members.filter_map(|member| Some((member, reports.get(&member.id)?.sessions)));
    let total: u64 = counted.clone().map(|(_, sessions)| sessions).sum();
    let weights: u64 = counted.clone().map(|(it, _)| u64::from(it.weight)).sum();
    let loads = counted.map(|(member, sessions)| {
        let share = total * u64::from(member.weight) / weights.max(1);
        (member.id.clone(), Load { sessions, share })
    });
    Some(loads.collect())
}

/// Sends `count` of the clients away, spread over one round.
async fn ask(router: &Router, candidates: &mut Vec<Weak<Session>>, count: u64) {
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    for _ in 0..count {
        let mut open = std::iter::from_fn(|| candidates.pop()).filter_map(|it| it.upgrade());
        let Some(session) = open.find(|session| !session.outbox().is_closing()) else {
            return;
        };
        send_away(
            router,
            &session,
            "another node has fewer clients: reconnect",
        );
        drop(session);
        sleep(ROUND / count).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rebalances 1,000 sessions on each of three nodes with an empty fourth. `place` returns the
    /// node for a reconnecting client, given the round, its previous node and the session counts.
    /// Returns the final counts, and the number of reconnects.
    fn rebalance(mut place: impl FnMut(u32, usize, &[u64; 4]) -> usize) -> ([u64; 4], u64) {
        let nodes = ["a", "b", "c", "d"].map(|name| NodeId::new(name).unwrap());
        let mut plans = [(); 4].map(|()| Some(Plan::default()));
        let mut counts = [1000, 1000, 1000, 0];
        let mut reconnects = 0;
        for round in 0..1000 {
            let load = |sessions| Load {
                sessions,
                share: 750,
            };
            let loads: BTreeMap<_, _> = nodes.iter().cloned().zip(counts.map(load)).collect();
            for (index, slot) in plans.iter_mut().enumerate() {
                let Some(plan) = slot else { continue };
                let Some(count) = plan.next_round(&nodes[index], loads.clone(), 200) else {
                    *slot = None;
                    continue;
                };
                for _ in 0..count {
                    counts[index] -= 1;
                    counts[place(round, index, &counts)] += 1;
                    reconnects += 1;
                }
            }
        }
        assert!(plans.iter().all(Option::is_none));
        (counts, reconnects)
    }

    fn emptiest(counts: &[u64]) -> usize {
        (0..counts.len()).min_by_key(|node| counts[*node]).unwrap()
    }

    #[test]
    fn a_least_connections_balancer_moves_each_client_once() {
        let (counts, reconnects) = rebalance(|_, _, counts| emptiest(counts));
        assert!(counts[3] > 630 && reconnects == counts[3], "{counts:?}");
    }

    #[test]
    fn a_round_robin_balancer_fills_the_new_node() {
        let mut next = (0..4).cycle();
        let (counts, _) = rebalance(|_, _, _| next.next().unwrap());
        assert!(counts[3] > 550, "{counts:?}");
    }

    #[test]
    fn a_balancer_that_notices_the_new_node_late_fills_it() {
        let place = |round, _, counts: &[u64; 4]| emptiest(&counts[..3 + usize::from(round > 10)]);
        assert!(rebalance(place).0[3] > 630);
    }

    #[test]
    fn a_sticky_balancer_causes_five_reconnects_per_node() {
        assert_eq!(rebalance(|_, from, _| from), ([1000, 1000, 1000, 0], 15));
    }

    #[test]
    fn new_clients_do_not_keep_a_node_trying_a_sticky_balancer() {
        let [me, new] = ["a", "b"].map(|name| NodeId::new(name).unwrap());
        let load = |sessions| Load {
            sessions,
            share: 500,
        };
        let mut plan = Plan::default();
        let asked = (0..).map_while(|arrivals| {
            let loads = [(me.clone(), load(1000)), (new.clone(), load(arrivals))];
            plan.next_round(&me, loads.into(), 20)
        });
        assert_eq!(asked.collect::<Vec<_>>(), [1, 20, 1, 20]);
    }
}
