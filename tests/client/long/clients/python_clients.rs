//! Checks that third-party WebSocket libraries follow redirects from any node to the owner.
//!
//! Set `RINGPOST_PYTHON` to a Python interpreter that has the libraries installed. The default is
//! `python3`.

use ringpost_testkit::Cluster;
use ringpost_testkit::python::Script;
use serde_json::Value;

/// Runs the script for `module` with every combination of entry node and owner.
fn reaches_the_owner(module: &str) {
    let Some(script) = Script::with(module) else {
        return;
    };
    // Enable compression, because `websockets` offers it.
    let cluster = Cluster::of(3, &["--compression", "auto"]);
    for start in 0..3 {
        for owner in 0..3 {
            let from = cluster.user_of(0, "from+");
            let to = cluster.user_of(owner, "to");
            let node = &cluster.nodes[start];
            let result: Value = script.run(&[&node.url(&from), &node.url(&to), &to]);
            assert_eq!(result["nodes"][0], "n1", "{result}");
            assert_eq!(result["nodes"][1], cluster.nodes[owner].id.as_str());
            assert_eq!(result["message"]["type"], "message", "{result}");
            assert_eq!(result["message"]["from"], from.replace('+', " "));
            assert_eq!(result["message"]["body"], "hi".repeat(1000), "{result}");
            assert_eq!(result["receipt"]["status"], "sent", "{result}");
        }
    }
}

#[test]
fn python_websockets_reaches_the_owner() {
    reaches_the_owner("websockets");
}

#[test]
fn aiohttp_reaches_the_owner() {
    reaches_the_owner("aiohttp");
}
