//! The data directory: restarts, wrong directories, corrupt files, full disks and erasure.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use ringpost_testkit::cluster::free_addresses;
use ringpost_testkit::{Client, Cluster, Node, Position, Signal, TIMEOUT, http, wait_until};

/// Reserves a single-node cluster with a data directory. Returns the cluster and that directory.
fn node_with_disk(sync: &str) -> (Cluster, PathBuf) {
    let cluster = Cluster::reserve(1).with_disks(sync);
    let directory = cluster.directory.join("n1");
    (cluster, directory)
}

/// Like [`node_with_disk`], but also starts the node.
fn started_with_disk(sync: &str) -> (Cluster, PathBuf) {
    let (mut cluster, directory) = node_with_disk(sync);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    (cluster, directory)
}

#[track_caller]
fn connect(node: &Node, user: &str) -> Client {
    Client::welcomed(&node.url(user)).0
}

/// Stops a node gracefully.
#[track_caller]
fn stop(node: &mut Node) {
    node.signal(Signal::Terminate);
    node.wait_exit(TIMEOUT);
}

/// Kills and restarts a node, and asserts that bob then receives these messages.
#[track_caller]
fn assert_survives_crash(node: &mut Node, ids: &[&str]) {
    node.signal(Signal::Kill);
    node.start();
    node.wait_ready();
    connect(node, "bob").expect_messages(ids);
}

/// Applies a `ulimit` on file size to a node, from its next start.
fn limit_files(node: &mut Node, limit: &str) {
    let script = format!("trap '' XFSZ; ulimit {limit}; exec \"$0\" \"$@\"");
    node.runner = ["bash", "-c", &script].map(str::to_owned).to_vec();
}

/// Returns the sorted paths of the files in `directory` whose names start with `prefix`.
fn files(directory: &Path, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).expect("the directory exists");
    let names = entries.map(|entry| entry.expect("a readable directory").file_name());
    let names = names.filter(|name| name.to_string_lossy().starts_with(prefix));
    let mut paths: Vec<PathBuf> = names.map(|name| directory.join(name)).collect();
    paths.sort();
    paths
}

#[test]
fn messages_and_acks_survive_a_crash() {
    let (mut cluster, _) = started_with_disk("always");
    let node = &mut cluster.nodes[0];
    let mut alice = connect(node, "alice");
    let mut bob = connect(node, "bob");
    alice.store_accepted("bob", "read", "1");
    let read = bob.expect_messages(&["read"]).remove(0);
    bob.ack(&read);
    alice.store_accepted("bob", "seen", "2");
    let seen = bob.expect_messages(&["seen"]).remove(0);
    drop(bob);
    alice.store_accepted("bob", "missed", "3");
    for signal in [Signal::Kill, Signal::Terminate, Signal::Kill] {
        node.signal(signal);
        if matches!(signal, Signal::Terminate) {
            node.wait_exit(TIMEOUT);
        }
        node.start();
        let url = node.url("bob") + &Position::of(&seen).query();
        let (mut bob, welcome) = Client::welcomed(&url);
        assert_eq!(welcome["recovered"], true, "{welcome}");
        bob.expect_messages(&["missed"]);
        let mut again = connect(node, "bob");
        again.expect_messages(&["seen", "missed"]);
        let mut alice = connect(node, "alice");
        let receipt = alice.store("bob", "missed", "3");
        assert_eq!(receipt["duplicate"], true, "{receipt}");
    }
}

#[test]
fn another_nodes_directory_is_rejected() {
    let (mut cluster, directory) = started_with_disk("always");
    let node = &mut cluster.nodes[0];
    let args = node.args.clone();
    let rejection = |id: &str| {
        let ip = Ipv4Addr::LOCALHOST.into();
        let mut other = Node::new(id, free_addresses(ip), &directory);
        other.args.clone_from(&args);
        let output = other.command().output().expect("the binary starts");
        assert!(!output.status.success());
        String::from_utf8(output.stderr).expect("UTF-8")
    };
    let used = rejection("n1");
    assert!(used.contains("in use by another process"), "{used}");
    node.signal(Signal::Kill);
    let foreign = rejection("n2");
    assert!(foreign.contains("it belongs to node n1"), "{foreign}");
}

