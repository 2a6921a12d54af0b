//! Empty environment variables, as Compose and Helm pass them for values that are missing.

// Clippy allows `unwrap` in test functions, but not in their helpers.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::process::Command;

use ringpost_testkit::Cluster;
use ringpost_testkit::cluster::log_directory;
use ringpost_testkit::node::binary;

/// The variables that name files of secrets, keys, certificates or access rules.
const KEY_FILES: [&str; 17] = [
    "RINGPOST_ACCESS",
    "RINGPOST_ADMIN_TLS_CERT",
    "RINGPOST_ADMIN_TLS_KEY",
    "RINGPOST_API_KEYS_FILE",
    "RINGPOST_CLUSTER_SECRET_FILE",
    "RINGPOST_HANDOFF_SECRET_FILE",
    "RINGPOST_HTTPS_CA",
    "RINGPOST_JWT_KEYS",
    "RINGPOST_JWT_SECRET_FILE",
    "RINGPOST_PEER_CA",
    "RINGPOST_PEER_CERT",
    "RINGPOST_PEER_KEY",
    "RINGPOST_POSTGRES_CA",
    "RINGPOST_POSTGRES_URL_FILE",
    "RINGPOST_TLS_CERT",
    "RINGPOST_TLS_KEY",
    "RINGPOST_WEBHOOK_SECRET_FILE",
];

/// Runs `ringpost` with only these variables, all set to `value`. Returns its exit code and output.
fn run(args: &[&str], variables: &[&str], value: &str) -> (i32, String) {
    let mut command = Command::new(binary());
    command.env_clear().args(args);
    command.envs(variables.iter().map(|name| (name, value)));
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat());
    (output.status.code().unwrap(), text.unwrap())
}

/// Checks every variable in the command's help against a configuration file.
fn assert_empty_is_unset_unless_it_names_keys(command: &str, help: &str, toml: &str) {
    let file = log_directory().join("node.toml");
    fs::write(&file, toml).unwrap();
    let check = [command, "--check", "--config", file.to_str().unwrap()];
    let (_, help) = run(&[command, help], &[], "");
    let variables = help.split("[env: ").skip(1);
    let variables = variables.map(|rest| rest.split('=').next().unwrap());
    let (key_files, others): (Vec<_>, Vec<_>) = variables.partition(|it| KEY_FILES.contains(it));
    assert!(key_files.len() > 8 && others.len() > 20, "{help}");

    let unset = run(&check, &[], "");
    assert_eq!(unset.0, 0, "{}", unset.1);
    for value in ["", " ", ","] {
        assert_eq!(run(&check, &others, value), unset, "{value:?}");
    }
    for variable in key_files {
        let (code, text) = run(&check, &[variable], "");
        let expected = format!("({variable}): it needs a value");
        assert!(code == 2 && text.contains(&expected), "{variable}: {text}");
    }
}

#[test]
fn an_empty_variable_of_serve_is_unset_unless_it_names_keys() {
    let toml = format!(
        "id = 'n1'\ninsecure_users = true\ndata_dir = '{}'\nzone = 'a'\njwt_issuer = ['id']\n\
         seeds = ['127.0.0.1:7101']\nallowed_origins = ['https://app.example']",
        log_directory().join("data").display()
    );
    assert_empty_is_unset_unless_it_names_keys("serve", "--help-all", &toml);
}

#[test]
#[cfg(feature = "proxy")]
fn an_empty_variable_of_the_proxy_is_unset_unless_it_names_keys() {
    let toml = "key = ['query:room']\nwitness = true\ncluster = 'app'\nseeds = ['127.0.0.1:7101']";
    assert_empty_is_unset_unless_it_names_keys("proxy", "--help", toml);
}

#[test]
fn an_empty_variable_for_a_commands_api_key_is_an_error() {
    let cluster = Cluster::reserve(1);
    let node = cluster.nodes[0].admin.to_string();
    let status = ["status", "--node", &node];
    let (code, text) = run(&status, &["RINGPOST_API_KEY_FILE"], "");
    let expected = "(RINGPOST_API_KEY_FILE): it needs a value";
    assert!(code == 2 && text.contains(expected), "{text}");
}
