//! Local health: adaptive failure detection timeouts, and detecting that this node is unstable.
//!
//! A node whose timers fire late, or that its peers suspect, stretches its own timeouts before it
//! suspects anyone else. This is the *local health* mechanism of Lifeguard (A. Dadgar et al.,
//! "Lifeguard", DSN-W 2018). Unlike in Lifeguard, failed probes do not count: in a three-node
//! cluster, a real crash fails every other probe and would be detected late.
//!
//! A node is *unstable* if it is persistently slow or keeps flapping, and then asks to be left off
//! the ring. It cannot determine this on its own. If it is slow, all nodes may be slow. If it lost
//! contact with its peers, they may be the ones that were cut off. If it crashed, it has no memory
//! of that. Every exchange response therefore carries [`HealthFeedback`] for the requester, and a
//! node declares itself unstable only if most of its *witnesses*, the peers that it asked, agree.
//!
//! Feedback is deliberately not part of the gossip identity. Every change of identity is gossiped
//! to all nodes, which would add to a cluster-wide overload.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_base::id::NodeId;

use crate::ring::view::{Member, MemberState, Unstable, View};

/// The time constant of the exponential decay. Stalls and refutations lose about two thirds of
/// their weight in this time.
const DECAY_TIME: Duration = Duration::from_secs(5);
/// Caps the weight of one stall, so that a single pause, however long, does not mark a node as
/// slow.
const STALL_MAX: Duration = Duration::from_secs(1);
/// How much the timeout multiplier increases for a node that is stalled all the time.
const MULTIPLIER_PER_LATENESS: f64 = 6.0;
/// How much the timeout multiplier increases for each recently refuted suspicion.
const MULTIPLIER_PER_REFUTATION: f64 = 0.5;
/// The upper bound of the timeout multiplier. memberlist uses the same bound for suspicions.
const MULTIPLIER_MAX: f64 = 6.0;

/// Below this fraction of stalled time, a node may skip idle timers. Above it, it needs all of them
/// to measure its stalls.
const PUNCTUAL_THRESHOLD: f64 = 0.005;
/// A node that spends this fraction of its time stalled is *late*, and its feedback does not count
/// against its peers. The threshold is far below [`SLOW_THRESHOLD`], so that under cluster-wide
/// overload every node is late before the first becomes slow.
const LATE_THRESHOLD: f64 = 0.08;
/// A node is *slow* once it has spent this fraction of its time stalled for [`SLOW_AFTER`]. A node
/// that is paused for 400 ms out of every 500 ms measures about 0.4.
const SLOW_THRESHOLD: f64 = 0.25;
const SLOW_AFTER: Duration = Duration::from_secs(5);
/// A member is *flapping* after this many consecutive outages. An *outage* is a crash, or a period
/// during which the member is considered down.
const FLAPPING_OUTAGES: u32 = 3;
/// How long after a member returns its peers keep reporting its outages to it.
const REPORT_OUTAGES_FOR: Duration = Duration::from_secs(10);

/// The number of members that a node queries when it may be unstable.
pub(super) const WITNESSES: usize = 4;
/// How long feedback stays valid. Shorter than [`SLOW_AFTER`], so that a slow node never relies on
/// feedback from before it became slow.
const FEEDBACK_TTL: Duration = Duration::from_secs(4);
/// How long a node must be stable before it gets its partitions back. The period doubles with each
/// relapse. It starts out shorter than the default `--repair-after` for a node with a disk, so that
/// a brief episode does not trigger a backfill. For a flapping node, it starts when its peers stop
/// reporting its outages.
const COOLDOWN: Duration = Duration::from_secs(30);
const DOUBLINGS_MAX: u32 = 3;
/// Outages and relapses are reset after this long without trouble. Equal to the longest cooldown.
const RESET_AFTER: Duration = Duration::from_secs(COOLDOWN.as_secs() << DOUBLINGS_MAX);

/// Health information that the responder in an exchange returns to the requester.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HealthFeedback {
    /// Whether the responder is late itself.
    pub is_late: bool,
    /// How many consecutive outages of the requester the responder has observed. Zero unless the
    /// requester returned recently.
    pub outages: u32,
}

impl HealthFeedback {
    fn reports_flapping(self) -> bool {
        !self.is_late && self.outages >= FLAPPING_OUTAGES
    }
}

/// A sum that decays exponentially with time constant [`DECAY_TIME`].
#[derive(Debug, Clone, Copy, Default)]
struct DecayingSum {
    sum: f64,
    at: Duration,
}