#[test]
fn a_directory_with_another_partition_count_is_rejected_and_left_alone() {
    let cluster = Cluster::reserve(1).with_disks("always");
    let mut cluster = cluster.with(&["--partitions=512"]).started();
    let directory = cluster.data_dir(0);
    let node = &mut cluster.nodes[0];
    connect(node, "alice").store_accepted("bob", "kept", "1");
    stop(node);
    let contents = || {
        let entries = fs::read_dir(&directory).expect("the directory exists");
        let paths = entries.map(|entry| entry.expect("an entry").path());
        let mut all: Vec<_> = paths.map(|path| (fs::read(&path).ok(), path)).collect();
        all.sort();
        all
    };
    let before = contents();

    let original = node.args.pop().expect("the flag");
    let output = node.command().arg("--partitions=256").output();
    let output = output.expect("the binary starts");
    let error = String::from_utf8_lossy(&output.stderr);
    let expected = "it has 512 partitions, but --partitions is 256";
    assert!(
        !output.status.success() && error.contains(expected),
        "{error}"
    );
    assert!(contents() == before, "the directory has changed");

    node.args.push(original);
    node.start();
    node.wait_ready();
    connect(node, "bob").expect_messages(&["kept"]);
}

#[test]
fn entries_before_a_corrupt_one_are_recovered() {
    let (mut cluster, directory) = started_with_disk("always");
    let node = &mut cluster.nodes[0];
    let mut alice = connect(node, "alice");
    alice.store_accepted("bob", "before", "\"a good one\"");
    alice.store_accepted("bob", "damaged", "\"a flipped bit\"");
    drop(alice);
    stop(node);
    let journal = files(&directory, "journal").remove(0);
    let mut bytes = fs::read(&journal).expect("a readable file");
    let text = b"a flipped bit";
    let offsets: Vec<usize> = (0..bytes.len() - text.len())
        .filter(|at| bytes[*at..].starts_with(text))
        .collect();
    assert!(!offsets.is_empty(), "the message is not in the journal");
    for at in offsets {
        bytes[at] ^= 1;
    }
    fs::write(&journal, bytes).expect("a writable file");
    node.start();
    node.wait_ready();
    node.wait_for_log("the data directory is damaged");
    node.wait_for_log(&journal.display().to_string());
    assert_eq!(node.metric("ringpost_disk_errors_total"), 1);
    wait_until(TIMEOUT, "the file is set aside", || {
        files(&directory, "damaged").len() == 1
    });
    let mut bob = connect(node, "bob");
    bob.expect_messages(&["before"]);
    bob.assert_quiet_and_alive();
}

#[test]
fn a_deleted_directory_is_reported_and_rewritten_once_recreated() {
    let (mut cluster, directory) = started_with_disk("always");
    let node = &mut cluster.nodes[0];
    let mut alice = connect(node, "alice");
    alice.store_accepted("bob", "before", "1");
    ringpost_testkit::node::remove_live_data_dir(&directory);
    alice.send_stored("bob", "during", "2");
    wait_until(TIMEOUT, "the node reports the error", || {
        node.get_admin("/readyz").status == 503 && node.metric("ringpost_disk_errors_total") > 0
    });
    node.wait_for_log("its file was deleted");
    fs::create_dir(&directory).expect("a new directory");
    let receipt = alice.find(2 * TIMEOUT, |reply| reply["id"] == "during");
    let receipt = receipt.expect("a receipt arrives");
    assert_eq!(receipt["status"], "accepted", "{receipt}");
    assert_survives_crash(node, &["before", "during"]);
}

