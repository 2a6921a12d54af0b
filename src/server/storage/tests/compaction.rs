//! Compaction erases, shrinks and repairs, and a crash in the middle of it loses nothing.

use std::fs;

use super::node::{INTERVAL, Node, Scratch};

/// Starts a node in a new directory.
fn started() -> (Scratch, Node) {
    let directory = Scratch::new();
    let node = Node::start(&directory);
    (directory, node)
}

/// Ends a node with `end`. Checks that the next one has the same messages, and knows of no loss.
#[track_caller]
fn assert_nothing_is_lost(node: Node, directory: &Scratch, end: fn(Node)) {
    let before = node.bodies();
    end(node);
    let node = Node::start(directory);
    assert_eq!((node.bodies(), node.loss), (before, None));
}

#[test]
fn a_crash_at_any_step_of_a_compaction_loses_nothing_of_a_copy_that_keeps_changing() {
    let large = "1".repeat(50_000);
    for steps in 1.. {
        let (directory, mut node) = started();
        (0..70).for_each(|_| node.send(1, &large));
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
        assert_eq!(directory.names("checkpoint").len(), 3);
        if !is_busy {
            assert!(steps > 4, "the large copy was written at once");
            break;
        }
    }
}

#[test]
fn removed_text_leaves_the_files_within_the_interval_and_only_changed_groups_are_written() {
    let (directory, mut node) = started();
    node.send(1, "in a checkpoint");
    node.send(2, "stays");
    node.compact();
    let unchanged = directory.names("checkpoint-02");
    node.send(1, "in the journal");
    node.remove(1, 0);
    node.settle();
    assert!(directory.has_text("in a checkpoint") && directory.has_text("in the journal"));
    node.copies.now += INTERVAL / 2;
    node.settle();
    assert!(!directory.has_text("in a checkpoint") && !directory.has_text("in the journal"));
    assert_eq!(directory.names("checkpoint-02"), unchanged);

    node.send(1, "nothing is removed");
    node.settle();
    let before = directory.contents();
    node.copies.now += 10 * INTERVAL;
    node.settle();
    assert!(directory.contents() == before);
}

#[test]
fn text_that_was_removed_before_a_restart_leaves_the_files_at_once() {
    let (directory, mut node) = started();
    node.send(1, "secret");
    node.remove(1, 0);
    node.stop();
    Node::start(&directory).settle();
    assert!(!directory.has_text("secret"));
}

#[test]
fn text_whose_removal_has_reached_only_a_checkpoint_leaves_the_journal_after_a_crash() {
    let (directory, mut node) = started();
    node.send(1, "early");
    node.request_compaction();
    node.disk.commit(&node.copies).unwrap();
    node.send(1, "secret");
    node.disk.commit(&node.copies).unwrap();
    node.remove(1, 0);
    while !node.disk.compact(&node.copies).unwrap() {}
    drop(node);
    assert!(directory.has_text("secret"));
    Node::start(&directory).settle();
    assert!(!directory.has_text("secret"));
}

#[test]
fn a_request_also_erases_what_was_not_written_yet() {
    let (directory, mut node) = started();
    let large = "1".repeat(50_000);
    (0..100).for_each(|_| node.send(0, &large));
    node.send(1, "secret");
    node.remove(1, 0);
    node.compact();
    node.settle();
    assert!(!directory.has_text("secret"));
}

#[test]
fn under_steady_load_the_files_stay_within_a_bound() {
    let (directory, mut node) = started();
    let large = "1".repeat(50_000);
    let mut most = 0;
    // 150 MB pass through 8 MB of copies.
    for _ in 0..38 {
        for partition in 0..80 {
            node.send(partition, &large);
            node.remove(partition, 2);
        }
        node.step();
        most = most.max(directory.bytes());
    }
    assert!(most < 3 * 8_000_000 + (64 << 20), "{most}");
}

#[test]
fn many_restarts_leave_few_files() {
    let directory = Scratch::new();
    (0..80).for_each(|_| Node::start(&directory).stop());
    assert!(directory.names("journal").len() < 40);
}

#[test]
fn after_a_failure_nothing_counts_as_written_until_the_dropped_changes_are_in_checkpoints() {
    let (directory, mut node) = started();
    (0..4).for_each(|partition| node.send(partition, "before"));
    node.settle();
    let written = node.copies.journal.written();
    // Each attempt fails again.
    for _ in 0..5 {
        node.disk.fail();
        (0..4).for_each(|partition| node.send(partition, "dropped"));
        node.step();
        (0..4).for_each(|partition| node.send(partition, "after a gap"));
        node.step();
        assert_eq!(node.copies.journal.written(), written);
        assert_eq!(directory.names("journal").len(), 2);
    }
    let crashed = Node::start(&directory.copy());
    assert_eq!(crashed.damaged, [""; 0]);
    assert_eq!(crashed.bodies()[&3], ["before"]);

    node.settle();
    assert_nothing_is_lost(node, &directory, drop);
}

#[test]
fn a_repair_writes_the_checkpoints_again_that_were_deleted() {
    let (directory, mut node) = started();
    node.send(1, "old");
    node.compact();
    fs::remove_dir_all(&directory.0).unwrap();
    node.send(2, "new");
    for _ in 0..2 {
        node.disk.commit(&node.copies).unwrap_err();
        node.disk.fail();
    }
    fs::create_dir(&directory.0).unwrap();
    node.settle();
    assert_nothing_is_lost(node, &directory, drop);
}

#[test]
fn a_deleted_file_is_noticed_in_time_and_by_a_compaction_and_at_the_end() {
    let notices: [fn(&mut Node) -> bool; 3] = [
        |node| {
            node.copies.now += INTERVAL / 10;
            node.disk.commit(&node.copies).is_err()
        },
        |node| {
            node.request_compaction();
            node.disk.commit(&node.copies).is_err()
        },
        |node| node.disk.close(&node.copies).is_err(),
    ];
    for prefix in ["checkpoint", "journal", "manifest"] {
        for notices in notices {
            let (directory, mut node) = started();
            node.send(1, "in a checkpoint");
            node.compact();
            node.send(2, "in the journal");
            node.settle();
            fs::remove_file(directory.0.join(&directory.names(prefix)[0])).unwrap();
            assert!(notices(&mut node), "{prefix}");
            node.disk.fail();
            assert_nothing_is_lost(node, &directory, Node::stop);
        }
    }
}
