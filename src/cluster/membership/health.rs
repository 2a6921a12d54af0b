//! The health of this node: how long it waits before it suspects others, and whether it should give
//! up its partitions.
//!
//! A node that is late, or that others suspect, waits longer before it suspects anybody. That is
//! the *local health* of Lifeguard (A. Dadgar et al., "Lifeguard", DSN-W 2018). Unlike there, a
//! probe without an answer does not count: in a cluster of three, a real death fails every second
//! probe, and would be noticed late.
//!
//! A node cannot tell alone whether it is the one that is unsteady. If it is late, all nodes may be
//! late. If it has lost contact with the others, they may be the ones that were cut off. If it has
//! crashed, it does not remember that. So each answer of an exchange carries an [`Opinion`], and a
//! node calls itself unsteady only if most opinions are against it. Opinions are not part of the
//! identity: packets to a former identity are lost, so an overload of all nodes must not change all
//! identities.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_base::id::NodeId;

use crate::ring::view::{Member, MemberState, Unstable, View};

/// Lateness and refutations lose about two thirds of their weight in this time.
const FADE: Duration = Duration::from_secs(5);
/// One stall counts for at most this time. So a single pause, however long, does not make a node
/// slow.
const STALL_MAX: Duration = Duration::from_secs(1);
/// A node that loses all of its time in stalls adds this many times the configured timeouts.
const STRETCH_BY_LATENESS: f64 = 6.0;
/// The same for each suspicion that the node has just refuted.
const STRETCH_BY_REFUTATION: f64 = 0.5;
/// The bound of the factor. memberlist has the same one for suspicions.
const STRETCH_MAX: f64 = 6.0;

/// A node that loses this share of its time is *late*, and its opinion does not count against
/// others. The share is far below [`SLOW_SHARE`], so that in an overload of all nodes each one is
/// late before the first one is slow.
const LATE_SHARE: f64 = 0.08;
/// A node is slow if it has lost this share of its time for [`SLOW_AFTER`]. One that stands still
/// for 400 ms of each 500 ms has about 0.4.
const SLOW_SHARE: f64 = 0.25;
const SLOW_AFTER: Duration = Duration::from_secs(5);
/// A member is *flapping* from this number of falls on. A *fall* is a crash, or a time in which the
/// member counts as down.
const FLAPPING_FALLS: u32 = 3;
/// Time after a member's return in which it is told of its falls.
const TELL_FALLS_FOR: Duration = Duration::from_secs(10);

/// Number of members that a node asks when it doubts itself.
pub(super) const WITNESSES: usize = 4;
/// An opinion counts for this time. It is shorter than [`SLOW_AFTER`], so a slow node never goes by
/// an opinion from before it became slow.
const OPINION_LASTS: Duration = Duration::from_secs(4);
/// Time for which a node must be steady before it gets its partitions back. It doubles with each
/// repeat. The first one is shorter than the default of `--repair-after` for a node with a disk, so
/// that a short trouble copies no old data. For a node that flaps it begins when the others stop
/// telling it of its falls.
const STEADY_FOR: Duration = Duration::from_secs(30);
const DOUBLINGS_MAX: u32 = 3;
/// Falls and repeats are forgotten after this time without trouble. It is the longest time that a
/// node must be steady for.
const FORGIVE_AFTER: Duration = Duration::from_secs(STEADY_FOR.as_secs() << DOUBLINGS_MAX);

/// What a node that answers an exchange tells the one that has asked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Opinion {
    /// The answering node is late itself.
    pub is_late: bool,
    /// Number of falls in a row that it has seen of the asking node, if that has just returned.
    /// Otherwise 0.
    pub falls: u32,
}

impl Opinion {
    fn says_flapping(self) -> bool {
        !self.is_late && self.falls >= FLAPPING_FALLS
    }
}

/// A sum whose parts fade exponentially, by [`FADE`].
#[derive(Debug, Clone, Copy, Default)]
struct DecayingSum {
    sum: f64,
    at: Duration,
}

impl DecayingSum {
    fn get(self, now: Duration) -> f64 {
        self.sum * (-now.saturating_sub(self.at).div_duration_f64(FADE)).exp()
    }

