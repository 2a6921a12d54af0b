//! Runs API clients and Schemathesis requests generated from `docs/api/openapi.json` against real
//! nodes.
//!
//! `.ci/run tools` installs the generators, at the versions pinned in this folder's `package.json`
//! and `requirements.txt`. The Python tests use the interpreter in `RINGPOST_PYTHON`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use ringpost_testkit::python::python_with;
use ringpost_testkit::{Client, Cluster, TIMEOUT, skipped, wait_until};

use crate::docs::markdown::root;

/// Creates a directory containing the OpenAPI spec and these files from this folder. It is deleted
/// with the cluster.
fn directory_with(cluster: &Cluster, files: &[&str]) -> PathBuf {
    let directory = cluster.directory.join("generated");
    fs::create_dir_all(&directory).expect("the directory can be created");
    let own = files
        .iter()
        .map(|name| format!("tests/serve/long/end_to_end/protocol/generated/{name}"));
    for path in own.chain(["docs/api/openapi.json".to_owned()]) {
        let path = root().join(path);
        let copy = directory.join(path.file_name().expect("a file"));
        fs::copy(path, copy).expect("the file can be copied");
    }
    directory
}

/// Runs a program with space-separated arguments, and asserts that it succeeds.
#[track_caller]
fn run(directory: &Path, program: &str, arguments: &str) {
    let mut command = Command::new(program);
    assert_succeeds(command.args(arguments.split(' ')).current_dir(directory));
}

#[track_caller]
fn assert_succeeds(command: &mut Command) {
    let output = command.output().expect("the command starts");
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{command:?}: {stdout}{stderr}");
}

#[test]
fn the_generated_python_client_covers_every_endpoint_and_field() {
    let Some(python) = python_with("openapi_python_client") else {
        return;
    };
    let cluster = Cluster::of(2, &[]);
    let directory = directory_with(&cluster, &["calls.py", "generator.yaml"]);
    // Fail on warnings, because each means that the generator skipped an endpoint or a model.
    let generate = "-m openapi_python_client generate --path openapi.json --config generator.yaml --meta none \
                    --output-path ringpost_api --overwrite --fail-on-warning";
    run(&directory, &python, generate);
    let node = &cluster.nodes[0];
    let url = format!("{}&redirect=never", node.url("bob"));
    let mut session = Client::connect(&url).expect("the handshake succeeds");
    session.expect("welcome");
    run(
        &directory,
        &python,
        &format!("calls.py http://{}", node.admin),
    );
}

#[test]
fn the_generated_typescript_client_sends_and_reads_without_casts() {
    let modules = root().join("target/openapi-tools/node_modules");
    if !modules.join("openapi-typescript").is_dir() {
        return skipped("no openapi-typescript in target/openapi-tools: run `.ci/run tools`");
    }
    let cluster = Cluster::of(2, &[]);
    let directory = directory_with(&cluster, &["calls.mts"]);
    symlink(modules, directory.join("node_modules")).expect("the link can be created");
    let generate = "node_modules/openapi-typescript/bin/cli.js openapi.json --output api.d.mts";
    run(&directory, "node", generate);
    let compile = "node_modules/typescript/bin/tsc --strict --skipLibCheck --target es2022 --module nodenext --types node calls.mts";
    run(&directory, "node", compile);
    run(
        &directory,
        "node",
        &format!("calls.mjs http://{}", cluster.nodes[0].admin),
    );
}

/// Runs Schemathesis against a node, configured by `schemathesis.toml`.
fn run_schemathesis(api_key: Option<&str>) {
    let Some(python) = python_with("schemathesis") else {
        return;
    };
    let mut cluster = Cluster::reserve(1);
    let directory = directory_with(&cluster, &[]);
    // The configuration refers to the hooks by a relative path.
    symlink(root().join("tests"), directory.join("tests")).expect("the link can be created");
    let mut command = Command::new(python);
    command
        .args(["-m", "schemathesis.cli", "--config-file"])
        .arg(root().join("schemathesis.toml"))
        .args(["run", "openapi.json", "--seed=1", "--max-examples=30"])
        .arg(format!("--url=http://{}", cluster.nodes[0].admin))
        .current_dir(&directory);
    if let Some(key) = api_key {
        let file = directory.join("keys");
        fs::write(&file, key).expect("the directory is writable");
        cluster = cluster.with(&["--api-keys-file", &file.display().to_string()]);
        command.arg(format!("--header=Authorization: Bearer {key}"));
    }
    cluster.start_in_order(&[0]);
    wait_until(TIMEOUT, "the node is ready", || {
        cluster.nodes[0].get_admin("/readyz").status == 200
    });
    assert_succeeds(&mut command);
}

#[test]
fn schemathesis_finds_no_mismatch_on_a_node_without_api_keys() {
    run_schemathesis(None);
}

#[test]
fn schemathesis_finds_no_mismatch_on_a_node_with_api_keys() {
    run_schemathesis(Some("an-api-key-for-schemathesis-0123456789"));
}
