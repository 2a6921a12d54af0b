//! The Dockerfile and the files in `deploy/` fit the program: `serve --check` accepts the settings, the ports agree,
//! and supervisors wait for the end of a drain before they kill a node.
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

use ringpost_testkit::{Client, Cluster, Node, PATIENCE, Signal, promised, wait_until};

/// Long enough for a cluster secret and for an API key.
const SECRET: &str = "0123456789abcdef0123456789abcdef";
const POSTGRES_URL: &str = "postgres://ringpost:password@postgres/ringpost?sslmode=disable";
/// An Ed25519 public key, from the first test vector of RFC 8032.
const PUBLIC_KEY: &str = "-----BEGIN PUBLIC KEY-----\n\
                          MCowBQYDK2VwAyEA11qYAYKxCrfVS/7TyWQHOg7hcvPapiMlrwIaaPcHURo=\n\
                          -----END PUBLIC KEY-----\n";

/// Reads a file of the repository.
fn read(path: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    fs::read_to_string(root.join(path)).unwrap_or_else(|e| panic!("{path}: {e}"))
}

/// A temporary directory, deleted when dropped.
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

/// Runs `serve --check` with only these environment variables. Returns the settings.
#[track_caller]
fn checked(args: &[&str], variables: &Variables) -> toml::Table {
    let mut command = Command::new(ringpost_testkit::node::built_binary());
    command
        .env_clear()
        .envs(variables)
        .args(args)
        .arg("--check");
    let mut output = command.output().unwrap();
    // The data directory is a volume of the deployment, which this machine's user may be unable to create.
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

/// Runs the command lines of a backup job and a restore job against two real nodes. Asserts that a message gets from the
/// first node to the second. `node` is the URL in the command lines, and `keys` the path of their API key. Both write or
/// read a file in `volume`.
#[track_caller]
fn assert_jobs_copy_a_message(jobs: &[Vec<String>; 2], node: &str, keys: &str, volume: &str) {
    let directory = Directory::new();
    directory.write("keys", SECRET);
    let key_file = format!("{}/keys", directory.path());
    let mut cluster = Cluster::reserve(2).with(&["--api-keys-file", &key_file]);
    let run = |job: &[String], at: &mut Node, before: &dyn Fn(&Node)| {
        // Each node is a cluster of its own.
        at.seeds = at.peer.to_string();
        at.start();
        wait_until(PATIENCE, "the node is ready", || {
            at.get_admin("/readyz").status == 200
        });
        before(at);
        let admin = format!("http://{}", at.admin);
        let here = |arg: &String| {
            let arg = arg.replace(node, &admin).replace(volume, directory.path());
            arg.replace(keys, &key_file)
        };
        let mut command = Command::new(ringpost_testkit::node::built_binary());
        let output = command.env_clear().args(job.iter().map(here)).output();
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

/// Starts nodes with data directories and these ids, and restarts each as soon as the one before is ready. Then stops all but the
/// first `staying` at once, and runs `job` twice, with the URL `node` and the path `keys` of its API key replaced. Asserts that the
/// stopped nodes are no members any more, and that no message is lost.
#[track_caller]
fn assert_job_ends_a_scale_down(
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
    // Longer than the test, so that only a removal brings new copies.
    let cluster = cluster.with_disks("100ms").with(&["--repair-after", "1h"]);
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
                .wait_exit(promised(3 * PATIENCE))
                .success()
        );
        send_to_all(&cluster.nodes[(index + 1) % ids.len()]);
        cluster.nodes[index].start();
        cluster.nodes[index].wait_ready();
    }
    for surplus in &mut cluster.nodes[staying..] {
        surplus.signal(Signal::Terminate);
    }
    let (admin, key_file) = (
        format!("http://{}", cluster.nodes[0].admin),
        format!("{}/keys", directory.path()),
    );
    // Like the pod of a job, it begins after the signals have arrived. The second run is that of an upgrade with as many nodes.
    wait_until(promised(PATIENCE), "the surplus nodes drain", || {
        let view = cluster.nodes[0].view().unwrap();
        !ids[staying..].iter().any(|id| view.on_ring(id))
    });
    let here = |arg: &String| arg.replace(node, &admin).replace(keys, &key_file);
    for _ in 0..2 {
        let mut command = Command::new(ringpost_testkit::node::built_binary());
        let output = command
            .env_clear()
            .args(job.iter().map(here))
            .output()
            .unwrap();
        assert!(output.status.success(), "{job:?}: {output:?}");
    }
    for surplus in &mut cluster.nodes[staying..] {
        assert!(surplus.wait_exit(promised(PATIENCE)).success());
    }
    cluster.wait_settled(promised(3 * PATIENCE));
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

/// Asserts that the time before a kill exceeds the drain timeout by at least 15 s. The last write to disk may take 10 s.
#[track_caller]
fn assert_outlasts_a_drain(grace: Duration, settings: &toml::Table) {
    let drain = drain_timeout(settings);
    assert!(
        grace >= drain + Duration::from_secs(15),
        "{grace:?}, {drain:?}"
    );
}

/// Returns the ports for clients, peers and operators. Asserts that the node listens on all interfaces.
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

/// Asserts that users, peers and backends have to authenticate.
#[track_caller]
fn assert_safe(settings: &toml::Table) {
    assert_eq!(settings["insecure_users"].as_bool(), Some(false));
    assert_eq!(settings["insecure_peers"].as_bool(), Some(false));
    for key in ["cluster_secret_file", "api_keys_file"] {
        assert!(settings.contains_key(key), "{key}");
    }
}

/// Returns the Dockerfile and all files in `deploy/`, except secrets.
fn files() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut found = vec![root.join("Dockerfile")];
    let mut directories = vec![root.join("deploy")];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.file_name().is_some_and(|name| name == "secrets") {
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

/// Returns the words of a text. A word consists of characters that `of` accepts.
fn words(text: &str, of: fn(char) -> bool) -> impl Iterator<Item = &str> {
    text.split(move |c| !of(c)).filter(|word| !word.is_empty())
}

#[test]
fn all_variables_in_the_files_exist() {
    let help = Command::new(ringpost_testkit::node::built_binary())
        .args(["serve", "--help-all"])
        .env_clear()
        .output()
        .unwrap();
    let help = String::from_utf8(help.stdout).unwrap();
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
fn no_file_sets_what_follows_the_memory_limit() {
    for path in files().iter().filter(|path| !path.ends_with("README.md")) {
        let text = fs::read_to_string(path).unwrap().to_lowercase();
        for key in ["max_node_inbox_bytes", "max_connections"] {
            assert!(!text.contains(key), "{}: {key}", path.display());
        }
    }
}

#[test]
fn all_commands_in_the_files_are_valid() {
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
