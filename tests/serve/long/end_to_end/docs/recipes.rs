//! Runs the code in `docs/guides/recipes.md` against a real node, database and object store. The
//! assertions are in `check_recipes.py`, which also starts the node and the object store.

use std::process::Command;

use ringpost_testkit::node::built_binary;
use ringpost_testkit::postgres::Postgres;
use ringpost_testkit::python::python_with;
use ringpost_testkit::{Cluster, skipped};

use super::markdown::root;
use super::sandbox::node_modules;

#[test]
fn file_search_thread_and_push_recipes_work() {
    let Some(python) = python_with("boto3") else {
        return;
    };
    let Some(modules) = node_modules() else {
        return skipped("Node is not installed, or the package ws is not in clients/js");
    };
    if Command::new("garage").arg("--version").output().is_err() {
        return skipped("Garage is not installed");
    }
    // No node is started here. This only acquires a cluster permit and a private loopback address.
    let cluster = Cluster::reserve(1);
    let Some(database) = Postgres::for_cluster(&cluster) else {
        return;
    };
    database.start();
    let mut script = Command::new(python);
    script.arg(root().join("tests/serve/long/end_to_end/docs/check_recipes.py"));
    script.arg(built_binary()).arg(cluster.ip.to_string());
    script.env("DATABASE_URL", database.url());
    script.env("RINGPOST_WS", modules.join("ws"));
    let output = script.output().expect("the interpreter starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
}