impl DecayingSum {
    fn get(self, now: Duration) -> f64 {
        self.sum * (-now.saturating_sub(self.at).div_duration_f64(DECAY_TIME)).exp()
    }

    fn add(&mut self, now: Duration, part: f64) {
        self.sum = self.get(now) + part;
        self.at = now;
    }
}

/// The outages of another member, as observed by this node.
#[derive(Debug, Clone, Copy, Default)]
struct Outages {
    count: u32,
    /// When the member last returned, or `None` while it is down.
    returned_at: Option<Duration>,
}

impl Outages {
    fn is_within(self, time: Duration, now: Duration) -> bool {
        self.returned_at
            .is_none_or(|returned_at| now < returned_at + time)
    }
}

/// The most recent period during which this node was unstable.
#[derive(Debug, Clone, Copy)]
struct Episode {
    reason: Unstable,
    /// The number of consecutive episodes that preceded this one.
    relapses: u32,
    until: Duration,
}

/// Tracks this node's health and the outages of its peers. Each map holds at most one entry per
/// member.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// The fraction of recent time that this node spent stalled, from 0 to about 1.
    lateness: DecayingSum,
    refutations: DecayingSum,
    /// When `lateness` last rose above [`SLOW_THRESHOLD`], if it is still above it.
    slow_since: Option<Duration>,
    outages: BTreeMap<NodeId, Outages>,
    /// The latest feedback from each peer, with its arrival time.
    recent_feedback: BTreeMap<NodeId, (Duration, HealthFeedback)>,
    episode: Option<Episode>,
}

impl Health {
    /// Records that the timers ran. `stall` is their delay beyond what is normal on a busy machine.
    pub fn record_stall(&mut self, now: Duration, stall: Duration) {
        self.lateness
            .add(now, stall.min(STALL_MAX).div_duration_f64(DECAY_TIME));
        let is_above = self.lateness.get(now) >= SLOW_THRESHOLD;
        self.slow_since = is_above.then(|| self.slow_since.unwrap_or(now));
    }

    /// Returns true if this node has not stalled recently.
    pub fn is_punctual(&self, now: Duration) -> bool {
        self.lateness.get(now) < PUNCTUAL_THRESHOLD
    }

    /// Records that this node had to refute a suspicion.
    pub fn record_refutation(&mut self, now: Duration) {
        self.refutations.add(now, 1.0);
    }

    /// Returns the multiplier for probe and suspicion timeouts, from 1 to [`MULTIPLIER_MAX`].
    pub fn timeout_multiplier(&self, now: Duration) -> f64 {
        let by_lateness = MULTIPLIER_PER_LATENESS * self.lateness.get(now);
        (1.0 + by_lateness + MULTIPLIER_PER_REFUTATION * self.refutations.get(now))
            .min(MULTIPLIER_MAX)
    }

    /// Records the outages and returns that happened between two views. A draining member's exit is
    /// not an outage.
    pub fn record_view_change(&mut self, now: Duration, before: &View, after: &View) {
        self.outages.retain(|node, outages| {
            outages.is_within(RESET_AFTER, now) && after.member(node).is_some()
        });
        for member in after.members.iter().filter(|member| member.id != after.me) {
            let Some(previous) = before.member(&member.id) else {
                continue;
            };
            let is_down = member.state == MemberState::Down;
            // A new generation means that the process restarted, even if we never saw it down.
            let has_ended = is_down || member.generation != previous.generation;
            if has_ended
                && previous.state != MemberState::Down
                && !previous.draining
                && !member.draining
            {
                let outages = self.outages.entry(member.id.clone()).or_default();
                (outages.count, outages.returned_at) = (outages.count.saturating_add(1), None);
            }
            if !is_down && let Some(outages) = self.outages.get_mut(&member.id) {
                outages.returned_at.get_or_insert(now);
            }
        }
    }

    /// Returns the feedback to send to `node`.
    pub fn feedback_for(&self, now: Duration, node: &NodeId, view: &View) -> HealthFeedback {
        // If many members fail repeatedly, the cause is this node, the network or cluster-wide
        // load, so blame none of them.
        let unreliable = self
            .outages
            .values()
            .filter(|outages| outages.count > 1 && outages.is_within(RESET_AFTER, now));
        let are_few = 2 * unreliable.count() < view.members.len();
        let outages = self.outages.get(node);
        let outages =
            outages.filter(|outages| are_few && outages.is_within(REPORT_OUTAGES_FOR, now));
        HealthFeedback {
            is_late: self.lateness.get(now) >= LATE_THRESHOLD,
            outages: outages.map_or(0, |outages| outages.count),
        }
    }

