//! This build restores the backups of earlier versions. If a test here fails, users cannot upgrade.
//!
//! `tests/data/record` has written the files with the program of each release, and nothing writes them again.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use ringpost_testkit::node::{run, runner_with_late_clock};
use ringpost_testkit::{Cluster, Node, PATIENCE, wait_until};
use serde::Deserialize;
use serde_json::Value;

/// The folders in `tests/data`.
const RELEASES: [&str; 1] = ["0.3.0"];

/// What the node of a release has answered when it had the recorded data.
#[derive(Deserialize)]
struct Recording {
    unix_seconds: u64,
    /// By the path below `/v1/`.
    answers: BTreeMap<String, Value>,
}

impl Recording {
    fn of(release: &str) -> Self {
        let text = fs::read(file(release, "answers.json")).expect("the file is there");
        serde_json::from_slice(&text).expect("a recording")
    }

    /// Reserves a node whose clock shows the time just after the recording, so that no message has expired.
    fn reserve_node(&self) -> Option<Cluster> {
        let then = UNIX_EPOCH + Duration::from_secs(self.unix_seconds + 60);
        let runner = runner_with_late_clock(then.elapsed().unwrap_or_default())?;
        let mut cluster = Cluster::reserve(1);
        cluster.nodes[0].runner = runner;
        Some(cluster)
    }

    /// Waits until the node gives the recorded answers. A user's list of rooms fills a moment after the rooms.
    fn await_answers(&self, node: &Node, ignored: &[&str]) {
        for (path, recorded) in &self.answers {
            wait_until(PATIENCE, &format!("{path} has {recorded}"), || {
                let found = node.get_admin(&format!("/v1/{path}")).json();
                includes(&found, recorded, ignored)
            });
        }
    }
}

fn file(release: &str, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/data/{release}/{name}"))
}

/// Compares two values, except for the `ignored` fields and those that a later version has added to `found`.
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
fn the_backup_of_each_release_is_restored() {
    for release in RELEASES {
        let recording = Recording::of(release);
        let Some(cluster) = recording.reserve_node() else {
            return;
        };
        let cluster = cluster.started();
        let node = &cluster.nodes[0];
        let url = format!("http://{}", node.admin);
        let backup = file(release, "backup").display().to_string();
        let (said, is_restored) = run(&["restore", "--node", &url, "--from", &backup]);
        assert!(is_restored, "{said}");
        // A restore gives the messages new positions.
        recording.await_answers(node, &["epoch", "offset"]);
    }
}