#[test]
fn a_full_disk_makes_the_node_unready() {
    let (mut cluster, _) = node_with_disk("auto");
    // Each file is limited to 3 MB.
    limit_files(&mut cluster.nodes[0], "-f 3000");
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    let node = &cluster.nodes[0];
    let mut alice = connect(node, "alice");
    let body = format!("\"{}\"", "x".repeat(50_000));
    let mut accepted = 0;
    wait_until(TIMEOUT, "the disk is full", || {
        if node.metric("ringpost_disk_errors_total") > 0 {
            return true;
        }
        let user = format!("user{accepted}");
        alice.send_stored(&user, &accepted.to_string(), &body);
        accepted += 1;
        false
    });
    wait_until(TIMEOUT, "the node reports the error", || {
        let ready = node.get_admin("/readyz");
        let text = String::from_utf8_lossy(&ready.body).into_owned();
        ready.status == 503 && text.contains("the data directory cannot be written")
    });
    assert_eq!(node.get_admin("/healthz").status, 200);
}

#[cfg(unix)]
#[test]
fn the_directory_and_its_files_are_made_private() {
    use std::os::unix::fs::PermissionsExt as _;

    let (mut cluster, directory) = node_with_disk("always");
    let mode = |path: &Path| path.metadata().expect("it exists").permissions().mode() & 0o777;
    let mut modes_after_start = || {
        cluster.nodes[0].start();
        cluster.nodes[0].signal(Signal::Kill);
        let mut files = files(&directory, "");
        files.retain(|path| path.is_file());
        let file_modes = files.iter().fold(0, |all, file| all | mode(file));
        let modes = (mode(&directory), file_modes);
        for (path, mode) in files
            .iter()
            .map(|path| (path, 0o644))
            .chain([(&directory, 0o755)])
        {
            fs::set_permissions(path, fs::Permissions::from_mode(mode))
                .expect("the mode can be changed");
        }
        modes
    };
    assert_eq!(modes_after_start(), (0o700, 0o600));
    assert_eq!(modes_after_start(), (0o700, 0o600));
    fs::create_dir(directory.join("of-another-program")).expect("a new directory");
    assert_eq!(modes_after_start(), (0o755, 0o600));
}

