//! Damage is local and never silent, and a directory that was put back is noticed.

use std::fs;

use proptest::prelude::*;
use proptest::sample::Index;

use super::node::{INTERVAL, Node, Scratch};
use crate::storage::recovery::LossReason;

const PARTITIONS: [u16; 4] = [0, 1, 64, 65];

fn send_to_all(node: &mut Node, round: u32) {
    for partition in PARTITIONS {
        node.send(partition, &format!("{round} to {partition};"));
    }
    node.settle();
}

/// Returns a running node with two checkpoints, a journal that has ended, and one that grows.
fn filled(directory: &Scratch) -> Node {
    let mut node = Node::start(directory);
    (0..20).for_each(|round| send_to_all(&mut node, round));
    node.compact();
    (20..23).for_each(|round| send_to_all(&mut node, round));
    drop(node);
    let mut node = Node::start(directory);
    (23..26).for_each(|round| send_to_all(&mut node, round));
    node
}

fn last_journal(directory: &Scratch) -> String {
    directory.names("journal").pop().unwrap()
}

#[derive(Debug, Clone)]
enum Harm {
    Flip(Index, u8),
    Cut(Index),
    Zero(Index, usize),
    Insert(Index, Vec<u8>),
    Replace(Vec<u8>),
    Delete,
}

fn harm() -> impl Strategy<Value = Harm> {
    let (place, bytes) = (any::<Index>, || prop::collection::vec(any::<u8>(), 0..99));
    prop_oneof![
        (place(), 0..8_u8).prop_map(|(at, bit)| Harm::Flip(at, bit)),
        place().prop_map(Harm::Cut),
        (place(), 1..600_usize).prop_map(|(at, count)| Harm::Zero(at, count)),
        (place(), bytes()).prop_map(|(at, bytes)| Harm::Insert(at, bytes)),
        bytes().prop_map(Harm::Replace),
        Just(Harm::Delete),
    ]
}

