//! Tests for the Docker Compose file, which runs three nodes and PostgreSQL on one machine.

use std::collections::BTreeSet;

use serde_yaml_ng::Value;

use super::{
    Directory, POSTGRES_URL, PUBLIC_KEY, SECRET, Variables, assert_auth_required,
    assert_backup_round_trips, assert_bootstrap_waits_for, assert_grace_covers_drain, check_config,
    image, ports, read, seconds,
};

fn compose() -> Value {
    let mut compose: Value = serde_yaml_ng::from_str(&read("deploy/compose.yaml")).unwrap();
    compose.apply_merge().unwrap();
    compose
}

/// Converts a YAML sequence of strings to a vector.
fn list(value: &Value) -> Vec<String> {
    value
        .as_sequence()
        .unwrap()
        .iter()
        .map(|item| item.as_str().unwrap().to_owned())
        .collect()
}

/// Returns a node's effective settings.
fn settings_of(node: &str) -> toml::Table {
    let compose = compose();
    let directory = Directory::new();
    let service = &compose["services"][node];
    for name in list(&service["secrets"]) {
        let text = match name.as_str() {
            "jwt_key" => PUBLIC_KEY,
            "postgres_url" => POSTGRES_URL,
            _ => SECRET,
        };
        directory.write(&name, text);
    }
    let mut variables = image::variables();
    let environment = service["environment"].as_mapping().unwrap();
    variables.extend(environment.iter().map(|(key, value)| {
        let value = value.as_str().unwrap();
        (
            key.as_str().unwrap().to_owned(),
            value.replace("/run/secrets", directory.path()),
        )
    }));
    check_config(&["serve"], &variables)
}

#[test]
#[cfg_attr(
    not(feature = "postgres"),
    ignore = "the nodes need PostgreSQL support"
)]
fn every_node_archives_to_the_postgres_service() {
    let compose = compose();
    let postgres = &compose["services"]["postgres"];
    assert!(postgres["profiles"].is_null(), "a plain `up` starts it");
    assert_eq!(
        list(&postgres["volumes"]),
        ["postgres:/var/lib/postgresql/data"]
    );
    for node in ["n1", "n2", "n3"] {
        assert_eq!(list(&compose["services"][node]["depends_on"]), ["postgres"]);
        let settings = settings_of(node);
        assert_eq!(settings["archive"].as_bool(), Some(true));
        assert!(settings.contains_key("postgres_url_file"), "{node}");
    }
}

#[test]
#[cfg_attr(
    not(feature = "postgres"),
    ignore = "the nodes need PostgreSQL support"
)]
fn each_node_has_a_valid_configuration_and_time_to_drain() {
    let compose = compose();
    let secrets = compose["secrets"].as_mapping().unwrap();
    let services = compose["services"].as_mapping().unwrap();
    let is_node =
        |(_, service): &(&Value, &Value)| service["environment"]["RINGPOST_ID"].is_string();
    let services: Vec<_> = services.iter().filter(is_node).collect();
    assert_eq!(services.len(), 3);
    let mut zones = BTreeSet::new();
    let mut peers = Vec::new();
    let mut seeds = Vec::new();
    for (name, service) in services {
        let name = name.as_str().unwrap();
        for secret in list(&service["secrets"]) {
            assert!(secrets.contains_key(secret.as_str()), "{secret}");
        }
        let settings = settings_of(name);
        assert_auth_required(&settings);
        assert_eq!(settings["id"].as_str(), Some(name));
        zones.insert(settings["zone"].as_str().unwrap().to_owned());
        let grace = service["stop_grace_period"].as_str().unwrap();
        assert_grace_covers_drain(seconds(grace), &settings);
        assert_eq!(service["read_only"].as_bool(), Some(true));
        assert!(service["mem_limit"].is_string());
        assert_eq!(
            list(&service["healthcheck"]["test"])[2..],
            ["health", "--ready"]
        );
        assert_bootstrap_waits_for(3, &settings);
        let disk = settings["data_dir"].as_str().unwrap();
        assert_eq!(list(&service["volumes"]), [format!("{name}:{disk}")]);

        // The advertised URL must use the published port.
        let [clients, peer, admin] = ports(&settings);
        let url = settings["advertise_url"].as_str().unwrap();
        let port = url.strip_prefix("ws://localhost:").unwrap();
        let published = list(&service["ports"]);
        assert_eq!(published[0], format!("127.0.0.1:{port}:{clients}"));
        assert!(
            published[1].ends_with(&format!(":{admin}")),
            "{published:?}"
        );
        let advertised = settings["advertise_peer"].as_str().unwrap().to_owned();
        assert_eq!(advertised, format!("{name}:{peer}"));
        peers.push(advertised);
        let configured = settings["seeds"].as_array().unwrap();
        seeds = configured
            .iter()
            .map(|s| s.as_str().unwrap().to_owned())
            .collect();
        let files = open_files(service);
        let connections = settings["max_connections"].as_integer().unwrap();
        assert!(files > connections + 1024, "{files}, {connections}");
    }
    assert_eq!(seeds, peers, "all nodes are seeds");
    assert_eq!(zones.len(), 3, "{zones:?}");
}

