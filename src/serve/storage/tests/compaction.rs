//! Tests that compaction erases removed data, reclaims space and repairs files, and loses nothing
//! if the node crashes partway through.
//!
//! Changes are appended to a *journal* file, so a removed message stays on disk at first. A
//! *compaction* starts a new journal, writes a *checkpoint* (a snapshot) for each group of
//! partitions that has changed, and deletes the older journals. It runs in steps of about 1 MiB,
//! when an operator requests it, when the journals grow large, or in time to erase removed data
//! within [`INTERVAL`]. A *repair* is a compaction that rebuilds the files from memory after a disk
//! failure.
//!
//! Dropping a [`Node`] simulates a crash, and [`Node::loss`] reports on the previous run.

use std::fs;
use std::sync::Arc;

use ringpost_common::config::DiskSync;
use ringpost_replication::Durability;

use super::node::{INTERVAL, Node, TempDir};

/// Starts a node in a fresh directory.
fn start_node() -> (TempDir, Node) {
    let directory = TempDir::new();
    let node = Node::start(&directory);
    (directory, node)
}

/// Stops the node with `shut_down` (`drop` for a crash), then checks that it restarts with the same
/// messages and reports no loss.
#[track_caller]
fn assert_nothing_is_lost(node: Node, directory: &TempDir, shut_down: fn(Node)) {
    let before = node.bodies();
    shut_down(node);
    let node = Node::start(directory);
    assert_eq!((node.bodies(), node.loss), (before, None));
}

#[test]
fn a_crash_at_any_compaction_step_loses_nothing_under_load() {
    let large_body = "1".repeat(50_000);
    // Crash after one step, then after two, and so on, until the compaction finishes first.
    for steps in 1.. {
        let (directory, mut node) = start_node();
        // Partition 1 holds 3.5 MB, so its checkpoint takes several steps.
        (0..70).for_each(|_| node.send(1, &large_body));
        for partition in [0, 2, 65] {
            node.send(partition, "early");
        }
        node.settle();
        node.request_compaction();
        let mut is_busy = true;
        for step in 0..steps {
            for partition in [0, 1, 2, 65] {
                node.send(partition, &step.to_string());
            }
            node.remove(1, 70);
            is_busy = node.step();
        }
        let before = node.bodies();
        drop(node);
        let mut node = Node::start(&directory);
        assert_eq!((node.loss, node.damaged.len()), (None, 0));
        assert!(node.bodies() == before, "after {steps} steps");
        node.settle();
        assert_eq!(directory.names("journal").len(), 1);
        // Partitions 1 and 65 share a group, so four partitions need three checkpoints.
        assert_eq!(directory.names("checkpoint").len(), 3);
        if !is_busy {
            assert!(steps > 4, "the large replica was written in a single step");
            break;
        }
    }
}

#[test]
fn erases_removed_data_in_time_and_rewrites_only_changed_groups() {
    let (directory, mut node) = start_node();
    node.send(1, "in a checkpoint");
    node.send(2, "stays");
    node.compact();
    let unchanged = directory.names("checkpoint-02");
    node.send(1, "in the journal");
    node.remove(1, 0);
    node.settle();
    assert!(
        directory.contains_text("in a checkpoint") && directory.contains_text("in the journal")
    );
    // Compaction starts half an interval after a removal, leaving the other half for it to run.
    node.replicas.now += INTERVAL / 2;
    node.settle();
    assert!(
        !directory.contains_text("in a checkpoint") && !directory.contains_text("in the journal")
    );
    assert_eq!(directory.names("checkpoint-02"), unchanged);

    // Without a removal, the passage of time alone does not trigger a compaction.
    node.send(1, "nothing is removed");
    node.settle();
    let before = directory.contents();
    node.replicas.now += 10 * INTERVAL;
    node.settle();
    assert_eq!(directory.contents(), before);
}

#[test]
fn erases_removed_data_immediately_after_a_restart() {
    let (directory, mut node) = start_node();
    node.send(1, "secret");
    node.remove(1, 0);
    node.stop();
    Node::start(&directory).settle();
    assert!(!directory.contains_text("secret"));
}

#[test]
fn erases_data_after_a_crash_if_only_a_checkpoint_has_the_removal() {
    let (directory, mut node) = start_node();
    node.send(1, "early");
    node.request_compaction();
    // The first commit starts the compaction, so the secret goes into the new journal.
    node.disk.commit(&node.replicas).unwrap();
    node.send(1, "secret");
    node.disk.commit(&node.replicas).unwrap();
    node.remove(1, 0);
    // Finish without another commit: the checkpoint reflects the removal, but the journal does not.
    while !node.disk.compact(&node.replicas).unwrap() {}
    drop(node);
    assert!(directory.contains_text("secret"));
    Node::start(&directory).settle();
    assert!(!directory.contains_text("secret"));
}

#[test]
fn a_requested_compaction_covers_unwritten_removals() {
    let (directory, mut node) = start_node();
    let large_body = "1".repeat(50_000);
    // Queue 5 MB, more than one 4 MiB commit takes, so the removal misses the first commit.
    (0..100).for_each(|_| node.send(0, &large_body));
    node.send(1, "secret");
    node.remove(1, 0);
    node.compact();
    node.settle();
    assert!(!directory.contains_text("secret"));
}

