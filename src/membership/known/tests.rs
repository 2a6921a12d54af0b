use super::*;
use crate::membership::tests::node;
use crate::ring::view::{Disk, DiskState};

const CONFIG: KnownConfig = KnownConfig {
    min_copies: MinCopies::Auto,
    absence: Duration::from_secs(100),
    has_other_seeds: false,
};

/// Returns the process `generation` of the node `n`, with the disk `n`.
fn member(n: u64, generation: u64) -> Member {
    let state = DiskState::Working;
    Member {
        disk: Some(Disk { id: n, state }),
        ..Member::clone(&node(&format!("n{n}"), generation))
    }
}

fn members(numbers: &[u64], generation: u64) -> Vec<Member> {
    numbers.iter().map(|n| member(*n, generation)).collect()
}

/// A process with its clocks.
struct Node {
    known: KnownMembers,
    now: Duration,
    started_ms: u64,
    live: Vec<Member>,
}

impl Node {
    fn start(me: Member, unix_ms: u64, members: Option<Vec<KnownMember>>) -> Self {
        let remembered = me.disk.map(|_| Remembered { members, unix_ms });
        let mut node = Self {
            known: KnownMembers::new(me.id.clone(), CONFIG, remembered),
            now: Duration::ZERO,
            started_ms: unix_ms,
            live: Vec::new(),
        };
        node.see(vec![me]);
        node
    }

    /// Returns the node `n` of a new cluster of these nodes.
    fn of(n: u64, all: &[u64]) -> Self {
        let mut node = Self::start(member(n, 1), 0, Some(Vec::new()));
        node.see(members(all, 1));
        node
    }

    /// Returns the second process of the node `n`, with the disk of this one.
    fn restart(&mut self, n: u64, pause_s: u64) -> Self {
        self.known.note_change();
        let unix_ms = self.started_ms + millis(self.now) + 1000 * pause_s;
        Self::start(member(n, 2), unix_ms, self.known.take_due())
    }

    fn see(&mut self, live: Vec<Member>) {
        self.live = live;
        self.step(0);
    }

    fn step(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
        let unix_ms = self.started_ms + millis(self.now);
        self.known.observe(self.now, unix_ms, &self.live);
    }

    fn run(&mut self, seconds: u64) {
        (0..seconds).for_each(|_| self.step(1));
    }

    fn ask(&mut self, other: &mut Self) {
        let request = self.known.news(&[]);
        let asked: Vec<NodeId> = request.iter().map(|it| it.id.clone()).collect();
        other.known.merge(request);
        other.step(0);
        self.known.merge(other.known.news(&asked));
        self.step(0);
    }

    fn see_drain(&mut self, id: &NodeId) {
        for member in self.live.iter_mut().filter(|it| it.id == *id) {
            member.draining = true;
        }
        self.step(0);
    }

    /// Drains this node, and tells another one.
    fn leave(&mut self, stays: &mut Self) {
        let me = self.known.me.clone();
        self.see_drain(&me);
        stays.see_drain(&me);
        self.known.depart();
        self.step(0);
        self.ask(stays);
        assert!(self.known.census().has_departed);
        stays.live.retain(|it| it.id != me);
        stays.step(0);
    }

    /// Returns the numbers of known and absent members, and whether messages may be missing.
    fn census(&self) -> (usize, usize, bool) {
        let census = self.known.census();
        (census.known, census.absent, census.may_lack)
    }
}

#[test]
fn a_member_counts_until_it_has_been_absent_for_too_long_and_again_when_it_returns() {
    let mut n1 = Node::of(1, &[1, 2, 3]);
    n1.see(members(&[1, 2], 1));
    n1.run(99);
    assert_eq!(n1.census(), (3, 1, false));
    n1.run(1);
    assert_eq!(n1.census(), (2, 0, false));
    n1.see(members(&[1, 2, 3], 1));
    assert_eq!(n1.census(), (3, 0, false));
}

#[test]
fn time_in_which_a_node_is_stopped_or_stands_still_is_no_absence() {
    let mut n1 = Node::of(1, &[1, 2, 3]);
    n1.see(members(&[1, 2], 1));
    n1.run(60);
    n1.step(1000);
    let mut n1 = n1.restart(1, 1000);
    n1.run(37);
    assert_eq!(n1.census().0, 3);
    n1.run(1);
    assert_eq!(n1.census().0, 2, "the absence before the restart counts");
}

#[test]
fn a_drain_that_ends_by_a_crash_is_no_departure() {
    let mut n1 = Node::of(1, &[1, 2, 3]);
    n1.see_drain(&member(3, 1).id);
    n1.see(members(&[1, 2], 1));
    assert_eq!(n1.census(), (3, 1, false));
}

