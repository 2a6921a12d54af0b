//! Checks that the additions in `next.patch` were exercised, so that the test cannot pass
//! vacuously.

use std::fs;

use memchr::memmem;
use ringpost_testkit::{TIMEOUT, wait_until};

use crate::{Deployment, NODES, Release};

/// The name of the new RPC.
const RPC: &str = "next_release_greet";
/// The value of the new field in stored messages.
const MESSAGE_FIELD: &str = "next-release-message";
/// The name of the new field in the partition map. It is encoded only if it is set.
const MAP_FIELD: &str = "next_release_member";

/// Checks every node. Requires a [compaction](Deployment::compact) since the last restart, because
/// that sends the new RPC.
pub fn check(deployment: &Deployment) {
    for index in 0..NODES {
        match deployment.releases[index] {
            Release::Old => check_old(deployment, index),
            Release::Next => check_next(deployment, index),
        }
    }
}

fn check_old(deployment: &Deployment, index: usize) {
    if deployment.releases.contains(&Release::Next) {
        wait_for_line(deployment, index, &["unknown or invalid call", RPC]);
    }
    // Apart from the new RPC, an old node accepts everything that it receives.
    let log = deployment.log(index);
    let mut rejections = log.lines().filter(|line| line.contains("a peer sent an"));
    assert_eq!(rejections.find(|line| !line.contains(RPC)), None);
}

fn check_next(deployment: &Deployment, index: usize) {
    let id = &deployment.cluster.nodes[index].id;
    for peer in (0..NODES).filter(|&peer| peer != index) {
        let is_next = deployment.releases[peer] == Release::Next;
        let greeted = format!("greeted {}: ", deployment.cluster.nodes[peer].id);
        let reply = if is_next { "Ok" } else { "Err(Unreachable)" };
        wait_for_line(deployment, index, &[&greeted, reply]);
        let batch = format!("a batch has the new field: {is_next}");
        wait_for_line(deployment, index, &[&batch]);
    }
    for prefix in ["journal-", "checkpoint-"] {
        let what = format!("{id} has the new message field in a {prefix} file");
        wait_until(TIMEOUT, &what, || {
            is_on_disk(deployment, index, prefix, MESSAGE_FIELD)
        });
    }
    // An old coordinator drops the field from a `Join` record. Only the last node to be upgraded is
    // certain to join through a new one.
    if !deployment.releases.contains(&Release::Old) {
        let what = format!("{id} has the new field in its partition map");
        wait_until(TIMEOUT, &what, || {
            is_on_disk(deployment, index, "map", MAP_FIELD)
        });
    }
}

/// Waits until a node's current process has logged a line that contains all of `parts`.
#[track_caller]
fn wait_for_line(deployment: &Deployment, index: usize, parts: &[&str]) {
    let what = format!("{} logs {parts:?}", deployment.cluster.nodes[index].id);
    let is_match = |line: &str| parts.iter().all(|part| line.contains(part));
    wait_until(TIMEOUT, &what, || {
        deployment.log(index).lines().any(is_match)
    });
}

/// Returns whether `marker` occurs in one of a node's files whose name starts with `prefix`.
fn is_on_disk(deployment: &Deployment, index: usize, prefix: &str, marker: &str) -> bool {
    let files = fs::read_dir(deployment.cluster.data_dir(index)).expect("the directory exists");
    files
        .flatten()
        .filter(|file| file.file_name().to_string_lossy().starts_with(prefix))
        // The node may delete a file at any time.
        .filter_map(|file| fs::read(file.path()).ok())
        .any(|bytes| memmem::find(&bytes, marker.as_bytes()).is_some())
}