    fn add(&mut self, now: Duration, part: f64) {
        (self.sum, self.at) = (self.get(now) + part, now);
    }
}

/// The falls of another member, as this node has seen them.
#[derive(Debug, Clone, Copy, Default)]
struct Falls {
    count: u32,
    /// The time of its last return; `None` while it is down.
    back_at: Option<Duration>,
}

impl Falls {
    fn is_within(self, time: Duration, now: Duration) -> bool {
        self.back_at.is_none_or(|back_at| now < back_at + time)
    }
}

/// The last time that this node was unsteady.
#[derive(Debug, Clone, Copy)]
struct Episode {
    reason: Unstable,
    /// Number of such times that came before it in a row.
    repeats: u32,
    until: Duration,
}

/// The health of this node, and the falls of the others. Its maps have at most one entry for each
/// member.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// The share of recent time that this node has lost in stalls, 0 to about 1.
    lateness: DecayingSum,
    refutations: DecayingSum,
    /// Since when `lateness` has been above [`SLOW_SHARE`].
    slow_since: Option<Duration>,
    falls: BTreeMap<NodeId, Falls>,
    /// The latest opinions about this node, each with the time of its arrival.
    opinions: BTreeMap<NodeId, (Duration, Opinion)>,
    episode: Option<Episode>,
}

impl Health {
    /// Notes that the node's timers have run, and how much later than a busy machine explains.
    pub fn note_timers(&mut self, now: Duration, stall: Duration) {
        self.lateness
            .add(now, stall.min(STALL_MAX).div_duration_f64(FADE));
        let is_above = self.lateness.get(now) >= SLOW_SHARE;
        self.slow_since = is_above.then(|| self.slow_since.unwrap_or(now));
    }

    /// Notes that this node had to refute a suspicion.
    pub fn note_refutation(&mut self, now: Duration) {
        self.refutations.add(now, 1.0);
    }

    /// Returns the factor for the times of probes and suspicions, from 1 to [`STRETCH_MAX`].
    pub fn stretch(&self, now: Duration) -> f64 {
        let by_lateness = STRETCH_BY_LATENESS * self.lateness.get(now);
        (1.0 + by_lateness + STRETCH_BY_REFUTATION * self.refutations.get(now)).min(STRETCH_MAX)
    }

    /// Counts the falls and notes the returns between two views. The end of a member that drains is
    /// no fall.
    pub fn note_view(&mut self, now: Duration, before: &View, after: &View) {
        self.falls.retain(|node, falls| {
            falls.is_within(FORGIVE_AFTER, now) && after.member(node).is_some()
        });
        for member in after.members.iter().filter(|member| member.id != after.me) {
            let Some(was) = before.member(&member.id) else {
                continue;
            };
            let is_down = member.state == MemberState::Down;
            let has_ended = is_down || member.generation != was.generation;
            if has_ended && was.state != MemberState::Down && !was.draining && !member.draining {
                let falls = self.falls.entry(member.id.clone()).or_default();
                (falls.count, falls.back_at) = (falls.count.saturating_add(1), None);
            }
            if !is_down && let Some(falls) = self.falls.get_mut(&member.id) {
                falls.back_at.get_or_insert(now);
            }
        }
    }

    /// Returns what this node tells a member that asks it.
    pub fn opinion_of(&self, now: Duration, node: &NodeId, view: &View) -> Opinion {
        // If many members fall again and again, the cause is this node, the network, or the load on
        // all.
        let repeaters = self
            .falls
            .values()
            .filter(|falls| falls.count > 1 && falls.is_within(FORGIVE_AFTER, now));
        let are_few = 2 * repeaters.count() < view.members.len();
        let falls = self.falls.get(node);
        let falls = falls.filter(|falls| are_few && falls.is_within(TELL_FALLS_FOR, now));
        Opinion {
            is_late: self.lateness.get(now) >= LATE_SHARE,
            falls: falls.map_or(0, |falls| falls.count),
        }
    }