#[test]
fn a_node_that_has_missed_a_drain_learns_of_it_and_does_not_bring_the_member_back() {
    let [mut n1, mut n2, mut n3] = [1, 2, 3].map(|n| Node::of(n, &[1, 2, 3]));
    n3.leave(&mut n1);
    let mut n2 = n2.restart(2, 0);
    let live = vec![member(1, 1), member(2, 2)];
    n1.see(live.clone());
    n2.see(live);
    assert_eq!(n2.census().0, 3);
    n2.ask(&mut n1);
    assert_eq!([n1.census(), n2.census()], [(2, 0, false); 2]);
    assert_eq!(n1.known.news(&[]), []);
    n1.see(vec![member(1, 1), member(2, 2), member(3, 2)]);
    assert_eq!(n1.census().0, 3, "a node that comes back counts at once");
}

#[test]
fn a_node_with_an_old_disk_does_not_bring_back_a_member_that_has_expired() {
    let [mut n1, mut n2] = [1, 2].map(|n| Node::of(n, &[1, 2, 3]));
    let mut n2 = n2.restart(2, 150);
    n1.run(10);
    n1.see(members(&[1], 1));
    n1.run(140);
    let live = vec![member(1, 1), member(2, 2)];
    n1.see(live.clone());
    n2.see(live);
    n2.ask(&mut n1);
    assert_eq!([n1.census().0, n2.census().0], [2, 2]);
}

#[test]
fn only_a_node_with_a_disk_learns_of_members_that_it_has_not_met() {
    let mut n1 = Node::of(1, &[1, 2, 3]);
    n1.see(members(&[1, 4], 1));
    for (disk, known) in [(member(4, 1).disk, 4), (None, 2)] {
        let me = Member {
            disk,
            ..member(4, 1)
        };
        let mut n4 = Node::start(me.clone(), 0, Some(Vec::new()));
        n4.see(vec![member(1, 1), me]);
        n4.ask(&mut n1);
        assert_eq!(n4.census().0, known);
    }
}

#[test]
fn after_a_power_failure_messages_may_be_missing_while_two_nodes_are() {
    let mut n1 = Node::of(1, &[1, 2, 3, 4, 5]).restart(1, 10);
    for (back, may_lack) in [
        (&[1, 2][..], true),
        (&[1, 2, 3], true),
        (&[1, 2, 3, 4], false),
    ] {
        n1.see(members(back, 2));
        assert_eq!(n1.census(), (5, 5 - back.len(), may_lack));
    }
}

#[test]
fn messages_may_be_missing_with_nodes_that_expire_before_they_were_met() {
    let mut n1 = Node::of(1, &[1, 2, 3]).restart(1, 10);
    n1.run(100);
    assert_eq!(n1.census(), (1, 0, true));
}

#[test]
fn a_node_that_was_stopped_for_too_long_may_have_been_given_up() {
    let mut n1 = Node::of(1, &[1, 2, 3]).restart(1, 100);
    n1.see(members(&[1, 2], 2));
    assert_eq!(n1.census(), (3, 1, true));
}

#[test]
fn the_last_of_nodes_that_stop_in_turn_may_have_accepted_messages_alone() {
    let all = [1, 2, 3, 4];
    let [mut n1, mut n2, mut n3, mut n4] = all.map(|n| Node::of(n, &all));
    n4.leave(&mut n1);
    for node in [&mut n2, &mut n3] {
        node.see(members(&[1, 2, 3], 1));
        node.ask(&mut n1);
    }
    n3.leave(&mut n1);
    n2.leave(&mut n1);
    assert_eq!(n1.restart(1, 10).census(), (1, 0, false));

    let (mut n3, mut n4) = (n3.restart(3, 10), n4.restart(4, 10));
    n3.see(members(&[2, 3, 4], 2));
    n4.see(members(&[2, 3, 4], 2));
    assert_eq!(n4.census(), (4, 1, false), "n4 has left a cluster of three");
    n4.ask(&mut n3);
    assert_eq!([n3.census(), n4.census()], [(4, 1, true); 2]);
}

#[test]
fn nodes_that_stop_together_still_need_two_copies() {
    let mut n1 = Node::of(1, &[1, 2, 3]);
    for n in 1..=3 {
        n1.see_drain(&member(n, 1).id);
    }
    let mut n1 = n1.restart(1, 10);
    n1.see(members(&[1, 2], 2));
    assert_eq!(n1.census(), (3, 1, false));
}

