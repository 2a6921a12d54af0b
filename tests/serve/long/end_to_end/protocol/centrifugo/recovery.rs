//! Positions, recovery and token refresh, tested with the JavaScript SDK.

use std::fs;
use std::net::Ipv4Addr;

use ringpost_testkit::Cluster;
use ringpost_testkit::cluster::free_addresses;
use ringpost_testkit::issuer;
use ringpost_testkit::wait::{TIMEOUT, wait_until};
use serde_json::json;

use crate::docs::markdown::root;
use crate::docs::sandbox::Sandbox;
use crate::docs::snippets::{SECRET, accepting_tokens, signed};

/// Runs a scenario from `recovery.mjs` against the first node, and checks its output.
#[track_caller]
fn run_scenario(cluster: Cluster, scenario: &str, arguments: &[&str], expected: &str) {
    if !Sandbox::can_run("node recovery.mjs") {
        return;
    }
    let mut sandbox = Sandbox::new(cluster.started());
    let script = fs::read_to_string(
        root().join("tests/serve/long/end_to_end/protocol/centrifugo/recovery.mjs"),
    );
    sandbox.write("recovery.mjs", &script.expect("the script exists"));
    let node = &sandbox.cluster.nodes[0];
    let listen = node.listen;
    let admin = node.admin;
    let arguments = arguments.join(" ");
    let mut running = sandbox.start(&format!(
        "node recovery.mjs {scenario} {listen} {admin} {arguments}"
    ));
    wait_until(6 * TIMEOUT, "the client has exited", || {
        running.status().is_some()
    });
    assert_eq!(running.output(), expected);
}

#[test]
fn recovery_is_all_or_nothing() {
    let rules = "[[room]]\nname = \"short\"\njoin = \"anyone\"\nmessages = 2\n\n\
        [[room]]\nname = \"*\"\njoin = \"anyone\"\n";
    let expected = r#"no epoch, offset 0 [true,true,true,[1,2,3,"live"]]
no epoch [true,true,true,[3,"live","live"]]
foreign epoch [true,false,false,["live"]]
gap [true,false,false,["live"]]
getState [2,true]
history without epoch [3,"live","live","live"]
top is the last message true
large history [40,0,39]
large history, reversed [30,39,10]
large recovery [true,41]
"#;
    run_scenario(
        Cluster::reserve(3).with_rules(rules),
        "rooms",
        &[],
        expected,
    );
}

#[test]
fn a_personal_channel_message_is_not_redelivered_to_the_next_tab() {
    let expected = r#"first tab ["waiting","second","end"]
second tab ["end"]
from another server [true,false,["still waiting","end"]]
next tab ["end"]
"#;
    run_scenario(Cluster::reserve(3), "inbox", &[], expected);
}

#[test]
fn quiet_channels_are_recovered_after_their_first_position_has_expired() {
    let ages = "--inbox-age 3s --room-age 3s --dedupe-window 2s --request-timeout 1s";
    let cluster = Cluster::reserve(1).with(&ages.split(' ').collect::<Vec<_>>());
    run_scenario(cluster, "quiet", &[], "not recovered []\n");
}

#[test]
fn the_sdk_fetches_a_new_token_after_refreshing_with_an_expired_one() {
    let token = |seconds_ago, left| {
        let claims = json!({"sub": "alice", "exp": issuer::now() - seconds_ago + left});
        issuer::sign_with_secret(SECRET, &claims)
    };
    let tokens = [token(0, 600), token(600, 0)];
    let cluster = accepting_tokens(Cluster::reserve(1));
    let arguments = tokens.each_ref().map(String::as_str);
    run_scenario(
        cluster,
        "refresh",
        &arguments,
        "connecting 3005\nconnected again\n",
    );
}

#[test]
fn subscription_callbacks_run_concurrently_and_include_their_data() {
    let [backend, ..] = free_addresses(Ipv4Addr::LOCALHOST.into());
    let cluster = accepting_tokens(Cluster::reserve(1));
    let secret = cluster.write_rules("").with_file_name("webhook-secret");
    fs::write(&secret, SECRET).expect("the directory is writable");
    let url = format!("http://{backend}/");
    let secret = secret.display().to_string();
    let cluster = cluster
        .with_rules("[[room]]\nname = \"*\"\njoin = \"backend\"\n")
        .with(&["--access-url", &url, "--webhook-secret-file", &secret]);
    let port = backend.port().to_string();
    let token = signed(json!({"sub": "alice"}));
    let expected = "subscribed 29\nrejected [\"room7\"]\nrenewed with data true\n";
    run_scenario(cluster, "backend", &[&port, &token], expected);
}