#[test]
fn disk_usage_is_bounded_under_steady_load() {
    let (directory, mut node) = start_node();
    let large_body = "1".repeat(50_000);
    let mut peak_bytes = 0;
    // Push 150 MB through 8 MB of replicas.
    for _ in 0..38 {
        for partition in 0..80 {
            node.send(partition, &large_body);
            node.remove(partition, 2);
        }
        node.step();
        peak_bytes = peak_bytes.max(directory.bytes());
    }
    assert!(peak_bytes < 3 * 8_000_000 + (64 << 20), "{peak_bytes}");
}

#[test]
fn many_restarts_leave_few_files() {
    let directory = TempDir::new();
    // Each start adds a journal. A sealed journal counts as at least 1 MiB toward the 32 MiB
    // compaction threshold, so only about 32 accumulate.
    (0..80).for_each(|_| Node::start(&directory).stop());
    assert!(directory.names("journal").len() < 40);
}

#[test]
fn reports_nothing_as_written_until_a_repair_finishes() {
    let (directory, mut node) = start_node();
    (0..4).for_each(|partition| node.send(partition, "before"));
    node.settle();
    let written = node.replicas.journal.reached(Durability::Written);
    // Every repair attempt fails.
    for _ in 0..5 {
        node.disk.fail();
        (0..4).for_each(|partition| node.send(partition, "dropped"));
        node.step();
        (0..4).for_each(|partition| node.send(partition, "after a gap"));
        node.step();
        assert_eq!(node.replicas.journal.reached(Durability::Written), written);
        assert_eq!(directory.names("journal").len(), 2);
    }
    // A crash at this point, simulated on a copy, recovers only what preceded the first failure.
    let crashed = Node::start(&directory.copy());
    assert_eq!(crashed.damaged, [""; 0]);
    assert_eq!(crashed.bodies()[&3], ["before"]);

    node.settle();
    assert_nothing_is_lost(node, &directory, drop);
}

#[test]
fn a_repair_rewrites_deleted_checkpoints() {
    let (directory, mut node) = start_node();
    node.send(1, "old");
    node.compact();
    // Commits fail while the directory is missing. Once it is back, the repair must also rewrite
    // partition 1, which has not changed.
    fs::remove_dir_all(&directory.0).unwrap();
    node.send(2, "new");
    for _ in 0..2 {
        node.disk.commit(&node.replicas).unwrap_err();
        node.disk.fail();
    }
    fs::create_dir(&directory.0).unwrap();
    node.settle();
    assert_nothing_is_lost(node, &directory, drop);
}

#[test]
fn detects_a_deleted_file_periodically_on_compaction_and_at_shutdown() {
    // Each detector triggers one check for deleted files, and returns true if the check failed.
    let detectors: [fn(&mut Node) -> bool; 3] = [
        |node| {
            node.replicas.now += INTERVAL / 10;
            node.disk.commit(&node.replicas).is_err()
        },
        |node| {
            node.request_compaction();
            node.disk.commit(&node.replicas).is_err()
        },
        |node| node.disk.close(&node.replicas).is_err(),
    ];
    for prefix in ["checkpoint", "journal", "manifest"] {
        for detects in detectors {
            let (directory, mut node) = start_node();
            node.send(1, "in a checkpoint");
            node.compact();
            node.send(2, "in the journal");
            node.settle();
            fs::remove_file(directory.0.join(&directory.names(prefix)[0])).unwrap();
            assert!(detects(&mut node), "{prefix}");
            node.disk.fail();
            assert_nothing_is_lost(node, &directory, Node::stop);
        }
    }
}

#[test]
fn a_sealed_journal_keeps_what_was_written_but_not_synced() {
    for sync in [DiskSync::Auto, DiskSync::Always] {
        let directory = TempDir::new();
        let mut node = Node::start_with(&directory, sync, Some("boot"));
        node.send(1, "written");
        node.write();
        node.disk.fail();
        node.send(1, "dropped");
        // This starts a repair, which seals the old journal.
        node.disk.commit(&node.replicas).unwrap();
        node.disk.tail.write(0).unwrap();
        assert!(!node.replicas.journal.is_all(Durability::Written));
        drop(node);
        let node = Node::start_with(&directory, sync, Some("boot"));
        assert_eq!(node.loss, None);
        assert_eq!(node.bodies()[&1], ["written"]);
    }
}

#[test]
fn a_killed_process_loses_nothing_that_was_written_during_a_compaction() {
    for steps in 0..5 {
        let directory = TempDir::new();
        let mut node = Node::start_with(&directory, DiskSync::Auto, Some("boot"));
        node.request_compaction();
        for step in 0..=steps {
            if step > 0 {
                node.step();
            }
            (0..3).for_each(|partition| node.send(partition, &step.to_string()));
            node.write();
        }
        let before = node.bodies();
        drop(node);
        let node = Node::start_with(&directory, DiskSync::Auto, Some("boot"));
        assert_eq!((node.bodies(), node.loss), (before, None));
    }
}

#[test]
fn writes_wait_for_a_disk_that_is_far_behind_with_its_syncs() {
    let directory = TempDir::new();
    let mut node = Node::start_with(&directory, DiskSync::Auto, None);
    let journal = Arc::clone(&node.replicas.journal);
    (0..20).for_each(|partition| node.send(partition, &"1".repeat(1 << 20)));
    (0..20).for_each(|_| node.disk.tail.write(0).unwrap());
    assert!(!journal.is_all(Durability::Written) && journal.take_request(Durability::Synced));
    node.disk.commit(&node.replicas).unwrap();
    node.write();
}