impl Harm {
    fn apply(self, directory: &Scratch, name: &str) {
        if matches!(self, Self::Delete) {
            return fs::remove_file(directory.0.join(name)).unwrap();
        }
        directory.edit(name, |bytes| {
            let length = bytes.len();
            match self {
                Self::Flip(at, bit) => bytes[at.index(length)] ^= 1 << bit,
                Self::Cut(at) => bytes.truncate(at.index(length)),
                Self::Zero(at, count) => {
                    let rest = bytes.iter_mut().skip(at.index(length));
                    rest.take(count).for_each(|byte| *byte = 0);
                }
                Self::Insert(at, new) => {
                    let at = at.index(length);
                    bytes.splice(at..at, new);
                }
                Self::Replace(new) => *bytes = new,
                Self::Delete => {}
            }
        });
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn any_damage_is_reported_leaves_no_hole_and_is_remembered(
        harms in prop::collection::btree_map(0..5_usize, harm(), 1..3),
        is_stopped: bool,
        steps in 0..70,
    ) {
        let directory = Scratch::quick();
        let node = filled(&directory);
        let all = node.bodies();
        if is_stopped { node.stop() } else { drop(node) }
        let mut before = directory.contents();
        before.remove("complete");
        let names: Vec<&String> = before.keys().collect();
        prop_assert_eq!(names.len(), 5);
        for (file, harm) in harms {
            harm.apply(&directory, names[file]);
        }
        let after = directory.contents();
        let harmed: Vec<_> = names.into_iter().filter(|name| before.get(*name) != after.get(*name)).collect();

        let mut node = Node::start(&directory);
        for name in &harmed {
            // Without a manifest, nothing says what the other files should be.
            let is_reported = |name: &str| node.damaged.iter().any(|damaged| damaged == name);
            prop_assert!(is_reported(name) || is_reported("manifest"), "{name}");
        }
        prop_assert!(node.damaged.iter().all(|name| harmed.contains(&name)));
        prop_assert!(harmed.is_empty() || node.loss.is_some());
        let kept = node.bodies();
        for (partition, bodies) in &kept {
            prop_assert!(all[partition].starts_with(bodies), "{bodies:?}");
        }
        // The next crash may come before the repair has finished.
        (0..steps).for_each(|_| _ = node.step());
        drop(node);
        let node = Node::start(&directory);
        prop_assert_eq!(node.bodies(), kept);
    }
}

#[test]
fn a_flipped_bit_costs_one_partition_and_its_file_is_set_aside_for_a_while() {
    for (prefix, text, left) in [
        ("checkpoint-00", "7 to 64;", 0),
        ("journal", "21 to 64;", 21),
    ] {
        let directory = Scratch::new();
        let node = filled(&directory);
        let mut expected = node.bodies();
        node.stop();
        let name = directory.names(prefix).remove(0);
        directory.edit(&name, |bytes| {
            let at = memchr::memmem::find(bytes, text.as_bytes()).unwrap();
            bytes[at] ^= 1;
        });
        let mut node = Node::start(&directory);
        expected.get_mut(&64).unwrap().truncate(left);
        expected.retain(|_, bodies| !bodies.is_empty());
        assert_eq!(
            (node.bodies(), node.loss),
            (expected, Some(LossReason::Damage))
        );
        node.settle();
        assert_eq!(directory.names("damaged"), [format!("damaged-0-{name}")]);
        drop(node);

        let mut node = Node::start(&directory);
        assert_eq!(node.loss, None);
        node.settle();
        assert_eq!(directory.names("damaged").len(), 1);
        if left == 0 {
            node.compact();
        } else {
            // Its text may have been removed half an interval before, and a commit may be a tenth
            // late.
            node.copies.now += INTERVAL / 10 * 4;
            node.settle();
        }
        assert_eq!(directory.names("damaged").len(), 0);
    }
}

#[test]
fn only_a_few_damaged_files_are_kept() {
    let directory = Scratch::new();
    let mut node = Node::start(&directory);
    (0..20).for_each(|partition| node.send(partition, "1"));
    node.compact();
    node.stop();
    for name in directory.names("checkpoint") {
        directory.edit(&name, Vec::clear);
    }
    Node::start(&directory).stop();
    assert_eq!(directory.names("damaged").len(), 8);
}

#[test]
fn a_journal_that_has_lost_exactly_its_last_commit_is_damaged() {
    let directory = Scratch::new();
    let mut node = filled(&directory);
    let name = last_journal(&directory);
    let length = directory.contents()[&name].len();
    send_to_all(&mut node, 99);
    drop(node);
    directory.edit(&name, |bytes| bytes.truncate(length));
    assert_eq!(Node::start(&directory).damaged, [name]);
}

#[test]
fn a_write_that_a_crash_has_interrupted_is_no_loss() {
    for cut in [1, 30] {
        let directory = Scratch::new();
        let mut node = filled(&directory);
        let (name, confirmed) = (last_journal(&directory), node.bodies());
        let before = directory.contents().remove(&name).unwrap();
        node.send(
            0,
            "never confirmed, and long enough to be cut in two places",
        );
        node.settle();
        drop(node);
        directory.edit(&name, |bytes| {
            bytes[..before.len()].copy_from_slice(&before);
            bytes.truncate(bytes.len() - cut);
        });
        for _ in 0..2 {
            let node = Node::start(&directory);
            assert_eq!((node.bodies(), node.loss), (confirmed.clone(), None));
        }
        Node::start(&directory).settle();
        assert!(!directory.has_text("never confirmed"));
    }
}

#[test]
fn a_crash_is_a_loss_unless_every_write_was_synced() {
    let directory = Scratch::new();
    let start = |is_strict| {
        let mut node = Node::start_with(&directory, is_strict);
        send_to_all(&mut node, 0);
        node
    };
    start(false).stop();
    assert_eq!(start(false).loss, None);
    assert_eq!(start(true).loss, Some(LossReason::Unfinished));
    assert_eq!(start(false).loss, None);
    assert_eq!(start(false).loss, Some(LossReason::Unfinished));
}

#[test]
fn a_directory_that_was_copied_or_is_marked_as_restored_has_a_loss_once() {
    let original = Scratch::new();
    filled(&original).stop();
    let copy = original.copy();
    assert_eq!(Node::start(&original).loss, None);
    fs::write(original.0.join("restored"), "").unwrap();
    for directory in [copy, original] {
        assert_eq!(Node::start(&directory).loss, Some(LossReason::Restored));
        // That process has died before its first commit.
        let mut node = Node::start(&directory);
        assert_eq!(
            (node.loss, node.damaged.len()),
            (Some(LossReason::Unfinished), 0)
        );
        node.settle();
        drop(node);
        let node = Node::start(&directory);
        assert_eq!(node.loss, None);
    }
}
