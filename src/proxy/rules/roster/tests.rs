//! The rules one at a time. The simulation covers their interplay.

use super::*;
use crate::rules::fixture::{process, profile};

const STEP: Duration = Duration::from_millis(50);

/// Processes n1, n2, … on a network without delays.
struct Net {
    now: Duration,
    /// Each with the time at which it started.
    rosters: Vec<(Roster, Duration)>,
    /// The pairs in which the first gets no answers from the second.
    cuts: Vec<(usize, usize)>,
    notices: Vec<(usize, Duration, Notice)>,
    seeds: SeedList,
    is_stateless: bool,
    /// What a call across a cut gets.
    cut_reply: Reply,
}

fn address(number: usize) -> Address {
    profile(number, AppState::Starting).address
}

fn listed(numbers: impl IntoIterator<Item = usize>) -> SeedList {
    let addresses = numbers.into_iter().map(|it| (address(it), true)).collect();
    SeedList {
        addresses,
        ..SeedList::default()
    }
}

impl Net {
    fn new(seeds: SeedList, is_stateless: bool) -> Self {
        let (now, rosters, cuts, notices) = Default::default();
        Self {
            now,
            rosters,
            cuts,
            notices,
            seeds,
            is_stateless,
            cut_reply: Reply::Silent,
        }
    }

    fn serving(count: usize, is_stateless: bool) -> Self {
        let mut net = Self::new(listed(1..=count), is_stateless);
        (0..count).for_each(|_| net.start());
        net.run(5);
        assert!(net.rosters.iter().all(|it| it.0.me.has_joined()));
        net.notices.clear();
        net
    }

    fn start(&mut self) {
        let mut me = profile(self.rosters.len() + 1, AppState::Starting);
        me.status = Status::Joining;
        let roster = Roster::new(me, self.is_stateless, self.seeds.clone(), Memory::default());
        self.rosters.push((roster, self.now));
    }

    fn isolate(&mut self, number: usize) {
        let others = (1..=9).filter(|other| *other != number);
        self.cuts
            .extend(others.flat_map(|other| [(number, other), (other, number)]));
    }

    fn with<R>(&mut self, number: usize, f: impl FnOnce(&mut Roster, Duration) -> R) -> R {
        let (roster, started_at) = &mut self.rosters[number - 1];
        let result = f(roster, self.now.saturating_sub(*started_at));
        let notices = std::iter::from_fn(|| roster.poll_notice());
        self.notices
            .extend(notices.map(|it| (number, self.now, it)));
        result
    }

    fn run(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.now += STEP;
            for from in 1..=self.rosters.len() {
                for call in self.with(from, Roster::tick) {
                    let to = call.to[1..2].parse().unwrap();
                    let reply = if self.cuts.contains(&(from, to)) {
                        self.cut_reply.clone()
                    } else if to > self.rosters.len() {
                        Reply::Refused
                    } else {
                        let answer = self.with(to, |it, now| it.on_heartbeat(now, &call.heartbeat));
                        answer.map_or(Reply::Silent, Reply::Answer)
                    };
                    self.with(from, |it, now| {
                        it.on_reply(now, &call.to, call.round, reply);
                    });
                }
            }
        }
    }

    /// Returns the seconds from `since` to a node's first such notice.
    fn when(&self, number: usize, since: Duration, is_it: fn(&Notice) -> bool) -> Option<f64> {
        let found = self
            .notices
            .iter()
            .find(|it| it.0 == number && is_it(&it.2));
        found.map(|it| it.1.saturating_sub(since).as_secs_f64())
    }

    fn obstacle(&self, number: usize) -> Option<Obstacle> {
        self.rosters[number - 1].0.obstacle().cloned()
    }
}

fn is_removal(notice: &Notice) -> bool {
    matches!(notice, Notice::Removed(..))
}

fn is_fencing(notice: &Notice) -> bool {
    matches!(notice, Notice::LeaseEnded(_))
}

