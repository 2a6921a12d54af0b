//! Corruption is contained and always reported, and a restored directory is detected.

use std::fs;

use proptest::prelude::*;
use proptest::sample::Index;

use super::node::{INTERVAL, Node, TempDir};
use crate::storage::recovery::LossReason;

const PARTITIONS: [u16; 4] = [0, 1, 64, 65];

fn send_to_all(node: &mut Node, round: u32) {
    for partition in PARTITIONS {
        node.send(partition, &format!("{round} to {partition};"));
    }
    node.settle();
}

/// Returns a running node with two checkpoints, one sealed journal and one active journal.
fn populated_node(directory: &TempDir) -> Node {
    let mut node = Node::start(directory);
    (0..20).for_each(|round| send_to_all(&mut node, round));
    node.compact();
    (20..23).for_each(|round| send_to_all(&mut node, round));
    drop(node);
    let mut node = Node::start(directory);
    (23..26).for_each(|round| send_to_all(&mut node, round));
    node
}

fn last_journal(directory: &TempDir) -> String {
    directory.names("journal").pop().unwrap()
}

#[derive(Debug, Clone)]
enum Corruption {
    Flip(Index, u8),
    Truncate(Index),
    Zero(Index, usize),
    Insert(Index, Vec<u8>),
    Replace(Vec<u8>),
    Delete,
}

fn corruption() -> impl Strategy<Value = Corruption> {
    let position = any::<Index>;
    let bytes = || prop::collection::vec(any::<u8>(), 0..99);
    prop_oneof![
        (position(), 0..8_u8).prop_map(|(at, bit)| Corruption::Flip(at, bit)),
        position().prop_map(Corruption::Truncate),
        (position(), 1..600_usize).prop_map(|(at, count)| Corruption::Zero(at, count)),
        (position(), bytes()).prop_map(|(at, bytes)| Corruption::Insert(at, bytes)),
        bytes().prop_map(Corruption::Replace),
        Just(Corruption::Delete),
    ]
}

impl Corruption {
    fn apply(self, directory: &TempDir, name: &str) {
        if matches!(self, Self::Delete) {
            return fs::remove_file(directory.0.join(name)).unwrap();
        }
        directory.edit(name, |bytes| {
            let length = bytes.len();
            match self {
                Self::Flip(at, bit) => bytes[at.index(length)] ^= 1 << bit,
                Self::Truncate(at) => bytes.truncate(at.index(length)),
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
    fn any_corruption_is_reported_and_recovers_a_stable_prefix(
        corruptions in prop::collection::btree_map(0..5_usize, corruption(), 1..3),
        is_stopped: bool,
        steps in 0..70,
    ) {
        let directory = TempDir::in_memory();
        let node = populated_node(&directory);
        let all = node.bodies();
        if is_stopped { node.stop() } else { drop(node) }
        let mut before = directory.contents();
        before.remove("complete");
        let names: Vec<&String> = before.keys().collect();
        prop_assert_eq!(names.len(), 5);
        for (file, corruption) in corruptions {
            corruption.apply(&directory, names[file]);
        }
        let after = directory.contents();
        let corrupted: Vec<_> = names.into_iter().filter(|name| before.get(*name) != after.get(*name)).collect();

        let mut node = Node::start(&directory);
        for name in &corrupted {
            // Without a manifest, recovery cannot tell what the other files should contain.
            let is_reported = |name: &str| node.damaged.iter().any(|damaged| damaged == name);
            prop_assert!(is_reported(name) || is_reported("manifest"), "{name}");
        }
        prop_assert!(node.damaged.iter().all(|name| corrupted.contains(&name)));
        prop_assert!(corrupted.is_empty() || node.loss.is_some());
        let kept = node.bodies();
        for (partition, bodies) in &kept {
            prop_assert!(all[partition].starts_with(bodies), "{bodies:?}");
        }
        // Crash again, possibly before the repair has finished.
        for _ in 0..steps {
            node.step();
        }
        drop(node);
        let node = Node::start(&directory);
        prop_assert_eq!(node.bodies(), kept);
    }
}

#[test]
fn a_flipped_bit_affects_one_partition_and_sets_the_file_aside() {
    for (prefix, text, left) in [
        ("checkpoint-00", "7 to 64;", 0),
        ("journal", "21 to 64;", 21),
    ] {
        let directory = TempDir::new();
        let node = populated_node(&directory);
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
            // The data may have been removed half an interval earlier, and a commit may run a tenth
            // of an interval late.
            node.replicas.now += INTERVAL / 10 * 4;
            node.settle();
        }
        assert_eq!(directory.names("damaged").len(), 0);
    }
}

#[test]
fn limits_the_number_of_damaged_files_kept() {
    let directory = TempDir::new();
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
fn detects_a_journal_missing_exactly_its_last_commit() {
    let directory = TempDir::new();
    let mut node = populated_node(&directory);
    let name = last_journal(&directory);
    let length = directory.contents()[&name].len();
    send_to_all(&mut node, 99);
    drop(node);
    directory.edit(&name, |bytes| bytes.truncate(length));
    assert_eq!(Node::start(&directory).damaged, [name]);
}

#[test]
fn a_torn_write_is_not_a_loss() {
    for cut in [1, 30] {
        let directory = TempDir::new();
        let mut node = populated_node(&directory);
        let name = last_journal(&directory);
        let confirmed = node.bodies();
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
        assert!(!directory.contains_text("never confirmed"));
    }
}

#[test]
fn a_crash_is_a_loss_unless_every_write_was_synced() {
    let directory = TempDir::new();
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
fn reports_a_copied_or_restored_directory_as_a_loss_once() {
    let original = TempDir::new();
    populated_node(&original).stop();
    let copy = original.copy();
    assert_eq!(Node::start(&original).loss, None);
    fs::write(original.0.join("restored"), "").unwrap();
    for directory in [copy, original] {
        assert_eq!(Node::start(&directory).loss, Some(LossReason::Restored));
        // The previous process crashed before its first commit.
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
