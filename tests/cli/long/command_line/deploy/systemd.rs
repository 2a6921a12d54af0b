//! Tests for the systemd unit, along with its configuration and environment files.

use super::{
    Directory, PUBLIC_KEY, SECRET, Variables, assert_auth_required, assert_bootstrap_waits_for,
    assert_grace_covers_drain, check_config, ports, read, seconds,
};

const UNIT: &str = "deploy/systemd/ringpost@.service";

/// Returns all values of a key in the unit.
fn values(key: &str) -> Vec<String> {
    let text = read(UNIT);
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let values = lines.filter_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    values.map(str::to_owned).collect()
}

/// Returns the value of a key that must appear exactly once in the unit.
#[track_caller]
fn value(key: &str) -> String {
    let mut all = values(key);
    assert_eq!(all.len(), 1, "{key}: {all:?}");
    all.remove(0)
}

#[test]
fn the_readme_matches_the_start_timeout() {
    let time = value("TimeoutStartSec").replace("min", " minutes");
    assert!(read("deploy/README.md").contains(&format!("not ready after {time} is restarted")));
}

#[test]
fn the_unit_has_a_valid_configuration_and_sufficient_limits() {
    let directory = Directory::new();
    let mut loaded = Vec::new();
    for credential in values("LoadCredential") {
        let (name, _) = credential.split_once(':').unwrap();
        let text = if name.starts_with("jwt-key") {
            PUBLIC_KEY
        } else {
            SECRET
        };
        directory.write(name, text);
        loaded.push(name.to_owned());
    }
    let mut variables = Variables::new();
    let common = values("Environment").into_iter();
    let per_node = read("deploy/systemd/node.env");
    let per_node = per_node
        .lines()
        .filter(|line| !line.starts_with('#'))
        .map(str::to_owned);
    for pair in common.chain(per_node) {
        let (name, value) = pair.split_once('=').unwrap();
        if let Some(name) = value.strip_prefix("%d/") {
            assert!(
                loaded.iter().any(|credential| credential == name),
                "{name}: {loaded:?}"
            );
        }
        let value = value.replace("%i", "n1").replace("%d", directory.path());
        variables.insert(name.to_owned(), value);
    }
    directory.write("ringpost.toml", &read("deploy/systemd/ringpost.toml"));
    let start = value("ExecStart");
    let start = start.strip_prefix("/usr/bin/ringpost ").unwrap();
    let start = start.replace("/etc/ringpost", directory.path());
    let args: Vec<_> = start.split(' ').collect();
    let settings = check_config(&args, &variables);
    assert_auth_required(&settings);
    assert_eq!(settings["id"].as_str(), Some("n1"));
    assert_eq!(ports(&settings), [7001, 7101, 7201]);
    assert_grace_covers_drain(seconds(&value("TimeoutStopSec")), &settings);

    // Exit code 2 means that the configuration is invalid, so restarting would not help.
    assert_eq!(value("RestartPreventExitStatus"), "2");
    assert_eq!(value("Type"), "notify");
    assert!(value("ExecReload").ends_with("kill -HUP $MAINPID"));
    let files: i64 = value("LimitNOFILE").parse().unwrap();
    let connections = settings["max_connections"].as_integer().unwrap();
    assert!(files > connections + 1024, "{files}, {connections}");
    assert_eq!(values("MemoryMax").len(), 1);
    assert_bootstrap_waits_for(3, &settings);
    let state = format!("/var/lib/{}", value("StateDirectory").replace("%i", "n1"));
    assert_eq!(settings["data_dir"].as_str(), Some(&*state));
}