    /// Records feedback from a peer.
    pub fn record_feedback(&mut self, now: Duration, from: NodeId, feedback: HealthFeedback) {
        self.recent_feedback
            .retain(|_, (received_at, _)| now < *received_at + FEEDBACK_TTL);
        self.recent_feedback.insert(from, (now, feedback));
    }

    fn valid_feedback(&self, now: Duration) -> impl Iterator<Item = HealthFeedback> {
        self.recent_feedback
            .values()
            .filter_map(move |(received_at, feedback)| {
                (now < *received_at + FEEDBACK_TTL).then_some(*feedback)
            })
    }

    fn is_slow(&self, now: Duration) -> bool {
        self.slow_since
            .is_some_and(|since| now >= since + SLOW_AFTER)
    }

    /// Returns true if this node may be unstable, and should query [`WITNESSES`] peers.
    pub fn may_be_unstable(&self, now: Duration) -> bool {
        self.is_slow(now)
            || self
                .valid_feedback(now)
                .any(HealthFeedback::reports_flapping)
    }

    /// Updates and returns the verdict on whether this node is unstable.
    pub fn evaluate(&mut self, now: Duration, view: &View) -> Option<Unstable> {
        if let Some((reason, earlier)) = self.diagnose(now, view) {
            // An ongoing episode keeps its count, and a new one soon after the last is a relapse.
            // Each relapse doubles the cooldown.
            let relapses = match self.episode {
                Some(last) if now < last.until => last.relapses,
                Some(last) if now < last.until + RESET_AFTER => last.relapses + 1,
                _ => 0,
            };
            let relapses = relapses.max(earlier).min(DOUBLINGS_MAX);
            let current = self.episode.filter(|last| now < last.until);
            self.episode = Some(Episode {
                // Keep the original reason. Changing it would change the node's gossip identity
                // without telling its peers anything useful.
                reason: current.map_or(reason, |current| current.reason),
                relapses,
                until: now + COOLDOWN * 2_u32.pow(relapses),
            });
        }
        self.episode
            .filter(|episode| now < episode.until)
            .map(|episode| episode.reason)
    }

    /// If most witnesses agree that this node is unstable, returns the reason and the number of
    /// earlier episodes that their feedback implies.
    fn diagnose(&self, now: Duration, view: &View) -> Option<(Unstable, u32)> {
        if !self.may_be_unstable(now) {
            return None;
        }
        let is_other = |member: &&Member| member.id != view.me && member.state != MemberState::Down;
        let others = view.members.iter().filter(is_other).count();
        // A witness that has not responded counts in this node's favor. A single witness is never
        // enough, because it may be the unstable one.
        let witnesses = self
            .valid_feedback(now)
            .count()
            .max(others.clamp(2, WITNESSES));
        let flapping = || {
            self.valid_feedback(now)
                .filter(|feedback| feedback.reports_flapping())
        };
        if 2 * flapping().count() > witnesses {
            let outages = flapping().map(|feedback| feedback.outages).min()?;
            return Some((Unstable::Flapping, outages - FLAPPING_OUTAGES));
        }
        // Being slow counts against us only if most witnesses are keeping up. Otherwise the whole
        // cluster may be overloaded.
        let punctual = self
            .valid_feedback(now)
            .filter(|feedback| !feedback.is_late);
        (self.is_slow(now) && 2 * punctual.count() > witnesses).then_some((Unstable::Slow, 0))
    }
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::Generation;

    use super::*;
    use crate::membership::tests::node;
    use crate::ring::{Partitions, Seed};

    const TICK: Duration = Duration::from_millis(500);
    const STALL: Duration = Duration::from_millis(200);

    fn id(name: &str) -> NodeId {
        NodeId::new(name).unwrap()
    }

    /// Returns `n1`'s view of a three-node cluster, after applying `change` to the members.
    fn view(change: impl FnOnce(&mut [Member])) -> View {
        let mut members = ["n1", "n2", "n3"].map(|name| Member::clone(&node(name, 1)));
        change(&mut members);
        View::new(id("n1"), Seed(7), Partitions(10), members.into())
    }

    /// The health tracker of `n1`, with a simulated clock.
    #[derive(Default)]
    struct Run {
        health: Health,
        now: Duration,
    }

    impl Run {
        /// Advances the clock, applying `stall` and the feedback from `n2` and `n3` on every tick.
        /// Returns the final verdict.
        fn advance(
            &mut self,
            secs: u32,
            stall: Duration,
            reports: [HealthFeedback; 2],
        ) -> Option<Unstable> {
            let view = view(|_| {});
            let mut verdict = None;
            for _ in 0..2 * secs {
                self.now += TICK;
                self.health.record_stall(self.now, stall);
                self.health.record_feedback(self.now, id("n2"), reports[0]);
                self.health.record_feedback(self.now, id("n3"), reports[1]);
                verdict = self.health.evaluate(self.now, &view);
            }
            verdict
        }

