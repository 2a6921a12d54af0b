//! Checks that this build can read the backups and data directories of earlier releases. If a test
//! here fails, users cannot upgrade.
//!
//! `tests/data/record` wrote the fixtures with each release's own binary. They are never
//! regenerated. Only the recorded responses follow the API's renames, such as `permissions`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use ringpost_testkit::node::{LateClock, run};
use ringpost_testkit::{Cluster, Node, TIMEOUT, wait_until};
use serde::Deserialize;
use serde_json::Value;

/// The releases that have a folder in `tests/data`.
const RELEASES: [&str; 2] = ["0.3.0", "0.4.0"];

/// The API responses that a release returned for the recorded data.
#[derive(Deserialize)]
struct Recording {
    unix_seconds: u64,
    /// Responses, keyed by the path below `/v1/`.
    answers: BTreeMap<String, Value>,
}

impl Recording {
    fn load(release: &str, name: &str) -> Self {
        let text = fs::read(file(release, name)).expect("the file exists");
        serde_json::from_slice(&text).expect("a recording")
    }

    /// Reserves a node whose clock is set to just after the recording, so that no message has
    /// expired.
    fn reserve_node(&self) -> Option<Cluster> {
        let recorded_at = UNIX_EPOCH + Duration::from_secs(self.unix_seconds + 60);
        let clock = LateClock::new(recorded_at.elapsed().unwrap_or_default())?;
        let mut cluster = Cluster::reserve(1);
        cluster.nodes[0].clock = Some(clock);
        Some(cluster)
    }

    /// Waits until the node returns the recorded responses. Polling is needed because a user's room
    /// list is rebuilt shortly after the rooms are restored.
    fn wait_for_responses(&self, node: &Node, ignored: &[&str]) {
        for (path, recorded) in &self.answers {
            wait_until(TIMEOUT, &format!("{path} returns {recorded}"), || {
                let found = node.get_admin(&format!("/v1/{path}")).json();
                includes(&found, recorded, ignored)
            });
        }
    }
}

fn file(release: &str, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/data/{release}/{name}"))
}

/// Compares two values, skipping the `ignored` fields and any that a later version added to
/// `found`.
fn includes(found: &Value, recorded: &Value, ignored: &[&str]) -> bool {
    match (found, recorded) {
        (Value::Object(_), Value::Object(fields)) => fields.iter().all(|(name, value)| {
            ignored.contains(&name.as_str()) || includes(&found[name], value, ignored)
        }),
        (Value::Array(found), Value::Array(recorded)) => {
            found.len() == recorded.len()
                && found
                    .iter()
                    .zip(recorded)
                    .all(|(new, old)| includes(new, old, ignored))
        }
        _ => found == recorded,
    }
}

#[test]
fn each_releases_backup_can_be_restored() {
    for (release, has_archive) in RELEASES.map(|it| [(it, false), (it, true)]).concat() {
        let recording = Recording::load(release, "answers.json");
        let Some(mut cluster) = recording.reserve_node() else {
            return;
        };
        if has_archive {
            cluster = cluster.with_disks("100ms").with(&["--archive"]);
        }
        let cluster = cluster.started();
        let node = &cluster.nodes[0];
        let url = format!("http://{}", node.admin);
        let backup = file(release, "backup").display().to_string();
        let (output, is_restored) = run(&["restore", "--node", &url, "--from", &backup]);
        assert!(is_restored, "{output}");
        // A restore assigns new positions to messages.
        recording.wait_for_responses(node, &["epoch", "offset"]);
    }
}

#[test]
fn a_node_starts_on_each_releases_data_directory() {
    // Only a published release has one, because the disk format may change until then.
    let has_directory = |release: &&str| file(release, "directory.tar.gz").exists();
    for release in RELEASES.into_iter().filter(has_directory) {
        let recording = Recording::load(release, "directory-answers.json");
        let Some(cluster) = recording.reserve_node() else {
            return;
        };
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(file(release, "directory.tar.gz"));
        let status = tar.arg("-C").arg(&cluster.directory).status();
        assert!(status.expect("tar starts").success());
        let cluster = cluster.with(&["--partitions", "4096"]);
        let cluster = cluster.with_disks("always").started();
        // A node that starts on a copy begins a new epoch.
        recording.wait_for_responses(&cluster.nodes[0], &["epoch"]);
    }
}