#[test]
fn backup_and_restore_jobs_run_on_demand_and_round_trip() {
    let compose = compose();
    let jobs = ["backup", "restore"].map(|name| {
        let job = &compose["services"][name];
        assert_eq!(list(&job["profiles"]), ["jobs"]);
        assert_eq!(job["image"], compose["services"]["n1"]["image"]);
        assert_eq!(list(&job["secrets"]), ["api_keys"]);
        assert_eq!(list(&job["volumes"]), ["backups:/var/lib/ringpost"]);
        list(&job["command"])
    });
    assert!(compose["volumes"].get("backups").is_some());
    let node = "http://n1:7201";
    let keys = "/run/secrets/api_keys";
    assert_backup_round_trips(&jobs, node, keys, "/var/lib/ringpost");
}

#[test]
fn the_remove_job_only_needs_a_node_name() {
    let job = &compose()["services"]["remove"];
    assert_eq!(list(&job["profiles"]), ["jobs"]);
    let directory = Directory::new();
    directory.write("api_keys", SECRET);
    let cluster = ringpost_testkit::Cluster::of(1, &[]);
    let admin = cluster.nodes[0].admin.to_string();
    let localize = |arg: &String| {
        arg.replace("n1:7201", &admin)
            .replace("/run/secrets", directory.path())
    };
    let mut command = std::process::Command::new(ringpost_testkit::node::built_binary());
    command.args(list(&job["entrypoint"])[1..].iter().map(localize));
    let output = command.env_clear().arg("n3").output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("n3 is not a member"), "{error}");
}

#[test]
fn one_service_builds_the_image_and_none_pulls_it() {
    let compose = compose();
    let services = compose["services"].as_mapping().unwrap().values();
    let image = &compose["services"]["n1"]["image"];
    let ours: Vec<_> = services
        .filter(|service| service["image"] == *image)
        .collect();
    assert!(ours.iter().all(|service| service["pull_policy"] == "never"));
    let builders = ours.iter().filter(|service| !service["build"].is_null());
    let profiles: Vec<_> = builders.map(|service| &service["profiles"]).collect();
    assert_eq!(profiles, [&Value::Null], "a plain `up` builds it, once");
}

fn open_files(service: &Value) -> i64 {
    service["ulimits"]["nofile"].as_i64().unwrap()
}

#[test]
fn secrets_stay_out_of_the_repository_and_the_image() {
    assert!(
        read("deploy/.gitignore")
            .lines()
            .any(|line| line == "/secrets/")
    );
    for (_, secret) in compose()["secrets"].as_mapping().unwrap() {
        let file = secret["file"].as_str().unwrap();
        assert!(file.starts_with("secrets/"), "{file}");
    }
    let ignored = read(".dockerignore");
    assert!(ignored.lines().any(|line| line == "*"), "{ignored}");
    assert!(!ignored.contains("!deploy"), "{ignored}");
    let variables: Variables = image::variables();
    assert!(variables.keys().all(|name| name.ends_with("LISTEN")));
}