#[test]
fn a_node_that_returns_without_its_data_is_as_good_as_absent() {
    let mut n1 = Node::of(1, &[1, 2, 3]).restart(1, 10);
    let blank = Member {
        disk: member(9, 1).disk,
        ..member(2, 2)
    };
    let mut n2 = Node::start(blank.clone(), 10_000, Some(Vec::new()));
    n1.see(vec![member(1, 2), blank.clone()]);
    n2.see(n1.live.clone());
    n2.ask(&mut n1);
    assert_eq!([n1.census(), n2.census()], [(3, 1, true); 2]);
    n1.see(vec![member(1, 2), blank, member(3, 2)]);
    n1.ask(&mut n2);
    assert_eq!(n1.census(), (3, 0, false));
}

#[test]
fn a_node_whose_records_are_lost_trusts_its_copies_only_after_an_exchange() {
    let mut n1 = Node::start(member(1, 2), 0, None);
    assert_eq!(n1.census(), (1, 0, true));
    n1.see(vec![member(1, 2), member(2, 1), member(3, 1)]);
    n1.ask(&mut Node::of(2, &[2, 3]));
    assert_eq!(n1.census(), (3, 0, false));
}

#[test]
fn a_node_with_seeds_whose_records_are_lost_assumes_three_members_until_an_exchange() {
    let mut n1 = Node::start(member(1, 2), 0, None);
    n1.known.config.has_other_seeds = true;
    n1.run(200);
    assert_eq!(n1.census(), (3, 2, true));
    n1.see(vec![member(1, 2), member(2, 1)]);
    n1.ask(&mut Node::of(2, &[1, 2]));
    assert_eq!(n1.census(), (2, 0, false));
    assert!(n1.known.take_due().is_some());
}

#[test]
fn lost_records_stay_lost_on_the_disk_until_the_take_over() {
    let mut n1 = Node::start(member(1, 1), 0, None).restart(1, 10);
    n1.known.config.has_other_seeds = true;
    assert_eq!(n1.census(), (3, 2, true));
    // As with `--min-copies 1`.
    n1.known.note_taken_over();
    assert_eq!(n1.census(), (1, 0, true));
    assert_eq!(n1.restart(1, 10).census(), (1, 0, false));
}

#[test]
fn the_disk_remembers_members_that_have_lost_their_data_until_the_take_over() {
    let wiped = |generation| {
        let blank = |n: u64| Member {
            disk: member(10 + n, 1).disk,
            ..member(n, generation)
        };
        vec![member(1, 2), blank(2), blank(3)]
    };
    let mut n1 = Node::of(1, &[1, 2, 3]).restart(1, 10);
    // The others restart with this node, or go on running.
    for generation in [2, 3, 3, 4] {
        n1 = n1.restart(1, 10);
        n1.see(wiped(generation));
        assert_eq!(n1.census(), (3, 0, true), "{generation}");
    }
    n1.known.note_taken_over();
    let mut n1 = n1.restart(1, 10);
    n1.see(wiped(5));
    assert_eq!(n1.census(), (3, 0, false));
}

#[test]
fn records_are_bounded_and_those_that_count_stay_longest() {
    let mut n1 = Node::of(1, &[1, 2]);
    n1.see(members(&[1], 1));
    let record = n1.known.news(&[]).remove(0);
    let left = (10..3000).map(|n| KnownMember {
        id: member(n, 1).id,
        seen_ms: n,
        has_left: true,
        ..record.clone()
    });
    n1.known.merge(left.collect());
    assert_eq!(n1.known.entries.len(), RECORDS_MAX);
    assert_eq!(n1.known.news(&[]), [record]);
}

#[test]
fn records_go_to_the_disk_after_a_change_and_from_time_to_time() {
    let mut n1 = Node::of(1, &[1, 2]);
    assert_eq!(n1.known.take_due().map(|all| all.len()), Some(1));
    n1.run(12);
    assert_eq!(n1.known.take_due(), None);
    n1.run(1);
    assert!(n1.known.take_due().is_some());
    n1.see(members(&[1, 2, 3], 1));
    assert_eq!(n1.known.take_due().map(|all| all.len()), Some(2));
}

#[test]
fn a_node_is_in_the_minority_if_at_least_half_of_the_members_went_missing_together() {
    for (all, pause_s, is_minority) in [
        (&[1, 2, 3, 4][..], 1, true),
        (&[1, 2, 3, 4], 3, false),
        (&[1, 2, 3, 4, 5], 0, false),
    ] {
        let mut node = Node::of(1, all);
        node.see(members(&all[..all.len() - 1], 1));
        node.run(pause_s);
        assert!(!node.known.census().is_minority);
        node.see(members(&all[..all.len() - 2], 1));
        node.run(10);
        let found = node.known.census().is_minority;
        assert_eq!(found, is_minority, "{all:?} {pause_s}");
        node.run(100);
        assert!(!node.known.census().is_minority);
    }
}
