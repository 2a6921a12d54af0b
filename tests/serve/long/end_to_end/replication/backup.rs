//! `ringpost backup` and `ringpost restore`, run against real clusters.

use std::fs;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use ringpost::id::{StreamKey, UserId};
use ringpost_chat::{Message, Reactions, SavedMessage, SavedStream, Version};
use ringpost_protocol::api::backup::{Block, MEDIA_TYPE, RestoreRequest, RestoreStep};
use ringpost_protocol::wire::Wire as _;
use ringpost_testkit::node::{LateClock, built_binary};
use ringpost_testkit::process::lines;
use ringpost_testkit::{
    Client, Cluster, KillOnDrop, Node, Position, Signal, TIMEOUT, http, scaled, wait_until,
};
use serde_json::{Value, json};

/// The exit code and output of a finished command.
#[derive(Debug)]
pub(super) struct Finished {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Finished {
    #[track_caller]
    pub fn succeeded(self) -> Self {
        assert_eq!(self.code, Some(0), "{self:?}");
        self
    }

    #[track_caller]
    pub fn failed_with(&self, needle: &str) {
        assert!(
            self.code == Some(1) && self.stderr.contains(needle),
            "{self:?}"
        );
    }
}

fn command(name: &str, node: &Node, file: &Path) -> Command {
    let mut command = Command::new(built_binary());
    let flag = if name == "backup" { "--to" } else { "--from" };
    command.args([name, "--node", &format!("http://{}", node.admin), flag]);
    command.arg(file);
    command
}

pub(super) fn run(command: &mut Command) -> Finished {
    let output = command.output().expect("the binary starts");
    Finished {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

fn backup(node: &Node, file: &Path) -> Finished {
    run(&mut command("backup", node, file))
}

fn restore(node: &Node, file: &Path) -> Finished {
    run(&mut command("restore", node, file))
}

/// Starts a command and pauses it (SIGSTOP) after the first progress line that contains `word`.
/// Returns the process and its remaining stderr lines.
fn paused_after(
    word: &str,
    mut command: Command,
) -> (KillOnDrop, impl Iterator<Item = String> + use<>) {
    let child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
    let mut child = KillOnDrop(child.expect("the binary starts"));
    let mut lines = lines(child.0.stderr.take().expect("a pipe"));
    let first = lines
        .find(|line| line.contains(word))
        .expect("a progress line");
    signal(&child, "-STOP");
    assert!(!first.contains("100%"), "{first}");
    (child, lines)
}

fn signal(process: &KillOnDrop, name: &str) {
    let command = format!("kill {name} {}", process.0.id());
    let status = Command::new("sh").args(["-c", &command]).status();
    assert!(status.expect("the shell starts").success());
}

/// A temporary directory for a backup, which outlives the source cluster.
struct BackupDir(PathBuf);

impl BackupDir {
    fn new() -> Self {
        Self(ringpost_testkit::cluster::log_directory())
    }

    fn file(&self) -> PathBuf {
        self.0.join("ringpost.backup")
    }
}

impl Drop for BackupDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Sends the messages `m0`, `m1`, … to each recipient. Returns their receipts.
#[track_caller]
fn send(node: &Node, from: &str, recipients: &[Value], count: usize, bytes: usize) -> Vec<Value> {
    let body = "x".repeat(bytes);
    let pairs = recipients
        .iter()
        .flat_map(|to| (0..count).map(move |n| (to, format!("m{n}"))));
    let all: Vec<_> = pairs
        .map(|(to, id)| json!({"from": from, "to": to, "id": id, "body": body}))
        .collect();
    let receipts = all.chunks(100).flat_map(|batch| {
        let receipts = node.call_admin("POST", "/v1/send", &json!(batch).to_string());
        receipts.as_array().expect("a list").clone()
    });
    let receipts: Vec<_> = receipts.collect();
    assert!(
        receipts
            .iter()
            .all(|receipt| receipt["status"] == "accepted"),
        "{receipts:?}"
    );
    receipts
}

/// Returns the stored messages of `users/NAME` or `rooms/NAME`, without their positions.
fn stored(node: &Node, stream: &str) -> Vec<Value> {
    let mut all = Vec::new();
    let mut before = String::new();
    loop {
        let page = node.call_admin(
            "GET",
            &format!("/v1/{stream}/messages?limit=1000{before}"),
            "",
        );
        let messages = page["messages"].as_array().expect("a list");
        let content = |message: &Value| {
            json!([
                message["from"],
                message["id"],
                message["body"],
                message["ts"]
            ])
        };
        all.splice(..0, messages.iter().map(content));
        if page["more"] != true {
            return all;
        }
        let Position { epoch, offset } = Position::of(&messages[0]);
        before = format!("&before={epoch}:{offset}");
    }
}

/// Number of inboxes that [`fill`] writes to.
const INBOXES: usize = 40;

/// Stores 8 MB, so that a backup spans many blocks and each inbox is split into several parts.
fn fill(node: &Node) {
    let users: Vec<_> = (0..INBOXES)
        .map(|n| json!({"user": format!("u{n}")}))
        .collect();
    send(node, "shop", &users, 10, 20_000);
}

/// Returns the contents of the inboxes that [`fill`] writes to.
fn content(node: &Node) -> Vec<Vec<Value>> {
    (0..INBOXES)
        .map(|n| stored(node, &format!("users/u{n}")))
        .collect()
}

#[test]
fn a_three_node_backup_restores_acks_rooms_and_removals_into_one_or_four_nodes() {
    let dir = BackupDir::new();
    let old = Cluster::of(3, &[]);
    let node = &old.nodes[0];
    fill(node);
    let [bob, cy, lobby] = [
        json!({"user": "bob"}),
        json!({"user": "cy"}),
        json!({"room": "lobby"}),
    ];
    send(node, "spammer", &[bob.clone(), lobby.clone()], 2, 1);
    send(node, "ann", &[bob.clone(), cy, lobby], 4, 1);
    node.call_admin("DELETE", "/v1/users/spammer/sent", "");
    node.call_admin("DELETE", "/v1/users/cy/messages", "");
    let (mut client, _) = Client::welcomed(&node.url("bob"));
    let messages = client.expect_messages(&["m0", "m1", "m2", "m3"]);
    client.ack(&messages[1]);
    wait_until(TIMEOUT, "the ack has arrived", || {
        node.call_admin("GET", "/v1/users/bob", "")["inbox"]["waiting"] == 2
    });
    let streams = ["users/bob", "users/cy", "rooms/lobby"];
    let all = |node: &Node| (content(node), streams.map(|stream| stored(node, stream)));
    let before = all(node);
    assert_eq!(before.1.each_ref().map(Vec::len), [4, 0, 4]);

    let saved = backup(&old.nodes[1], &dir.file()).succeeded();
    assert!(
        saved.stdout.contains("408 messages, 4 tombstones, 8.0 MB"),
        "{saved:?}"
    );
    assert!(saved.stderr.contains("100% saved"), "{saved:?}");
    let mode = fs::metadata(dir.file())
        .expect("the file exists")
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
    drop((client, old));

    for size in [1, 4] {
        let new = Cluster::reserve(size)
            .with(&["--cluster", "other"])
            .started();
        let node = &new.nodes[size - 1];
        let restored = restore(node, &dir.file()).succeeded();
        assert!(restored.stderr.contains("100% restored"), "{restored:?}");
        assert_eq!(all(node), before);
        let (mut client, _) = Client::welcomed(&node.url("bob"));
        client.expect_messages(&["m2", "m3"]);
        client.assert_quiet_and_alive();
        let ahead = node.url("bob") + &Position::of(&messages[3]).query();
        assert_eq!(Client::welcomed(&ahead).1["recovered"], false);
        let page = node.call_admin("GET", "/v1/rooms/lobby/messages?since=0:0", "");
        assert_eq!(page["recovered"], false, "{page}");
        let retry = send(node, "ann", std::slice::from_ref(&bob), 1, 1);
        assert_eq!(retry[0]["duplicate"], true);
        // A second backup has the same tombstones, and none of the restore's progress records.
        let again = backup(node, &new.directory.join("again")).succeeded();
        assert!(
            again.stdout.contains("408 messages, 4 tombstones, 8.0 MB"),
            "{again:?}"
        );
        restore(node, &dir.file()).failed_with("has been restored into it");
    }
}

#[test]
fn a_backup_restores_into_the_smallest_and_the_largest_partition_count() {
    let dir = BackupDir::new();
    let old = Cluster::of(1, &["--partitions=2048"]);
    let users: Vec<_> = (0..INBOXES)
        .map(|n| json!({"user": format!("u{n}")}))
        .collect();
    send(&old.nodes[0], "shop", &users, 2, 1);
    let before = content(&old.nodes[0]);
    backup(&old.nodes[0], &dir.file()).succeeded();
    drop(old);

    for (size, count) in [(2, 16_384), (1, 256)] {
        let new = Cluster::of(size, &[&format!("--partitions={count}")]);
        let node = &new.nodes[size - 1];
        let status = node.get_admin("/v1/cluster").json();
        assert_eq!(status["partitions"]["total"], count);
        restore(node, &dir.file()).succeeded();
        assert_eq!(content(node), before);
        // The next round restores what this cluster has saved.
        backup(node, &dir.file()).succeeded();
    }
}

/// The fixture was written by version 0.2.0 and is never regenerated. If this test fails, users
/// cannot upgrade.
#[test]
fn a_0_2_0_backup_restores_acks_members_changes_and_removals() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/0.2.0.backup");
    // Set the node's clock to the time of the backup, because a restore skips expired messages.
    let saved_at = UNIX_EPOCH + Duration::from_secs(1_798_529_944);
    let Some(clock) = LateClock::new(saved_at.elapsed().unwrap_or_default()) else {
        return;
    };
    let mut cluster = Cluster::reserve(1);
    cluster.nodes[0].clock = Some(clock);
    let cluster = cluster.started();
    let node = &cluster.nodes[0];
    restore(node, &file).succeeded();

    let get = |path: &str| node.call_admin("GET", &format!("/v1/{path}"), "");
    let table = |list: &Value, fields: &[&str]| -> Value {
        let row =
            |item: &Value| -> Value { fields.iter().map(|name| item[name].clone()).collect() };
        list.as_array().expect("a list").iter().map(row).collect()
    };
    assert_eq!(
        stored(node, "rooms/lobby"),
        [json!(["ann", "l", "Zoë", 1_798_529_942_649_u64])]
    );
    assert_eq!(
        table(&get("users/bob/messages")["messages"], &["id", "body"]),
        json!([["m0", {"order": 0}], ["m1", {"order": 1}], ["m2", {"order": 2}]])
    );
    let (mut bob, _) = Client::welcomed(&node.url("bob"));
    bob.expect_messages(&["m1", "m2"]);
    let ticket = get("rooms/ticket/messages");
    assert_eq!(
        table(&ticket["messages"], &["from", "id", "body", "state"]),
        json!([
            ["ann", "first", "hello", null],
            ["ann", "edited", "typo", "edited"],
            ["ann", "deleted", null, "deleted"],
            ["bot", "answer", "It arrives.", null],
        ])
    );
    assert_eq!(
        table(
            &get("rooms/ticket/members")["members"],
            &["user", "permissions"]
        ),
        json!([["ann", "rw"], ["cy", "rw"], ["dee", "r"]])
    );
    // Cy has read the first message, and deleted messages do not count as unread.
    wait_until(TIMEOUT, "the room is in Cy's room list", || {
        table(&get("users/cy/rooms")["rooms"], &["room", "unread"]) == json!([["ticket", 2]])
    });
    let again = backup(node, &cluster.directory.join("again")).succeeded();
    let content = "8 messages, 3 memberships, 4 tombstones";
    assert!(again.stdout.contains(content), "{again:?}");
}

#[test]
fn the_first_backup_after_an_upgrade_keeps_the_previous_file_under_another_name() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/0.2.0.backup");
    let previous = fs::read(fixture).expect("the fixture exists");
    // The cluster must be older than the fixture.
    let created_at = UNIX_EPOCH + Duration::from_secs(1_798_000_000);
    let Some(clock) = LateClock::new(created_at.elapsed().unwrap_or_default()) else {
        return;
    };
    let mut cluster = Cluster::reserve(1);
    cluster.nodes[0].clock = Some(clock);
    let cluster = cluster.started();
    send(&cluster.nodes[0], "ann", &[json!({"user": "bob"})], 1, 1);
    let dir = BackupDir::new();
    fs::write(dir.file(), &previous).expect("the directory is writable");
    for _ in 0..2 {
        backup(&cluster.nodes[0], &dir.file()).succeeded();
    }
    let files = fs::read_dir(&dir.0).expect("a directory").flatten();
    let others = files.map(|it| it.path()).filter(|it| *it != dir.file());
    let kept: Vec<_> = others.flat_map(fs::read).collect();
    assert!(kept == [previous], "the previous backup was not kept");
}

#[test]
fn a_corrupt_file_or_a_nonempty_cluster_fails_without_changes() {
    let dir = BackupDir::new();
    let old = Cluster::of(1, &[]);
    fill(&old.nodes[0]);
    backup(&old.nodes[0], &dir.file()).succeeded();
    drop(old);
    let intact = fs::read(dir.file()).expect("the file exists");
    let mut damaged = intact.clone();
    damaged[intact.len() - 1000] ^= 1;
    let new = Cluster::of(1, &[]);
    let node = &new.nodes[0];
    let bad = dir.0.join("bad");
    for (bytes, needle) in [
        (&damaged[..], "is damaged"),
        (&intact[..intact.len() - 1], "is incomplete"),
        (&[], "not a backup"),
    ] {
        fs::write(&bad, bytes).expect("the file can be written");
        restore(node, &bad).failed_with(needle);
    }
    backup(node, &dir.file()).failed_with("the cluster is empty");
    assert!(fs::read(dir.file()).expect("the file exists") == intact);
    send(node, "ann", &[json!({"room": "lobby"})], 1, 1);
    restore(node, &dir.file()).failed_with("the cluster is not empty");
    assert!(content(node).iter().all(Vec::is_empty));
}

#[test]
fn a_backup_only_overwrites_backups_or_empty_files_and_follows_symlinks() {
    let dir = BackupDir::new();
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let path = |name: &str| dir.0.join(name);
    send(node, "ann", &[json!({"user": "bob"})], 1, 1);
    let read = |name: &str| fs::read(path(name)).expect("the file exists");
    let links = [
        ("to-notes", "notes"),
        ("loop", "loop"),
        ("latest", "today"),
        ("today", "directory/new"),
    ];
    for (link, target) in links {
        symlink(target, path(link)).expect("the directory is writable");
    }
    for (name, text) in [
        ("notes", "precious"),
        ("empty", ""),
        ("cut-off", "Ringpost backup\n1"),
    ] {
        fs::write(path(name), text).expect("the directory is writable");
    }
    fs::create_dir(path("directory")).expect("the directory is writable");
    run(Command::new("mkfifo").arg(path("fifo"))).succeeded();

    for (name, needle) in [
        ("notes", "is not a backup"),
        ("to-notes", "is not a backup"),
        ("cut-off", "--replace"),
        ("directory", "not a regular file"),
        ("fifo", "not a regular file"),
        ("loop", "symbolic links"),
    ] {
        let finished = backup(node, &path(name));
        assert!(
            finished.code == Some(2) && finished.stderr.contains(needle),
            "{name}: {finished:?}"
        );
    }
    assert_eq!(read("notes"), b"precious");
    assert!(
        path("fifo")
            .metadata()
            .is_ok_and(|metadata| metadata.file_type().is_fifo())
    );

    // The symlinks dangle in the first round, and point to a backup in the second.
    for (name, written) in [
        ("latest", "directory/new"),
        ("latest", "directory/new"),
        ("empty", "empty"),
    ] {
        let before = fs::read(path(written)).ok();
        backup(node, &path(name)).succeeded();
        assert_ne!(Some(read(written)), before, "{name}");
    }
    run(command("backup", node, &path("cut-off")).arg("--replace")).succeeded();
    let fifo = run(command("backup", node, &path("fifo")).arg("--replace"));
    assert_eq!(fifo.code, Some(2), "{fifo:?}");
    assert!(links.iter().all(|(link, _)| path(link).is_symlink()));
}

#[test]
fn a_backup_survives_an_owner_crash_but_fails_without_a_quorum() {
    let dir = BackupDir::new();
    let mut old = Cluster::of(3, &[]);
    fill(&old.nodes[0]);
    let before = content(&old.nodes[0]);
    let saving = command("backup", &old.nodes[0], &dir.file());
    let (mut process, lines) = paused_after("saved", saving);
    old.nodes[1].signal(Signal::Kill);
    signal(&process, "-CONT");
    let lines: Vec<_> = lines.collect();
    assert!(
        process.0.wait().expect("the backup exits").success(),
        "{lines:?}"
    );

    old.nodes[1].start();
    old.wait_settled(scaled(3 * TIMEOUT));
    let good = fs::read(dir.file()).expect("the file exists");
    old.nodes[1].signal(Signal::Kill);
    old.nodes[2].signal(Signal::Kill);
    let mut alone = command("backup", &old.nodes[0], &dir.file());
    run(alone.args(["--timeout", "8s"])).failed_with("no backup was written");
    let mut partial = command("backup", &old.nodes[0], &dir.file());
    run(partial.arg("--allow-incomplete")).failed_with("it is complete");
    assert!(fs::read(dir.file()).expect("the file exists") == good);
    assert_eq!(fs::read_dir(&dir.0).expect("a directory").count(), 1);
    let mut rest = command("backup", &old.nodes[0], &old.directory.join("rest"));
    let saved = run(rest.arg("--allow-incomplete")).succeeded();
    assert!(saved.stderr.contains("may be incomplete"), "{saved:?}");
    drop(old);

    let new = Cluster::of(1, &[]);
    restore(&new.nodes[0], &dir.file()).succeeded();
    assert_eq!(content(&new.nodes[0]), before);
}

/// Starts a node that will not become ready.
fn start_without_waiting(node: &Node) -> KillOnDrop {
    let child = node
        .command()
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    KillOnDrop(child.expect("the binary starts"))
}

#[track_caller]
fn wait_not_ready(node: &Node, reason: &str) {
    wait_until(scaled(3 * TIMEOUT), reason, || {
        let ready = http::call(node.admin, ("GET", "/readyz"), &[], b"");
        ready.is_ok_and(|response| response.text().contains(reason))
    });
}

/// Takes a backup with `--allow-incomplete`, and asserts that without the flag it fails with an
/// error that suggests it.
#[track_caller]
fn save_incomplete(node: &Node, file: &Path) {
    let saved = run(command("backup", node, file).arg("--allow-incomplete")).succeeded();
    assert!(saved.stderr.contains("may be incomplete"), "{saved:?}");
    let strict = run(command("backup", node, file).args(["--timeout", "3s"]));
    strict.failed_with("--allow-incomplete; no backup was written");
}

#[test]
fn backing_up_a_node_that_never_joined_requires_allow_incomplete() {
    let dir = BackupDir::new();
    let mut with_seeds = Cluster::reserve(2);
    with_seeds.nodes[0].start();
    save_incomplete(&with_seeds.nodes[0], &dir.file());
    drop(with_seeds);

    let too_small = Cluster::reserve(1).with(&["--min-members", "2"]);
    let _process = start_without_waiting(&too_small.nodes[0]);
    wait_not_ready(&too_small.nodes[0], "--min-members");
    save_incomplete(&too_small.nodes[0], &dir.file());
}

#[test]
fn backing_up_the_last_survivor_requires_allow_incomplete_even_after_a_restart() {
    let dir = BackupDir::new();
    // With three replicas, the survivor has all the data.
    let old = Cluster::reserve(3).with(&["--replicas", "3"]);
    let mut old = old.with_disks("always").started();
    let users: Vec<_> = (0..INBOXES)
        .map(|n| json!({"user": format!("u{n}")}))
        .collect();
    send(&old.nodes[0], "shop", &users, 2, 1);
    old.nodes[0].call_admin("DELETE", "/v1/users/u0/messages", "");
    old.wait_settled(scaled(3 * TIMEOUT));
    let before = content(&old.nodes[0]);
    old.nodes[1].signal(Signal::Kill);
    old.nodes[2].signal(Signal::Kill);
    let save = |node: &Node, file: &Path| {
        wait_not_ready(node, "no quorum");
        save_incomplete(node, file);
    };
    let files = ["running", "restarted"].map(|name| dir.0.join(name));
    let survivor = &mut old.nodes[0];
    save(survivor, &files[0]);
    survivor.signal(Signal::Kill);
    let restarted = start_without_waiting(survivor);
    save(survivor, &files[1]);
    drop((restarted, old));

    for file in files {
        let new = Cluster::of(1, &[]);
        let restored = restore(&new.nodes[0], &file).succeeded();
        assert!(
            restored.stderr.contains("it may be missing messages"),
            "{restored:?}"
        );
        assert_eq!(content(&new.nodes[0]), before, "{file:?}");
    }
}

#[test]
fn a_node_with_a_failed_disk_is_backed_up_from_memory() {
    let dir = BackupDir::new();
    let old = Cluster::reserve(1).with_disks("always").started();
    let node = &old.nodes[0];
    let (mut alice, _) = Client::welcomed(&node.url("alice"));
    alice.store_accepted("bob", "before", "1");
    ringpost_testkit::node::remove_live_data_dir(&old.directory.join(&node.id));
    alice.send_stored("bob", "during", "2");
    wait_until(TIMEOUT, "the node is not ready", || {
        node.get_admin("/readyz").status == 503
    });
    backup(node, &dir.file()).succeeded();
    drop((alice, old));

    let new = Cluster::of(1, &[]);
    restore(&new.nodes[0], &dir.file()).succeeded();
    assert_eq!(stored(&new.nodes[0], "users/bob")[0][1], "before");
}

#[test]
fn a_restore_resumes_after_a_full_node_a_crash_and_an_interruption() {
    let dir = BackupDir::new();
    let old = Cluster::of(1, &[]);
    fill(&old.nodes[0]);
    let before = content(&old.nodes[0]);
    backup(&old.nodes[0], &dir.file()).succeeded();
    backup(&old.nodes[0], &dir.0.join("other")).succeeded();
    drop(old);

    // With this sync interval, data only reaches the disk in time if the restore flushes it.
    let new = Cluster::reserve(1).with_disks("60s");
    let mut new = new.with(&["--max-node-inbox-bytes", "3000000"]).started();
    restore(&new.nodes[0], &dir.file()).failed_with("of 400 messages do not fit");
    restore(&new.nodes[0], &dir.0.join("other")).failed_with("another backup");
    backup(&new.nodes[0], &dir.file()).failed_with("is not finished");
    new.nodes[0].signal(Signal::Kill);
    *new.nodes[0].args.last_mut().expect("the budget") = "100000000".to_owned();
    let mut new = new.started();
    let node = &mut new.nodes[0];
    drop(paused_after(
        "restored:",
        command("restore", node, &dir.file()),
    ));
    let restored = restore(node, &dir.file()).succeeded();
    assert!(
        restored.stderr.contains("an earlier restore"),
        "{restored:?}"
    );
    node.signal(Signal::Kill);
    node.start();
    assert_eq!(content(node), before);
}

#[test]
fn a_block_is_rejected_for_invalid_json_or_without_a_quorum() {
    let mut cluster = Cluster::of(2, &[]);
    let bob = UserId::new("bob").expect("a valid name");
    let block = |body| {
        let messages = vec![SavedMessage {
            number: 0,
            message: Message::new(&bob, "m", body, 0, false),
            version: Version(1),
            accepted_ms: 0,
            is_acked: false,
            reactions: Reactions::default(),
        }];
        let stream = StreamKey::from(&bob);
        let rows = Vec::new();
        let block = Block(vec![SavedStream {
            stream,
            messages,
            rows,
            is_archived: false,
        }]);
        RestoreStep::Block {
            number: 0,
            block,
            accepts_loss: false,
        }
    };
    let admin = cluster.nodes[0].admin;
    let expect = |step, status, needle: &str| {
        let body = RestoreRequest { backup: 1, step }.encode_to_vec();
        let headers = [("Content-Type", MEDIA_TYPE)];
        let response = http::call(admin, ("POST", "/v1/restore"), &headers, &body);
        let response = response.expect("the node responds");
        let text = String::from_utf8_lossy(&response.body);
        assert!(
            response.status == status && text.contains(needle),
            "{}: {text}",
            response.status
        );
    };
    expect(RestoreStep::Begin, 200, "");
    expect(block(r#"1,"from":"admin""#), 400, "not valid JSON");
    cluster.nodes[1].signal(Signal::Kill);
    cluster.nodes[0].wait_cut_off();
    expect(block("1"), 503, "no quorum");
}

#[test]
fn both_commands_need_an_api_key_if_the_node_has_keys() {
    let dir = BackupDir::new();
    let cluster = Cluster::reserve(1);
    let keys = dir.0.join("keys");
    fs::write(&keys, "a-key-of-sixteen-characters\n").expect("the file can be written");
    let mut cluster = cluster.with(&["--api-keys-file", keys.to_str().expect("UTF-8")]);
    cluster.nodes[0].start();
    for name in ["backup", "restore"] {
        let mut command = command(name, &cluster.nodes[0], &dir.file());
        run(&mut command).failed_with("--api-key-file");
        run(command.arg("--api-key-file").arg(&keys)).succeeded();
    }
}
