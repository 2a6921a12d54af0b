//! Tests that recovery detects damaged, incomplete or restored files, and keeps what is intact.
//!
//! A data directory contains *journals* (logs of recent changes), *checkpoints* (snapshots of a
//! group of partitions) and a *manifest* that lists them. An empty file named `complete` certifies
//! that every acknowledged change is on disk.
//!
//! Most tests run a [`Node`], end it, tamper with its files, and start another node on the same
//! directory. [`Node::stop`] is a clean shutdown, and dropping a node simulates a crash.
//! [`Node::loss`] and [`Node::damaged`] hold what recovery found at startup, so they describe what
//! the *previous* run left behind.
//!
//! A damaged file is *set aside*: it is renamed to `damaged-<time>-<name>` and kept briefly for an
//! operator to inspect.

use std::fs;

use proptest::prelude::*;
use proptest::sample::Index;
use ringpost_common::config::DiskSync;

use super::node::{INTERVAL, Node, TempDir};
use crate::recovery::LossReason;

/// Two partitions from each of two checkpoint groups: 0 and 64 share a file, as do 1 and 65.
const PARTITIONS: [u16; 4] = [0, 1, 64, 65];

/// Writes one message to each of [`PARTITIONS`]. Its body, such as `7 to 64;`, identifies the round
/// and partition, so that a test can find it in a file.
fn send_to_all(node: &mut Node, round: u32) {
    for partition in PARTITIONS {
        node.send(partition, &format!("{round} to {partition};"));
    }
    node.settle();
}

/// Returns a running node with two checkpoints, one sealed journal and one active journal.
///
/// Rounds 0-19 are in the checkpoints, 20-22 in the sealed journal, and 23-25 in the active one.
fn start_populated_node(directory: &TempDir) -> Node {
    let mut node = Node::start(directory);
    (0..20).for_each(|round| send_to_all(&mut node, round));
    node.compact();
    (20..23).for_each(|round| send_to_all(&mut node, round));
    // A restart seals the current journal and opens a new one.
    drop(node);
    let mut node = Node::start(directory);
    (23..26).for_each(|round| send_to_all(&mut node, round));
    node
}

/// Returns the file name of the newest journal.
fn last_journal(directory: &TempDir) -> String {
    directory.names("journal").pop().unwrap()
}

/// A way to damage one file. Each `Index` selects a byte position in it.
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
        stops_cleanly: bool,
        steps in 0..70,
    ) {
        let directory = TempDir::in_memory();
        let node = start_populated_node(&directory);
        let original = node.bodies();
        if stops_cleanly { node.stop() } else { drop(node) }
        let mut before = directory.contents();
        before.remove("complete");
        let names: Vec<&String> = before.keys().collect();
        // Two checkpoints, two journals and the manifest.
        prop_assert_eq!(names.len(), 5);
        for (file, corruption) in corruptions {
            corruption.apply(&directory, names[file]);
        }
        let after = directory.contents();
        // Some corruptions change nothing, such as zeroing bytes that are already zero.
        let corrupted: Vec<_> = names.into_iter().filter(|name| before.get(*name) != after.get(*name)).collect();

        let mut node = Node::start(&directory);
        for name in &corrupted {
            // Without a manifest, recovery cannot tell what the other files should contain.
            let is_reported = |name: &str| node.damaged.iter().any(|damaged| damaged == name);
            prop_assert!(is_reported(name) || is_reported("manifest"), "{name}");
        }
        // No intact file is reported, and any damage counts as a loss.
        prop_assert!(node.damaged.iter().all(|name| corrupted.contains(&name)));
        prop_assert!(corrupted.is_empty() || node.loss.is_some());
        // A partition may lose its newest messages, but never has a gap.
        let recovered = node.bodies();
        for (partition, bodies) in &recovered {
            prop_assert!(original[partition].starts_with(bodies), "{bodies:?}");
        }
        // Crash again, possibly before the repair has finished.
        for _ in 0..steps {
            node.step();
        }
        drop(node);
        let node = Node::start(&directory);
        prop_assert_eq!(node.bodies(), recovered);
    }
}