#[test]
fn a_minority_is_fenced_after_ten_seconds_and_removed_after_fifteen() {
    let mut net = Net::serving(3, false);
    let start = net.now;
    net.isolate(3);
    net.run(30);
    assert!((9.0..=10.0).contains(&net.when(3, start, is_fencing).unwrap()));
    for number in [1, 2] {
        assert!((14.0..=15.2).contains(&net.when(number, start, is_removal).unwrap()));
        assert_eq!(net.when(number, start, is_fencing), None);
    }
}

#[test]
fn an_outage_of_seven_seconds_changes_nothing() {
    let mut net = Net::serving(3, false);
    (1..=3).for_each(|number| net.isolate(number));
    net.run(7);
    net.cuts.clear();
    net.run(30);
    assert!(net.notices.is_empty(), "{:?}", net.notices);
}

#[test]
fn a_pair_waits_for_the_operator_or_for_dns() {
    for has_operator in [true, false] {
        let mut net = Net::serving(2, false);
        let dismiss =
            |net: &mut Net, number| net.with(1, |it, now| it.dismiss(now, &[address(number)]));
        assert_eq!(dismiss(&mut net, 2), Err(DismissError::Running));
        assert_eq!(dismiss(&mut net, 3), Err(DismissError::Unknown));
        net.isolate(2);
        net.run(60);
        assert!(net.notices.is_empty(), "{:?}", net.notices);
        if has_operator {
            assert_eq!(dismiss(&mut net, 2), Ok(()));
        } else {
            net.with(1, |it, _| it.set_seeds(listed([1])));
        }
        net.run(2);
        assert!(net.when(1, net.now, is_removal).is_some());
        net.cuts.clear();
        net.run(2);
        assert!(net.when(2, net.now, |it| *it == Notice::Expelled).is_some());
    }
}

#[test]
fn the_operator_cannot_remove_a_member_that_others_still_hear() {
    let mut net = Net::serving(3, false);
    net.cuts = vec![(1, 3), (3, 1)];
    net.run(60);
    let dismissed = net.with(1, |it, now| it.dismiss(now, &[address(3)]));
    assert_eq!(dismissed, Err(DismissError::Running));
    assert!(net.notices.is_empty(), "{:?}", net.notices);
}

#[test]
fn a_silent_seed_or_a_failing_resolver_blocks_a_start_but_a_refusal_does_not() {
    let mut failing = listed([1]);
    failing
        .unresolved
        .insert("a:1".to_owned(), "SERVFAIL".to_owned());
    let unresolved = Obstacle::Unresolved("a:1".to_owned(), "SERVFAIL".to_owned());
    for (seeds, is_cut, expected) in [
        (listed([1, 2]), false, None),
        (listed([1, 2]), true, Some(Obstacle::Silent(address(2)))),
        (listed([2]), false, Some(Obstacle::NotASeed)),
        (failing, false, Some(unresolved)),
    ] {
        let mut net = Net::new(seeds, false);
        net.cuts.extend(is_cut.then_some((1, 2)));
        net.start();
        net.run(2);
        assert!(net.obstacle(1).is_some());
        net.run(58);
        assert_eq!(net.obstacle(1), expected);
    }
}

#[test]
fn a_sidecar_waits_for_its_delay_once_a_silent_seed_turns_out_to_be_gone() {
    let mut net = Net::new(listed([1, 2]), false);
    net.cuts.push((1, 2));
    net.start();
    net.with(1, |it, _| it.me.linger = Duration::from_secs(12));
    net.run(60);
    net.cuts.clear();
    net.run(12);
    assert!(net.obstacle(1).is_some());
    net.run(2);
    assert_eq!(net.obstacle(1), None);
}

#[test]
fn a_sidecar_waits_for_its_delay_if_only_a_witness_is_serving() {
    for (app, waits) in [(AppState::Absent, true), (AppState::Passing, false)] {
        let mut net = Net::serving(1, false);
        net.with(1, |it, _| it.set_app(app));
        net.start();
        net.with(2, |it, _| it.me.linger = Duration::from_secs(12));
        net.run(12);
        assert_eq!(net.obstacle(2).is_some(), waits);
        net.run(2);
        assert_eq!(net.obstacle(2), None);
    }
}

