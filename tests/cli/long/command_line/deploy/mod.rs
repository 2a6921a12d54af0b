//! Checks that the Dockerfile and the files in `deploy/` are consistent with the binary:
//! `serve --check` accepts their settings, their ports match, and each supervisor allows enough
//! time for a drain before it kills a node.
#![allow(clippy::unwrap_used)]

mod compose;
mod helm;
mod image;
mod kubernetes;
mod systemd;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ringpost_testkit::{Client, Cluster, Node, Signal, TIMEOUT, scaled, wait_until};

/// Long enough to serve as either a cluster secret or an API key.
const SECRET: &str = "0123456789abcdef0123456789abcdef";
const POSTGRES_URL: &str = "postgres://ringpost:password@postgres/ringpost?sslmode=disable";
/// An Ed25519 public key, from the first test vector of RFC 8032.
const PUBLIC_KEY: &str = "-----BEGIN PUBLIC KEY-----\n\
                          MCowBQYDK2VwAyEA11qYAYKxCrfVS/7TyWQHOg7hcvPapiMlrwIaaPcHURo=\n\
                          -----END PUBLIC KEY-----\n";

/// Reads a file, given its path relative to the repository root.
fn read(path: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    fs::read_to_string(root.join(path)).unwrap_or_else(|e| panic!("{path}: {e}"))
}

/// A temporary directory. Deleted on drop.
struct Directory(PathBuf);