    /// Notes what another member has answered.
    pub fn hear(&mut self, now: Duration, from: NodeId, opinion: Opinion) {
        self.opinions
            .retain(|_, (heard_at, _)| now < *heard_at + OPINION_LASTS);
        self.opinions.insert(from, (now, opinion));
    }

    fn opinions(&self, now: Duration) -> impl Iterator<Item = Opinion> {
        let all = self.opinions.values();
        all.filter_map(move |(heard_at, opinion)| {
            (now < *heard_at + OPINION_LASTS).then_some(*opinion)
        })
    }

    fn is_slow(&self, now: Duration) -> bool {
        self.slow_since
            .is_some_and(|since| now >= since + SLOW_AFTER)
    }

    /// Returns true if this node may be unsteady, and so needs the opinions of [`WITNESSES`].
    pub fn is_in_doubt(&self, now: Duration) -> bool {
        self.is_slow(now) || self.opinions(now).any(Opinion::says_flapping)
    }

    /// Decides whether this node is unsteady now.
    pub fn judge(&mut self, now: Duration, view: &View) -> Option<Unstable> {
        if let Some((reason, earlier)) = self.fault(now, view) {
            let repeats = match self.episode {
                Some(last) if now < last.until => last.repeats,
                Some(last) if now < last.until + FORGIVE_AFTER => last.repeats + 1,
                _ => 0,
            };
            let repeats = repeats.max(earlier).min(DOUBLINGS_MAX);
            let present = self.episode.filter(|last| now < last.until);
            self.episode = Some(Episode {
                // Keep the first reason. A new one would change the node's identity, and tell the
                // others nothing that they need.
                reason: present.map_or(reason, |present| present.reason),
                repeats,
                until: now + STEADY_FOR * 2_u32.pow(repeats),
            });
        }
        let present = self.episode.filter(|episode| now < episode.until);
        present.map(|episode| episode.reason)
    }