#[test]
fn a_node_that_a_member_cannot_call_does_not_join() {
    let mut net = Net::serving(2, false);
    net.cuts.push((2, 3));
    net.start();
    net.run(30);
    assert_eq!(net.obstacle(3), Some(Obstacle::Unreached(address(2))));
    net.cuts.clear();
    net.run(2);
    assert_eq!(net.obstacle(3), None);
}

#[test]
fn a_goodbye_spreads_to_a_member_that_missed_it() {
    let mut net = Net::serving(3, false);
    net.cuts = vec![(1, 3), (3, 1)];
    net.with(3, |it, now| it.leave(now, true));
    net.run(2);
    assert!(net.with(3, |it, _| it.has_said_goodbye()));
    assert!(net.with(1, |it, _| !it.members.contains_key(&process(3))));
}

#[test]
fn the_holds_of_a_sidecar_in_a_hurry_outlast_its_exit_by_its_delay() {
    let mut net = Net::serving(2, false);
    net.with(2, |it, now| {
        it.me.linger = Duration::from_secs(3);
        it.leave(now, false);
    });
    let is_lingering =
        |net: &mut Net| net.with(1, |it, _| it.removals.lingering.contains_key(&process(2)));
    net.run(5);
    assert!(is_lingering(&mut net));
    net.run(2);
    assert!(!is_lingering(&mut net));
}

#[test]
fn stateless_nodes_forget_each_other_and_meet_again_without_being_fenced() {
    let mut net = Net::serving(2, true);
    let start = net.now;
    net.isolate(2);
    net.run(60);
    net.cuts.clear();
    net.run(2);
    for number in [1, 2] {
        assert!(
            net.when(number, start, |it| matches!(it, Notice::Forgotten(_)))
                .unwrap()
                < 3.0
        );
        assert_eq!(net.when(number, start, is_fencing), None);
        assert_eq!(net.with(number, |it, _| it.members.len()), 1);
    }
}

#[test]
fn a_restarted_seed_starts_no_ring_while_a_serving_node_that_it_cannot_call_is_calling() {
    let mut net = Net::new(listed([1]), false);
    net.start();
    net.start();
    net.run(5);
    let mut me = profile(1, AppState::Starting);
    (me.status, me.generation.0) = (Status::Joining, 99);
    net.rosters[0] = (
        Roster::new(me, false, listed([1]), Memory::default()),
        net.now,
    );
    net.cuts.push((1, 2));
    net.run(60);
    assert_eq!(net.obstacle(1), Some(Obstacle::Silent(address(2))));
    net.cuts.clear();
    net.run(5);
    assert_eq!(net.obstacle(1), None);
}

#[test]
fn the_operator_cannot_excuse_a_seed_that_rejects_this_node() {
    let mut net = Net::new(listed([1, 2]), false);
    (net.cuts, net.cut_reply) = (vec![(1, 2)], Reply::Rejected("another cluster".into()));
    net.start();
    net.run(5);
    let refusal = net.with(1, |it, now| it.dismiss(now, &[address(2)]));
    assert_eq!(
        refusal,
        Err(DismissError::Rejecting("another cluster".into()))
    );
}

#[test]
fn a_witness_starts_no_ring_before_the_delay_of_a_sidecar_has_passed() {
    let mut net = Net::new(listed([1, 2]), false);
    net.start();
    net.start();
    net.rosters[1].0.me.linger = Duration::from_secs(30);
    net.run(29);
    assert!(net.obstacle(1).is_some() && net.obstacle(2).is_some());
    net.run(3);
    assert_eq!((net.obstacle(1), net.obstacle(2)), (None, None));
}

#[test]
fn a_node_that_reaches_itself_through_a_load_balancer_keeps_trying_it_for_ten_seconds() {
    let mut net = Net::new(listed([9]), false);
    net.start();
    let (roster, mut now, mut calls) = (&mut net.rosters[0].0, Duration::ZERO, 0);
    while roster.obstacle().is_some() {
        now += STEP;
        for call in roster.tick(now) {
            let answer = roster.on_heartbeat(now, &call.heartbeat).unwrap();
            roster.on_reply(now, &call.to, call.round, Reply::Alias(answer));
            calls += 1;
        }
    }
    assert_eq!((now.as_secs(), calls / 10), (10, 5));
}