#[test]
fn a_flipped_bit_affects_one_partition_and_sets_the_file_aside() {
    // Each case gives the file to corrupt, the message to corrupt in it, and how many messages of
    // partition 64 survive. A corrupt checkpoint loses them all. A corrupt round 21 in the journal
    // leaves rounds 0-20.
    for (prefix, text, surviving) in [
        ("checkpoint-00", "7 to 64;", 0),
        ("journal", "21 to 64;", 21),
    ] {
        let directory = TempDir::new();
        let node = start_populated_node(&directory);
        let mut expected = node.bodies();
        node.stop();
        let name = directory.names(prefix).remove(0);
        directory.edit(&name, |bytes| {
            let at = memchr::memmem::find(bytes, text.as_bytes()).unwrap();
            bytes[at] ^= 1;
        });
        let mut node = Node::start(&directory);
        expected.get_mut(&64).unwrap().truncate(surviving);
        expected.retain(|_, bodies| !bodies.is_empty());
        assert_eq!(
            (node.bodies(), node.loss),
            (expected, Some(LossReason::Damage))
        );
        // The repair replaces the file and sets it aside. The test clock reads 0.
        node.settle();
        assert_eq!(directory.names("damaged"), [format!("damaged-0-{name}")]);
        drop(node);

        // The next run reports no loss, and keeps the file that was set aside.
        let mut node = Node::start(&directory);
        assert_eq!(node.loss, None);
        node.settle();
        assert_eq!(directory.names("damaged").len(), 1);
        // The file is deleted on a requested compaction (first case) or by age (second case).
        if surviving == 0 {
            node.compact();
        } else {
            // Deleted messages must leave the disk within `INTERVAL`. The file may contain one that
            // was deleted 5/10 of an interval before it was set aside, and the cleanup may run 1/10
            // late, so the file can be kept for only the remaining 4/10.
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
    // Damage all 20 checkpoints. Only 8 (`set_aside::FILES_MAX`) are kept.
    for name in directory.names("checkpoint") {
        directory.edit(&name, Vec::clear);
    }
    Node::start(&directory).stop();
    assert_eq!(directory.names("damaged").len(), 8);
}

#[test]
fn detects_a_journal_missing_exactly_its_last_commit() {
    let directory = TempDir::new();
    let mut node = start_populated_node(&directory);
    let name = last_journal(&directory);
    let length = directory.contents()[&name].len();
    send_to_all(&mut node, 99);
    drop(node);
    // The file now ends on a record boundary, so every checksum is valid. Only the synced length in
    // its header reveals that a commit is missing.
    directory.edit(&name, |bytes| bytes.truncate(length));
    assert_eq!(Node::start(&directory).damaged, [name]);
}

#[test]
fn a_torn_write_is_not_a_loss() {
    for missing_bytes in [1, 30] {
        let directory = TempDir::new();
        let mut node = start_populated_node(&directory);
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
            // Simulate a crash in mid-write: restore the old header, which does not count the last
            // record as synced, and cut that record short.
            bytes[..before.len()].copy_from_slice(&before);
            bytes.truncate(bytes.len() - missing_bytes);
        });
        // The second start checks the files that the first one left behind.
        for _ in 0..2 {
            let node = Node::start(&directory);
            assert_eq!((node.bodies(), node.loss), (confirmed.clone(), None));
        }
        // The partial record is eventually erased from the disk.
        Node::start(&directory).settle();
        assert!(!directory.contains_text("never confirmed"));
    }
}

#[test]
fn a_crash_is_a_loss_only_if_the_machine_restarted_with_unsynced_writes() {
    let directory = TempDir::new();
    // Starts a node, commits some messages and crashes. Returns recovery's verdict on the previous
    // run.
    let run = |sync, boot_id| {
        let mut node = Node::start_with(&directory, sync, boot_id);
        send_to_all(&mut node, 0);
        node.loss
    };
    let unfinished = Some(LossReason::Unfinished);
    Node::start_with(&directory, DiskSync::Auto, Some("first")).stop();
    // A reboot follows a clean shutdown.
    assert_eq!(run(DiskSync::Auto, Some("second")), None);
    // Only the process was killed.
    assert_eq!(run(DiskSync::Auto, Some("second")), None);
    // The power failed.
    assert_eq!(run(DiskSync::Always, Some("third")), unfinished);
    // It failed again, but the previous run synced every write.
    assert_eq!(run(DiskSync::Auto, None), None);
    // Without boot IDs, any crash may have been a power failure.
    assert_eq!(run(DiskSync::Auto, None), unfinished);
}

#[test]
fn a_corrupt_record_that_was_written_but_not_synced_is_a_loss() {
    let directory = TempDir::new();
    let mut node = Node::start_with(&directory, DiskSync::Auto, Some("boot"));
    node.send(0, "acknowledged");
    node.write();
    drop(node);
    directory.edit(&last_journal(&directory), |bytes| {
        *bytes.last_mut().unwrap() ^= 1;
    });
    let node = Node::start_with(&directory, DiskSync::Auto, Some("boot"));
    assert_eq!(node.loss, Some(LossReason::LastWrite));
}

#[test]
fn reports_a_copied_or_restored_directory_as_a_loss_once() {
    let original = TempDir::new();
    start_populated_node(&original).stop();
    let copy = original.copy();
    assert_eq!(Node::start(&original).loss, None);
    // Recovery detects the copy by itself. A `restored` file marks the original as restored.
    fs::write(original.0.join("restored"), "").unwrap();
    for directory in [copy, original] {
        assert_eq!(Node::start(&directory).loss, Some(LossReason::Restored));
        // The previous process crashed before its first commit.
        let mut node = Node::start(&directory);
        assert_eq!(
            (node.loss, node.damaged.len()),
            (Some(LossReason::Unfinished), 0)
        );
        // A commit recreates the `complete` marker, so the next run finds no loss.
        node.settle();
        drop(node);
        let node = Node::start(&directory);
        assert_eq!(node.loss, None);
    }
}