    /// Returns why this node is unsteady, if most witnesses agree on that. Also returns the number
    /// of earlier episodes that they know of.
    fn fault(&self, now: Duration, view: &View) -> Option<(Unstable, u32)> {
        if !self.is_in_doubt(now) {
            return None;
        }
        let is_other = |member: &&Member| member.id != view.me && member.state != MemberState::Down;
        let others = view.members.iter().filter(is_other).count();
        // A witness that has not answered counts for this node. One witness alone is not enough,
        // because it may be the unsteady one itself.
        let witnesses = self.opinions(now).count().max(others.clamp(2, WITNESSES));
        let flapping = || self.opinions(now).filter(|opinion| opinion.says_flapping());
        if 2 * flapping().count() > witnesses {
            let falls = flapping().map(|opinion| opinion.falls).min()?;
            return Some((Unstable::Flapping, falls - FLAPPING_FALLS));
        }
        let in_time = self.opinions(now).filter(|opinion| !opinion.is_late);
        (self.is_slow(now) && 2 * in_time.count() > witnesses).then_some((Unstable::Slow, 0))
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

    /// Returns the view of `n1` in a cluster of three, after a change of the members.
    fn view(change: impl FnOnce(&mut [Member])) -> View {
        let mut members = ["n1", "n2", "n3"].map(|name| Member::clone(&node(name, 1)));
        change(&mut members);
        View::new(id("n1"), Seed(7), Partitions(10), members.into())
    }

    /// The health of `n1`, with its clock.
    #[derive(Default)]
    struct Run {
        health: Health,
        now: Duration,
    }

    impl Run {
        /// Lets time pass, with this stall and these opinions of `n2` and `n3` at each tick.
        /// Returns the last verdict.
        fn pass(&mut self, secs: u32, stall: Duration, heard: [Opinion; 2]) -> Option<Unstable> {
            let (view, mut verdict) = (view(|_| {}), None);
            for _ in 0..2 * secs {
                self.now += TICK;
                self.health.note_timers(self.now, stall);
                self.health.hear(self.now, id("n2"), heard[0]);
                self.health.hear(self.now, id("n3"), heard[1]);
                verdict = self.health.judge(self.now, &view);
            }
            verdict
        }

        fn steady(&mut self, secs: u32) -> Option<Unstable> {
            self.pass(secs, Duration::ZERO, Default::default())
        }
    }

    #[test]
    fn the_stretch_is_bounded_and_fades() {
        let mut run = Run::default();
        assert!(run.health.stretch(run.now) < 1.01);
        for _ in 0..100 {
            run.health.note_refutation(run.now);
        }
        assert!((run.health.stretch(run.now) - STRETCH_MAX).abs() < 0.01);
        run.steady(40);
        assert!(run.health.stretch(run.now) < 1.1);
    }

    #[test]
    fn one_long_pause_does_not_make_a_node_slow() {
        let mut run = Run::default();
        run.health.note_timers(run.now, Duration::from_secs(600));
        assert_eq!(run.steady(10), None);
    }

    #[test]
    fn the_time_to_be_steady_doubles_with_each_repeat_up_to_a_bound_and_is_forgiven() {
        let mut run = Run::default();
        for (calm, steady_for) in [(0, 30), (0, 60), (0, 120), (0, 240), (0, 240), (240, 30)] {
            run.steady(calm);
            let verdict = run.pass(15, STALL, Default::default());
            assert_eq!(verdict, Some(Unstable::Slow));
            assert_eq!(run.steady(steady_for), Some(Unstable::Slow));
            assert_eq!(run.steady(5), None);
        }
    }

    #[test]
    fn one_witness_of_two_is_not_enough() {
        let (is_late, falls) = (false, FLAPPING_FALLS);
        let flapping = Opinion { is_late, falls };
        let late = Opinion {
            is_late: true,
            ..flapping
        };
        let mut run = Run::default();
        assert_eq!(run.pass(60, STALL, [late, flapping]), None);
        let verdict = run.pass(1, Duration::ZERO, [flapping; 2]);
        assert_eq!(verdict, Some(Unstable::Flapping));
    }

    #[test]
    fn crashes_are_falls_and_drains_are_not() {
        let falls_after = |draining| {
            let mut health = Health::default();
            for generation in 1..=3 {
                let before = view(|members| {
                    (members[1].generation, members[1].draining) =
                        (Generation(generation), draining);
                });
                let after = view(|members| members[1].generation = Generation(generation + 1));
                health.note_view(Duration::ZERO, &before, &after);
            }
            let told_at = |now| health.opinion_of(now, &id("n2"), &view(|_| {})).falls;
            (told_at(Duration::ZERO), told_at(TELL_FALLS_FOR))
        };
        assert_eq!(falls_after(false), (3, 0));
        assert_eq!(falls_after(true), (0, 0));
    }

    #[test]
    fn a_node_that_loses_all_others_again_and_again_blames_none_of_them() {
        let (mut health, whole) = (Health::default(), view(|_| {}));
        let alone = view(|members| {
            (members[1].state, members[2].state) = (MemberState::Down, MemberState::Down);
        });
        for _ in 0..FLAPPING_FALLS {
            health.note_view(Duration::ZERO, &whole, &alone);
            health.note_view(Duration::ZERO, &alone, &whole);
        }
        let opinion = health.opinion_of(Duration::ZERO, &id("n2"), &whole);
        assert_eq!(opinion.falls, 0);
    }

    #[test]
    fn an_unstable_member_stays_on_the_ring_while_the_others_need_it() {
        let stands_aside = |change: fn(&mut [Member])| {
            let view = view(|members| {
                members[0].unstable = Some(Unstable::Slow);
                change(members);
            });
            let is_aside = view.stands_aside(&view.members[0]);
            assert_eq!(is_aside, view.share(&view.me) < 0.01);
            is_aside
        };
        assert!(stands_aside(|_| {}));
        assert!(!stands_aside(|members| members[1].draining = true));
        assert!(!stands_aside(|members| members[1].replicas = 3));
        assert!(!stands_aside(|members| members[1].state = MemberState::Down));
        assert!(!stands_aside(|members| {
            members[1].unstable = Some(Unstable::Flapping);
            for member in members {
                member.replicas = 1;
            }
        }));
    }
}