impl Directory {
    fn new() -> Self {
        static NUMBER: AtomicUsize = AtomicUsize::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("deploy-{}-{number}", std::process::id());
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    fn path(&self) -> &str {
        self.0.to_str().unwrap()
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.join(name), text).unwrap();
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Environment variables, by name.
type Variables = BTreeMap<String, String>;

/// Runs `serve --check` with exactly these environment variables, and returns the effective
/// settings.
#[track_caller]
fn check_config(args: &[&str], variables: &Variables) -> toml::Table {
    let mut command = Command::new(ringpost_testkit::node::built_binary());
    command
        .env_clear()
        .envs(variables)
        .args(args)
        .arg("--check");
    let mut output = command.output().unwrap();
    // The data directory is a volume mount, which the current user may not be able to create. If it
    // is rejected, retry with a temporary directory.
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    let rejected = error.strip_prefix("ringpost: --data-dir = ");
    let volume = rejected.and_then(|rest| rest.split([' ', ':']).next());
    if volume.is_some() {
        let directory = Directory::new();
        output = command
            .args(["--data-dir", directory.path()])
            .output()
            .unwrap();
    }
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{args:?} {variables:#?}: {error}");
    let mut settings: toml::Table =
        toml::from_str(&String::from_utf8(output.stdout).unwrap()).unwrap();
    settings.extend(volume.map(|path| ("data_dir".to_owned(), path.into())));
    settings
}

/// Runs a backup job against one real node and a restore job against another, and asserts that a
/// message survives the round trip.
///
/// `node`, `keys` and `volume` are the admin URL, API key path and backup directory that appear in
/// the jobs' arguments. They are replaced with local equivalents.
#[track_caller]
fn assert_backup_round_trips(jobs: &[Vec<String>; 2], node: &str, keys: &str, volume: &str) {
    let directory = Directory::new();
    directory.write("keys", SECRET);
    let key_file = format!("{}/keys", directory.path());
    let mut cluster = Cluster::reserve(2).with(&["--api-keys-file", &key_file]);
    let run = |job: &[String], at: &mut Node, before: &dyn Fn(&Node)| {
        // Each node forms its own cluster.
        at.seeds = at.peer.to_string();
        at.start();
        wait_until(TIMEOUT, "the node is ready", || {
            at.get_admin("/readyz").status == 200
        });
        before(at);
        let admin = format!("http://{}", at.admin);
        let localize = |arg: &String| {
            let arg = arg.replace(node, &admin).replace(volume, directory.path());
            arg.replace(keys, &key_file)
        };
        let mut command = Command::new(ringpost_testkit::node::built_binary());
        let output = command.env_clear().args(job.iter().map(localize)).output();
        let output = output.unwrap();
        assert!(output.status.success(), "{job:?}: {output:?}");
    };
    run(&jobs[0], &mut cluster.nodes[0], &|node| {
        let (mut alice, _) = Client::welcomed(&node.url("alice"));
        alice.store_accepted("bob", "saved", "1");
    });
    run(&jobs[1], &mut cluster.nodes[1], &|_| {});
    let (mut bob, _) = Client::welcomed(&cluster.nodes[1].url("bob"));
    bob.expect_messages(&["saved"]);
}

/// Simulates a scale-down, and asserts that `job` removes the stopped nodes without losing
/// messages.
///
/// Starts nodes with these `ids` and performs a rolling restart. It then stops all but the first
/// `staying` nodes simultaneously, and runs `job` twice. `node` and `keys` are the admin URL and
/// API key path that appear in the job's arguments, and are replaced with local equivalents.
#[track_caller]
fn assert_job_completes_scale_down(
    ids: &[&str],
    staying: usize,
    job: &[String],
    node: &str,
    keys: &str,
) {
    const USERS: usize = 60;
    let directory = Directory::new();
    directory.write("keys", SECRET);
    let mut cluster = Cluster::reserve(ids.len());
    for (node, id) in cluster.nodes.iter_mut().zip(ids) {
        (*id).clone_into(&mut node.id);
    }
    // Longer than the test, so that only a removal can trigger re-replication.
    let cluster = cluster.with_disks("auto").with(&["--repair-after", "1h"]);
    let mut cluster = cluster.started();
    let mut sent = 0;
    let mut send_to_all = |at: &Node| {
        for user in 0..USERS {
            at.post_numbered(
                &serde_json::json!({"user": format!("u{user}")}),
                sent..sent + 1,
            );
            sent += 1;
        }
    };
    for index in (0..ids.len()).rev() {
        cluster.nodes[index].signal(Signal::Terminate);
        assert!(
            cluster.nodes[index]
                .wait_exit(scaled(3 * TIMEOUT))
                .success()
        );
        send_to_all(&cluster.nodes[(index + 1) % ids.len()]);
        cluster.nodes[index].start();
        cluster.nodes[index].wait_ready();
    }
    for surplus in &mut cluster.nodes[staying..] {
        surplus.signal(Signal::Terminate);
    }
    let admin = format!("http://{}", cluster.nodes[0].admin);
    let key_file = format!("{}/keys", directory.path());
    // Like a real job's pod, start only after the signals have arrived. The second run simulates a
    // later upgrade that keeps the same node count.
    wait_until(scaled(TIMEOUT), "the surplus nodes are draining", || {
        let view = cluster.nodes[0].view().unwrap();
        !ids[staying..].iter().any(|id| view.on_ring(id))
    });
    let localize = |arg: &String| arg.replace(node, &admin).replace(keys, &key_file);
    for _ in 0..2 {
        let mut command = Command::new(ringpost_testkit::node::built_binary());
        let output = command
            .env_clear()
            .args(job.iter().map(localize))
            .output()
            .unwrap();
        assert!(output.status.success(), "{job:?}: {output:?}");
    }
    for surplus in &mut cluster.nodes[staying..] {
        assert!(surplus.wait_exit(scaled(TIMEOUT)).success());
    }
    cluster.wait_settled(scaled(3 * TIMEOUT));
    let first = &cluster.nodes[0];
    assert_eq!(first.view().unwrap().0["absent"], serde_json::json!([]));
    for user in 0..USERS {
        let page = first.call_admin("GET", &format!("/v1/users/u{user}/messages?limit=10"), "");
        assert_eq!(
            page["messages"].as_array().unwrap().len(),
            ids.len(),
            "{page}"
        );
    }
}

/// Parses a number of seconds, with or without the unit `s`.
#[track_caller]
fn seconds(text: &str) -> Duration {
    let number = text.strip_suffix('s').unwrap_or(text);
    Duration::from_secs(number.parse().unwrap_or_else(|_| panic!("{text}")))
}

fn drain_timeout(settings: &toml::Table) -> Duration {
    seconds(settings["drain_timeout"].as_str().unwrap())
}

/// Asserts that the grace period exceeds the drain timeout by at least 15 s. The final write to
/// disk can take 10 s.
#[track_caller]
fn assert_grace_covers_drain(grace: Duration, settings: &toml::Table) {
    let drain = drain_timeout(settings);
    assert!(
        grace >= drain + Duration::from_secs(15),
        "{grace:?}, {drain:?}"
    );
}

/// Returns the client, peer and admin ports. Asserts that each listens on all interfaces.
fn ports(settings: &toml::Table) -> [u16; 3] {
    ["listen", "peer_listen", "admin_listen"].map(|key| {
        let address = settings[key].as_str().unwrap();
        let address: std::net::SocketAddr = address.parse().unwrap();
        assert!(address.ip().is_unspecified(), "{key}: {address}");
        address.port()
    })
}

/// Asserts that the first bootstrap waits for all `nodes`.
#[track_caller]
fn assert_bootstrap_waits_for(nodes: i64, settings: &toml::Table) {
    assert_eq!(settings["min_members"].as_integer(), Some(nodes));
}

/// Asserts that users, peers and backends must all authenticate.
#[track_caller]
fn assert_auth_required(settings: &toml::Table) {
    assert_eq!(settings["insecure_users"].as_bool(), Some(false));
    assert_eq!(settings["insecure_peers"].as_bool(), Some(false));
    for key in ["cluster_secret_file", "api_keys_file"] {
        assert!(settings.contains_key(key), "{key}");
    }
}

/// Returns the Dockerfile and all files in `deploy/`, except secrets and the release scripts.
fn files() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut found = vec![root.join("Dockerfile")];
    let mut directories = vec![root.join("deploy")];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.ends_with("secrets") || path.ends_with("packaging") {
                continue;
            }
            if path.is_dir() {
                directories.push(path);
            } else {
                found.push(path);
            }
        }
    }
    assert!(found.len() > 10, "{found:?}");
    found
}

