//! The code of `docs/guides/recipes.md` works with a real node, database and object store. The checks are in
//! `check_recipes.py`, which also starts the node and the object store.

use std::process::Command;

use ringpost_testkit::node::built_binary;
use ringpost_testkit::postgres::Postgres;
use ringpost_testkit::python::python_with;
use ringpost_testkit::{Cluster, skipped};

use super::markdown::root;
use super::sandbox::node_modules;

#[test]
fn files_search_threads_and_push_work_as_the_recipes_say() {
    let Some(python) = python_with("boto3") else {
        return;
    };
    let Some(modules) = node_modules() else {
        return skipped("Node is not installed, or the package ws is not in clients/js");
    };
    if Command::new("garage").arg("--version").output().is_err() {
        return skipped("Garage is not installed");
    }
    // Gives the test its turn, and a loopback address of its own.
    let cluster = Cluster::reserve(1);
    let Some(database) = Postgres::beside(&cluster) else {
        return;
    };
    database.start();
    let mut script = Command::new(python);
    script.arg(root().join("tests/nodes/docs/check_recipes.py"));
    script.arg(built_binary()).arg(cluster.ip.to_string());
    script.env("DATABASE_URL", database.url());
    script.env("RINGPOST_WS", modules.join("ws"));
    let output = script.output().expect("the interpreter starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
}