#[test]
fn serve_check_rejects_an_unusable_directory() {
    let mut cluster = Cluster::reserve(1);
    let directory = cluster.directory.join("new/data");
    let check = |id: &str, directory: &Path| {
        let mut command = std::process::Command::new(ringpost_testkit::node::built_binary());
        command.args([
            "serve",
            "--check",
            "--insecure-users",
            "--id",
            id,
            "--data-dir",
        ]);
        let output = command.arg(directory).output().expect("the binary starts");
        (
            output.status.code(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        )
    };
    let assert_rejected = |id: &str, directory: &Path, needle: &str| {
        let (code, error) = check(id, directory);
        assert_eq!(code, Some(2), "{error}");
        assert!(
            error.contains("--data-dir") && error.contains(needle),
            "{error}"
        );
    };
    assert_eq!(check("n1", &directory).0, Some(0));
    assert!(!cluster.directory.join("new").exists());
    let node = &mut cluster.nodes[0];
    node.args
        .extend(["--data-dir".to_owned(), directory.display().to_string()]);
    node.start();
    assert_eq!(
        check("n1", &directory).0,
        Some(0),
        "the check works while the node is running"
    );
    node.signal(Signal::Kill);
    assert_rejected("n2", &directory, "belongs to node n1");
    assert_eq!(check("n1", &directory).0, Some(0));
    let file = directory.join("manifest");
    assert_rejected("n1", &file, "cannot be written");
    // Not even root can write there.
    #[cfg(target_os = "linux")]
    assert_rejected("n1", Path::new("/proc/ringpost"), "cannot be written");
    node.args.extend(["--cluster", "other"].map(String::from));
    let start = node.command().output().expect("the binary starts");
    let error = String::from_utf8_lossy(&start.stderr);
    assert!(
        start.status.code() == Some(1) && error.contains("--data-dir"),
        "{error}"
    );
    // Corruption does not prevent a node from starting, so the check passes.
    fs::write(&file, "garbage").expect("the file is writable");
    assert_eq!(check("n1", &directory).0, Some(0));
}

/// Returns whether any file in the directory contains `text`. Skips files that a concurrent
/// compaction deletes.
fn contains_text(directory: &Path, text: &str) -> bool {
    let contents = files(directory, "").into_iter().flat_map(fs::read);
    contents
        .into_iter()
        .any(|bytes| String::from_utf8_lossy(&bytes).contains(text))
}

#[test]
fn compacting_via_one_node_erases_removed_text_from_all_disks() {
    let cluster = Cluster::reserve(3).with_disks("always").started();
    cluster.wait_settled(3 * TIMEOUT);
    let node = &cluster.nodes[0];
    let (mut alice, _) = Client::welcomed(&node.url(&cluster.user_of(0, "alice")));
    let bob = cluster.user_of(1, "bob");
    alice.store_accepted(&bob, "m1", "\"a secret\"");
    alice.store_accepted("carol", "m2", "\"no harm\"");
    let disks_with = |text: &str| {
        let directories = cluster
            .nodes
            .iter()
            .map(|node| cluster.directory.join(&node.id));
        directories
            .filter(|directory| contains_text(directory, text))
            .count()
    };
    let call = |method: &str, target: &str| {
        let response = http::call(node.admin, (method, target), &[], b"").expect("a response");
        assert_eq!(response.status, 200, "{response:?}");
        response.json()
    };
    call("DELETE", &format!("/v1/users/{bob}/messages"));
    assert!(disks_with("a secret") >= 2);
    let nodes = serde_json::json!({"nodes": ["n1", "n2", "n3"]});
    assert_eq!(call("POST", "/v1/compact"), nodes);
    assert_eq!(disks_with("a secret"), 0);
    assert!(disks_with("no harm") >= 2);
}

#[test]
fn a_client_is_not_recovered_after_the_directory_is_rolled_back() {
    let (mut cluster, directory) = started_with_disk("always");
    let node = &mut cluster.nodes[0];
    let mut alice = connect(node, "alice");
    let mut bob = connect(node, "bob");
    alice.store_accepted("bob", "seen", "1");
    let seen = bob.expect_messages(&["seen"]).remove(0);
    drop(bob);
    let read = |path: PathBuf| (fs::read(&path).expect("a readable file"), path);
    let backup: Vec<_> = files(&directory, "").into_iter().map(read).collect();
    alice.store_accepted("bob", "lost", "2");
    node.signal(Signal::Kill);
    for path in files(&directory, "") {
        fs::remove_file(path).expect("the file is writable");
    }
    for (bytes, path) in backup {
        fs::write(path, bytes).expect("the directory is writable");
    }
    for _ in 0..2 {
        node.start();
        node.wait_ready();
        let (_, welcome) = Client::welcomed(&(node.url("bob") + &Position::of(&seen).query()));
        assert_eq!(welcome["recovered"], false, "{welcome}");
        node.signal(Signal::Kill);
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_single_node_with_an_unwritable_raft_log_starts_and_serves_once_it_recovers() {
    let (mut cluster, directory) = started_with_disk("10ms");
    let node = &mut cluster.nodes[0];
    let mut alice = connect(node, "alice");
    alice.store_accepted("bob", "before", "1");
    drop(alice);
    stop(node);
    limit_files(node, "-S -f 0");
    node.start();
    wait_until(2 * TIMEOUT, "the node reports the disk failure", || {
        node.get_admin("/readyz")
            .text()
            .contains("the data directory cannot be written")
    });
    assert_eq!(node.metric("ringpost_disk_failed"), 1);
    assert!(!directory.join("complete").exists());
    let mut prlimit = std::process::Command::new("prlimit");
    prlimit.args(["--fsize=unlimited:", "--pid", &node.pid().to_string()]);
    assert!(prlimit.status().expect("prlimit is installed").success());
    node.wait_for_log("the data directory has recovered");
    node.wait_ready();
    connect(node, "alice").store_accepted("bob", "after", "2");
    stop(node);
    node.runner.clear();
    node.start();
    node.wait_ready();
    connect(node, "bob").expect_messages(&["before", "after"]);
}