/// Splits a text into maximal runs of characters that match `is_word_char`.
fn words(text: &str, is_word_char: fn(char) -> bool) -> impl Iterator<Item = &str> {
    text.split(move |c| !is_word_char(c))
        .filter(|word| !word.is_empty())
}

#[test]
fn deployment_files_only_use_known_variables() {
    let help = [["serve", "--help-all"], ["proxy", "--help"]].map(|args| {
        let mut command = Command::new(ringpost_testkit::node::built_binary());
        String::from_utf8(command.args(args).env_clear().output().unwrap().stdout).unwrap()
    });
    let help = help.concat();
    let variable = |c: char| c == '_' || c.is_ascii_uppercase();
    let known: BTreeSet<_> = words(&help, variable)
        .filter(|word| word.starts_with("RINGPOST_"))
        .collect();
    assert!(known.contains("RINGPOST_SEEDS"), "{known:?}");
    for path in files() {
        let text = fs::read_to_string(&path).unwrap();
        for word in words(&text, variable).filter(|word| word.starts_with("RINGPOST_")) {
            assert!(known.contains(word), "{}: {word}", path.display());
        }
    }
}

#[test]
fn deployment_files_do_not_override_memory_derived_defaults() {
    for path in files().iter().filter(|path| !path.ends_with("README.md")) {
        let text = fs::read_to_string(path).unwrap().to_lowercase();
        for key in ["max_node_inbox_bytes", "max_connections"] {
            assert!(!text.contains(key), "{}: {key}", path.display());
        }
    }
}

#[test]
fn deployment_files_only_use_valid_commands() {
    for path in files() {
        let text = fs::read_to_string(&path).unwrap();
        // A backslash continues a command on the next line.
        let text = text.replace("\\\n", " ");
        for line in text.lines() {
            let line = line.trim().trim_start_matches("$ ");
            let Some(rest) = line.strip_prefix("ringpost ") else {
                continue;
            };
            let rest = rest.split([';', '|', '>', '#', '&']).next().unwrap();
            let mut args: Vec<_> = rest.split_whitespace().collect();
            args.push("--help");
            let output = Command::new(ringpost_testkit::node::built_binary())
                .args(&args)
                .output();
            let output = output.unwrap();
            let error = String::from_utf8_lossy(&output.stderr);
            assert!(
                output.status.success(),
                "{}: {line}: {error}",
                path.display()
            );
        }
    }
}
