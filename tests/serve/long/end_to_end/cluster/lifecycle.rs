//! The node process: logging, signals, draining and exit.
#![cfg(unix)]
#![allow(clippy::unwrap_used)]

use std::fs;
use std::io::{ErrorKind, Write as _};
use std::net::{Shutdown, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use ringpost_testkit::process::KillOnDrop;
use ringpost_testkit::{Client, Cluster, Node, Signal, TIMEOUT, holds_for, http, wait_until};

/// Starts a node with stdout and stderr connected to a full socket, as if journald had stalled.
/// Also returns the read end of the socket.
fn start_with_full_output(node: &Node) -> (KillOnDrop, UnixStream) {
    let (reader, mut writer) = UnixStream::pair().unwrap();
    writer.set_nonblocking(true).unwrap();
    let full = std::iter::repeat_with(|| writer.write(b"\n")).find_map(Result::err);
    assert_eq!(full.unwrap().kind(), ErrorKind::WouldBlock);
    writer.set_nonblocking(false).unwrap();
    let mut command = node.command();
    command.stdout(OwnedFd::from(writer.try_clone().unwrap()));
    let process = KillOnDrop(command.stderr(OwnedFd::from(writer)).spawn().unwrap());
    let is_ready = || http::get(node.admin, "/readyz").is_ok_and(|response| response.status == 200);
    wait_until(2 * TIMEOUT, "the node is ready", is_ready);
    (process, reader)
}

#[test]
fn blocked_output_does_not_prevent_serving_or_stopping() {
    let cluster = Cluster::reserve(1).with(&["--threads", "1"]);
    let node = &cluster.nodes[0];
    let (mut process, _reader) = start_with_full_output(node);
    // This rejection is logged from a network thread, which must not block.
    let origin = [("Origin", "https://other.example")];
    let rejected = http::get_with(node.listen, "/locate?user=bob", &origin);
    assert_eq!(rejected.unwrap().status, 403);
    let (mut alice, _) = Client::welcomed(&node.url("alice"));
    alice.store_accepted("bob", "1", "1");
    drop(alice);
    let killed = Command::new("kill")
        .arg(process.0.id().to_string())
        .status();
    assert!(killed.unwrap().success());
    let has_exited = || {
        process
            .0
            .try_wait()
            .unwrap()
            .is_some_and(|status| status.success())
    };
    wait_until(TIMEOUT, "the node has exited", has_exited);
}

#[test]
fn dropped_log_lines_are_counted() {
    let cluster = Cluster::reserve(1);
    let node = &cluster.nodes[0];
    let (_process, reader) = start_with_full_output(node);
    let dropped = || node.metric("ringpost_log_lines_dropped_total");
    assert_eq!(dropped(), 0);
    reader.shutdown(Shutdown::Both).unwrap();
    drop(reader);
    wait_until(TIMEOUT, "dropped lines are counted", || dropped() > 0);
}

#[test]
fn sighup_reloads_files() {
    let cluster = Cluster::reserve(1).with_rules("room = []");
    let mut cluster = cluster.started();
    let (mut alice, _) = Client::welcomed(&cluster.nodes[0].url("alice"));
    cluster.write_rules("no TOML");
    let node = &mut cluster.nodes[0];
    // The periodic check reports an invalid file only once, so the second error is due to SIGHUP.
    for errors in 1..=2 {
        let is_counted = || node.metric("ringpost_key_reload_errors_total") >= errors;
        wait_until(TIMEOUT, "the node has read the file", is_counted);
        node.signal(Signal::Hangup);
    }
    node.wait_for_log("SIGHUP");
    alice.assert_quiet_and_alive();
}

#[test]
fn sighup_during_startup_does_not_kill_the_node() {
    let mut cluster = Cluster::reserve(1);
    let keys = cluster.directory.join("keys");
    assert!(
        Command::new("mkfifo")
            .arg(&keys)
            .status()
            .unwrap()
            .success()
    );
    let node = &mut cluster.nodes[0];
    let mut command = node.command();
    let mut process = KillOnDrop(command.arg("--api-keys-file").arg(&keys).spawn().unwrap());
    // Blocks until the node has opened the other end of the FIFO.
    let writer = fs::File::options().write(true).open(&keys).unwrap();
    let sent = Command::new("kill")
        .args(["-HUP", &process.0.id().to_string()])
        .status();
    assert!(sent.unwrap().success());
    drop(writer);
    // Exit code 2 shows that the node survived the signal and then rejected the empty file.
    assert_eq!(process.0.wait().unwrap().code(), Some(2));
}

#[test]
fn connections_are_rejected_while_the_data_directory_loads() {
    let cluster = Cluster::reserve(1).with_disks("auto");
    let node = &cluster.nodes[0];
    let directory = cluster.directory.join("n1");
    fs::create_dir_all(&directory).unwrap();
    // Nothing writes to this FIFO, so the node blocks on the first file it reads.
    let mkfifo = Command::new("mkfifo")
        .arg(directory.join("manifest"))
        .status();
    assert!(mkfifo.unwrap().success());
    let mut process = KillOnDrop(node.command().spawn().unwrap());
    holds_for(
        Duration::from_secs(2),
        "the node accepts no connections",
        || TcpStream::connect(node.listen).is_err(),
    );
    assert_eq!(process.0.try_wait().unwrap(), None);
}

#[test]
fn a_drain_disconnects_no_client_while_others_are_still_moving() {
    let mut cluster = Cluster::of(2, &["--drain-timeout", "2m"]);
    let users = cluster.users_of(0, "user", 5);
    let welcomed = users
        .iter()
        .map(|user| Client::welcomed(&cluster.nodes[0].url(user)).0);
    let mut clients: Vec<_> = welcomed.collect();
    let mut last = clients.pop().unwrap();
    cluster.nodes[0].signal(Signal::Terminate);
    last.expect("redirect");
    // In total this exceeds the 5 s that a drain waits without any client moving.
    for client in clients {
        assert!(last.event(Duration::from_secs(2)).is_none());
        client.close();
    }
    assert_eq!(last.read_to_close(2 * TIMEOUT).1, Some(4307));
}

#[test]
fn a_drain_timeout_is_logged() {
    let cluster = Cluster::reserve(3).with(&["--drain-timeout", "2s"]);
    let mut cluster = cluster.with_disks("auto").started();
    cluster.wait_settled(3 * TIMEOUT);
    for node in &mut cluster.nodes[1..] {
        node.signal(Signal::Stop);
    }
    cluster.nodes[0].signal(Signal::Terminate);
    cluster.nodes[0].wait_exit(2 * TIMEOUT);
    cluster.nodes[0].wait_for_log("--drain-timeout expired before all partitions");
}

/// Starts a cluster with a two-minute drain timeout, stores some messages, and kills n2.
fn cluster_without_n2(count: usize) -> Cluster {
    let mut cluster = Cluster::of(count, &["--drain-timeout", "2m"]);
    cluster.wait_settled(3 * TIMEOUT);
    let (mut alice, _) = Client::welcomed(&cluster.nodes[0].url(&cluster.user_of(0, "alice")));
    for index in 0..count {
        alice.store_accepted(&cluster.user_of(index, "bob"), &index.to_string(), "1");
    }
    cluster.nodes[1].signal(Signal::Kill);
    cluster.wait_down("n2", 2 * TIMEOUT);
    cluster
}

#[test]
fn a_full_shutdown_does_not_wait_for_a_dead_node() {
    let mut cluster = cluster_without_n2(3);
    for index in [0, 2] {
        cluster.nodes[index].signal(Signal::Terminate);
    }
    for index in [0, 2] {
        assert!(cluster.nodes[index].wait_exit(2 * TIMEOUT).success());
    }
}

#[test]
fn the_last_node_logs_why_it_waits_and_exits_promptly_despite_sighup() {
    let mut cluster = cluster_without_n2(2);
    let node = &mut cluster.nodes[0];
    node.signal(Signal::Terminate);
    node.wait_for_log("draining");
    node.signal(Signal::Hangup);
    assert!(node.wait_exit(2 * TIMEOUT).success());
    let log = node.wait_for_log("drain is waiting: no other node can take");
    assert!(log.contains("stopped node=n1"), "{log}");
}

#[test]
fn a_slow_start_and_graceful_restarts_log_no_failure() {
    for has_disks in [false, true] {
        let mut cluster = Cluster::reserve(3);
        if has_disks {
            cluster = cluster.with_disks("always");
        }
        for nodes in [&[0, 1, 2][..], &[1]] {
            cluster.nodes[0].start();
            cluster.nodes[0].wait_for_log(if has_disks {
                "waiting for a quorum"
            } else {
                ""
            });
            cluster.start_in_order(&[1, 2]);
            cluster.wait_settled(TIMEOUT);
            cluster.drain(nodes, 3 * TIMEOUT);
        }
        cluster.nodes[1].start();
        cluster.wait_settled(TIMEOUT);
        for log in cluster.nodes.iter().map(ringpost_testkit::Node::log_text) {
            assert!(
                !log.contains("is down") && !log.contains("lost quorum"),
                "{log}"
            );
        }
    }
}
