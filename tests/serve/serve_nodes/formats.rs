//! Checks that this build opens what each release has stored. If a test here fails, users cannot
//! upgrade. PostgreSQL is covered by `long/end_to_end/server/postgres/formats.rs`, and the browser
//! by `clients/js/test/formats.test.js`.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use ringpost_testkit::fixtures::{
    Recording, expect_unread_messages, file, releases, sha256, with_directory,
};
use ringpost_testkit::node::run;
use ringpost_testkit::postgres::wait_archive_state;
use ringpost_testkit::{Cluster, repository_root};
use serde_json::json;

/// What `tests/data/record` writes for each release.
const FIXTURES: [&str; 12] = [
    "answers.json",
    "backup",
    "browser.json",
    "directory.tar.gz",
    "export.jsonl",
    "postgres.json",
    "postgres.sql",
    "postgres.tar.gz",
    "proto.binpb",
    "sqlite.backup",
    "sqlite.json",
    "sqlite.tar.gz",
];

/// The versions of which only backups stay readable.
const EARLY_VERSIONS: [&str; 2] = ["0.3.0", "0.4.0"];

const TEN_YEARS: Duration = Duration::from_hours(24 * 3653);

/// Starts a node with an empty data directory and SQLite archive.
fn started_with_archive(cluster: Cluster) -> Cluster {
    let cluster = cluster.with_disks("always").with(&["--archive"]).started();
    wait_archive_state(&cluster, "ok");
    cluster
}

/// Runs `restore --from` or `import` on a fixture.
#[track_caller]
fn load(cluster: &Cluster, command: &[&str], release: &str, name: &str) {
    let url = format!("http://{}", cluster.nodes[0].admin);
    let path = file(release, name).display().to_string();
    let (output, is_ok) = run(&[command, &[&path, "--node", &url]].concat());
    assert!(is_ok, "{release}/{name}: {output}");
}

#[track_caller]
fn restore(cluster: &Cluster, release: &str, name: &str) {
    load(cluster, &["restore", "--from"], release, name);
}

fn sqlite_schema(directory: &Path) -> Vec<String> {
    let database = rusqlite::Connection::open(directory.join("archive.sqlite")).unwrap();
    let query = "SELECT coalesce(sql, name) FROM sqlite_schema ORDER BY name";
    let mut statement = database.prepare(query).unwrap();
    let rows = statement.query_map([], |row| row.get(0)).unwrap();
    rows.map(Result::unwrap).collect()
}

#[test]
fn every_release_has_a_fixture_of_every_format() {
    for release in releases() {
        for name in FIXTURES {
            let advice = "see tests/data/README.md";
            let exists = file(&release, name).exists();
            assert!(exists, "{release} lacks {name}; {advice}");
        }
    }
}

#[test]
fn no_sql_migration_has_been_edited() {
    let root = repository_root();
    let mut git = Command::new("git");
    git.args(["ls-files", "src/*.sql"]).current_dir(root);
    let paths = String::from_utf8(git.output().unwrap().stdout).unwrap();
    let checksum = |path| format!("{}  {path}", sha256(&fs::read(root.join(path)).unwrap()));
    let mut found: Vec<_> = paths.lines().map(checksum).collect();
    let pinned = include_str!("../../data/migrations.sha256");
    let mut pinned: Vec<_> = pinned.lines().collect();
    found.sort_unstable();
    pinned.sort_unstable();
    assert!(!pinned.is_empty());
    assert_eq!(
        found, pinned,
        "databases that have run a migration never see an edit to it; add a new one, and append \
         its line to tests/data/migrations.sha256"
    );
}

