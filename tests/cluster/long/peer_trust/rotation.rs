//! Rotating the cluster secret or the CA on a live cluster under traffic.

use std::path::Path;
use std::time::Duration;

use ringpost_testkit::{Cluster, Node, TIMEOUT, scaled, wait_until};

use super::assert_apart;
use super::files::{Ca, peer_file, secret, secret_file, set_certificate, set_secrets, write};
use super::traffic::Traffic;

/// Returns the maximum send latency while links reconnect, which may take several attempts.
fn reconnect_time() -> Duration {
    let slow = Duration::from_secs(10);
    if cfg!(debug_assertions) {
        slow
    } else {
        scaled(Duration::from_secs(3)).min(slow)
    }
}

/// Rewrites one of a running node's files, and waits until the node has loaded or rejected it.
#[track_caller]
fn rewrite(node: &Node, file: &Path, text: &str) {
    let reloads = || {
        let counter = |name: &str| node.metric(&format!("ringpost_{name}_total"));
        counter("key_reloads") + counter("key_reload_errors")
    };
    let before = reloads();
    write(file, text);
    let what = format!("{} has read {}", node.id, file.display());
    wait_until(TIMEOUT, &what, || reloads() > before);
}

#[track_caller]
fn assert_fully_connected(cluster: &Cluster) {
    cluster.wait_agreed(TIMEOUT);
    let what = "every node has both links";
    wait_until(reconnect_time(), what, || {
        cluster
            .running()
            .all(|node| node.metric("ringpost_links_connected") == 2)
    });
}

#[track_caller]
fn assert_rotation_was_seamless(cluster: &Cluster, traffic: Traffic) {
    wait_until(TIMEOUT, "every node has reconnected its links", || {
        let links = |node: &Node| node.log_text().matches("link is up").count();
        cluster.running().all(|node| links(node) >= 4)
    });
    // A node closes old connections shortly after it reloads the file.
    wait_until(TIMEOUT, "every node has closed its old connections", || {
        let line = "was removed; closing all peer connections";
        let has_closed = |node: &Node| node.log_text().contains(line);
        cluster.running().all(has_closed)
    });
    assert_fully_connected(cluster);
    traffic.wait_for_progress();
    let (sent, longest) = traffic.finish();
    assert!(sent > 100, "{sent}");
    assert!(longest < reconnect_time(), "a message took {longest:?}");
}

#[test]
fn the_secret_can_be_rotated_node_by_node_under_traffic() {
    let old = secret("old");
    let new = secret("new");
    let mut cluster = Cluster::reserve(4).with_seeds(3);
    for index in 0..3 {
        set_secrets(&mut cluster, index, std::slice::from_ref(&old));
    }
    cluster.start_in_order(&[0, 1, 2]);
    cluster.wait_settled(3 * TIMEOUT);
    let traffic = Traffic::start(&cluster, 0, 1);
    for step in [
        format!("{old}\n{new}\n"),
        format!("{new}\n{old}\n"),
        format!("{new}\n"),
    ] {
        for index in 0..3 {
            rewrite(&cluster.nodes[index], &secret_file(&cluster, index), &step);
            traffic.wait_for_progress();
        }
        assert_fully_connected(&cluster);
    }
    assert_rotation_was_seamless(&cluster, traffic);
    set_secrets(&mut cluster, 3, std::slice::from_ref(&old));
    cluster.nodes[3].start();
    wait_until(TIMEOUT, "the old secret is rejected", || {
        cluster.nodes[3].metric("ringpost_peer_tls_errors_total") > 0
    });
    assert_apart(&cluster, 3);
}

#[test]
fn the_ca_can_be_rotated_file_by_file_under_traffic() {
    let old = Ca::new("old");
    let new = Ca::new("new");
    let mut cluster = Cluster::reserve(3);
    for index in 0..3 {
        set_certificate(&mut cluster, index, &old, &old);
    }
    cluster = cluster.started();
    let traffic = Traffic::start(&cluster, 0, 1);
    let rewrite_all = |kind: &str, text: &str| {
        for (index, node) in cluster.nodes.iter().enumerate() {
            rewrite(node, &peer_file(&cluster, index, kind), text);
            traffic.wait_for_progress();
        }
        assert_fully_connected(&cluster);
    };
    rewrite_all("ca", &format!("{}{}", old.pem, new.pem));
    for (index, node) in cluster.nodes.iter().enumerate() {
        let certified = new.issue(&node.id);
        // The new certificate does not match the old key, so the node keeps the old pair until the
        // new key arrives.
        rewrite(
            node,
            &peer_file(&cluster, index, "cert"),
            &certified.certificate,
        );
        assert_eq!(node.metric("ringpost_key_reload_errors_total"), 1);
        let unusable = || node.metric("ringpost_key_files_unusable");
        wait_until(TIMEOUT, "the node reports an unusable file", || {
            unusable() == 1
        });
        traffic.wait_for_progress();
        rewrite(node, &peer_file(&cluster, index, "key"), &certified.key);
        assert_eq!(node.metric("ringpost_key_reload_errors_total"), 1);
        assert_eq!(unusable(), 0);
        traffic.wait_for_progress();
    }
    assert_fully_connected(&cluster);
    rewrite_all("ca", &new.pem);
    assert_rotation_was_seamless(&cluster, traffic);
}

#[test]
fn an_invalid_secret_is_ignored_and_not_logged() {
    let ours = secret("ours");
    let mut cluster = Cluster::reserve(2);
    for index in 0..2 {
        set_secrets(&mut cluster, index, std::slice::from_ref(&ours));
    }
    let cluster = cluster.started();
    rewrite(&cluster.nodes[0], &secret_file(&cluster, 0), "too-short");
    assert_eq!(
        cluster.nodes[0].metric("ringpost_key_reload_errors_total"),
        1
    );
    // The counter is incremented before the reason is logged.
    wait_until(TIMEOUT, "the node logs the reason", || {
        cluster.nodes[0].log_text().contains("fewer than 32")
    });
    let log = cluster.nodes[0].log_text();
    assert!(!log.contains("too-short"), "{log}");
    cluster.wait_agreed(TIMEOUT);
}