        fn advance_stable(&mut self, secs: u32) -> Option<Unstable> {
            self.advance(secs, Duration::ZERO, Default::default())
        }
    }

    #[test]
    fn the_timeout_multiplier_is_bounded_and_decays() {
        let mut run = Run::default();
        assert!(run.health.timeout_multiplier(run.now) < 1.01);
        for _ in 0..100 {
            run.health.record_refutation(run.now);
        }
        assert!((run.health.timeout_multiplier(run.now) - MULTIPLIER_MAX).abs() < 0.01);
        run.advance_stable(40);
        assert!(run.health.timeout_multiplier(run.now) < 1.1);
    }

    #[test]
    fn one_long_pause_does_not_make_a_node_slow() {
        let mut run = Run::default();
        run.health.record_stall(run.now, Duration::from_secs(600));
        assert_eq!(run.advance_stable(10), None);
    }

    #[test]
    fn the_cooldown_doubles_up_to_a_limit_and_eventually_resets() {
        let mut run = Run::default();
        for (stable_for, cooldown) in [(0, 30), (0, 60), (0, 120), (0, 240), (0, 240), (240, 30)] {
            run.advance_stable(stable_for);
            let verdict = run.advance(15, STALL, Default::default());
            assert_eq!(verdict, Some(Unstable::Slow));
            assert_eq!(run.advance_stable(cooldown), Some(Unstable::Slow));
            assert_eq!(run.advance_stable(5), None);
        }
    }

    #[test]
    fn one_witness_of_two_is_not_enough() {
        let flapping = HealthFeedback {
            is_late: false,
            outages: FLAPPING_OUTAGES,
        };
        let late = HealthFeedback {
            is_late: true,
            ..flapping
        };
        let mut run = Run::default();
        assert_eq!(run.advance(60, STALL, [late, flapping]), None);
        let verdict = run.advance(1, Duration::ZERO, [flapping; 2]);
        assert_eq!(verdict, Some(Unstable::Flapping));
    }

    #[test]
    fn crashes_are_outages_but_drains_are_not() {
        let outages_after = |draining| {
            let mut health = Health::default();
            for generation in 1..=3 {
                let before = view(|members| {
                    members[1].generation = Generation(generation);
                    members[1].draining = draining;
                });
                let after = view(|members| members[1].generation = Generation(generation + 1));
                health.record_view_change(Duration::ZERO, &before, &after);
            }
            let reported_at = |now| health.feedback_for(now, &id("n2"), &view(|_| {})).outages;
            (reported_at(Duration::ZERO), reported_at(REPORT_OUTAGES_FOR))
        };
        assert_eq!(outages_after(false), (3, 0));
        assert_eq!(outages_after(true), (0, 0));
    }

    #[test]
    fn a_repeatedly_isolated_node_blames_none_of_its_peers() {
        let mut health = Health::default();
        let all_up = view(|_| {});
        let alone = view(|members| {
            members[1].state = MemberState::Down;
            members[2].state = MemberState::Down;
        });
        for _ in 0..FLAPPING_OUTAGES {
            health.record_view_change(Duration::ZERO, &all_up, &alone);
            health.record_view_change(Duration::ZERO, &alone, &all_up);
        }
        let feedback = health.feedback_for(Duration::ZERO, &id("n2"), &all_up);
        assert_eq!(feedback.outages, 0);
    }

    #[test]
    fn an_unstable_member_stays_on_the_ring_while_the_others_need_it() {
        let is_excluded_after = |change: fn(&mut [Member])| {
            let view = view(|members| {
                members[0].unstable = Some(Unstable::Slow);
                change(members);
            });
            let is_off_ring = view.is_excluded(&view.members[0]);
            assert_eq!(is_off_ring, view.share(&view.me) < 0.01);
            is_off_ring
        };
        assert!(is_excluded_after(|_| {}));
        assert!(!is_excluded_after(|members| members[1].draining = true));
        assert!(!is_excluded_after(|members| members[1]
            .metadata
            .stable_min = 3));
        assert!(!is_excluded_after(
            |members| members[1].state = MemberState::Down
        ));
        assert!(!is_excluded_after(|members| {
            members[1].unstable = Some(Unstable::Flapping);
            for member in members {
                member.metadata.stable_min = 1;
            }
        }));
    }
}