#[test]
fn a_node_continues_on_each_releases_data_directory() {
    for release in releases() {
        let recording = Recording::load(&release, "answers.json").with_open_messages_ended();
        let Some(cluster) = recording.reserve_node() else {
            return;
        };
        let mut cluster = with_directory(cluster, &release, "directory.tar.gz").started();
        recording.check_across_a_restart(&mut cluster);

        let node = &cluster.nodes[0];
        expect_unread_messages(node);
        // Only the stored IDs can identify a change as a retry.
        let edit = json!({"type": "edit", "from": "ann", "to": {"room": "checkpoint"},
            "id": "edit", "target": "edited", "body": "typo"});
        let receipt = node.call_admin("POST", "/v1/send", &edit.to_string());
        assert_eq!(receipt["duplicate"], true, "{release}");
    }
}

#[test]
fn a_node_continues_on_each_releases_sqlite_archive_and_upgrades_it() {
    let current = sqlite_schema(&started_with_archive(Cluster::reserve(1)).data_dir(0));
    for release in releases() {
        let recording = Recording::load(&release, "sqlite.json").with_open_messages_ended();
        let Some(cluster) = recording.reserve_node() else {
            return;
        };
        let cluster = with_directory(cluster, &release, "sqlite.tar.gz");
        let mut cluster = cluster.with(&["--archive"]).started();
        recording.check_across_a_restart(&mut cluster);
        expect_unread_messages(&cluster.nodes[0]);
        assert_eq!(sqlite_schema(&cluster.data_dir(0)), current, "{release}");
    }
}

#[test]
fn each_releases_backup_can_be_restored() {
    for release in releases().iter().map(String::as_str).chain(EARLY_VERSIONS) {
        let recording = Recording::load(release, "answers.json").with_new_positions();
        let Some(cluster) = recording.reserve_node() else {
            return;
        };
        let mut cluster = cluster.with_disks("always").started();
        restore(&cluster, release, "backup");
        recording.check_across_a_restart(&mut cluster);
    }
}

#[test]
#[ignore = "takes over 15 s; `.ci/run` runs it"]
fn each_releases_backups_can_be_restored_into_an_archive() {
    let from_memory = |release: &str| (release.to_owned(), "backup", "answers.json");
    let mut backups = Vec::from(EARLY_VERSIONS.map(from_memory));
    for release in releases() {
        backups.push(from_memory(&release));
        backups.push((release, "sqlite.backup", "sqlite.json"));
    }
    for (release, backup, answers) in backups {
        let recording = Recording::load(&release, answers).with_new_positions();
        let Some(cluster) = recording.reserve_node() else {
            return;
        };
        let mut cluster = started_with_archive(cluster);
        restore(&cluster, &release, backup);
        recording.check_across_a_restart(&mut cluster);
    }
}

#[test]
fn each_releases_export_can_be_imported_unedited() {
    for release in releases() {
        let recording = Recording::load(&release, "sqlite.json").with_new_positions();
        let recording = recording.only_conversations().with_open_messages_ended();
        let Some(cluster) = recording.reserve_node() else {
            return;
        };
        let mut cluster = started_with_archive(cluster);
        load(&cluster, &["import"], &release, "export.jsonl");
        recording.check_across_a_restart(&mut cluster);
    }
}

#[test]
#[ignore = "takes over 15 s; `.ci/run` runs it"]
fn conversations_and_unread_messages_are_still_there_after_ten_years() {
    for release in releases() {
        for (fixture, answers) in [
            ("directory.tar.gz", "answers.json"),
            ("sqlite.tar.gz", "sqlite.json"),
            ("backup", "answers.json"),
        ] {
            let recording = Recording::load(&release, answers).only_conversations();
            let recording = recording.with_new_positions().later(TEN_YEARS);
            let recording = recording.without_open_messages();
            let Some(cluster) = recording.reserve_node() else {
                return;
            };
            let mut cluster = match fixture {
                "backup" => cluster.with_disks("always"),
                "sqlite.tar.gz" => with_directory(cluster, &release, fixture).with(&["--archive"]),
                _ => with_directory(cluster, &release, fixture),
            }
            .started();
            if fixture == "backup" {
                restore(&cluster, &release, fixture);
            }
            recording.check_across_a_restart(&mut cluster);
            expect_unread_messages(&cluster.nodes[0]);
        }
    }
}
