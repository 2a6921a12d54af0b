//! Files of secrets, keys and rules as people keep them, and their rotation.

use std::fs;
use std::process::Command;

use ringpost_testkit::issuer::{Issuer, sign_with_secret};
use ringpost_testkit::node::binary;
use ringpost_testkit::{Client, Cluster, Handshake, Node, TIMEOUT, http, wait_until};
use serde_json::{Value, json};

use super::write_file;

const OLD: &str = "old-0123456789abcdef0123456789abcdef";
const NEW: &str = "new-0123456789abcdef0123456789abcdef";
const HEADER: &str = "# This file is generated. Local changes will be lost.";

/// Returns a file as a configuration tool on Windows would write it.
fn decorated(line: &str) -> String {
    format!("\u{feff}{HEADER}\r\n\r\n  {line} \r\n  # retired in May\r\n")
}

/// Returns a session, or the body of the 401 response.
fn log_in(node: &Node, token: &str) -> Result<Client, String> {
    let url = format!("ws://{}/ws", node.listen);
    let handshake = Handshake::to(&url).header("Authorization", &format!("Bearer {token}"));
    let mut client = handshake.connect().map_err(|response| {
        assert_eq!(response.status, 401, "{response:?}");
        response.text()
    })?;
    client.expect("welcome");
    Ok(client)
}

fn token(secret: &str) -> String {
    sign_with_secret(secret, &json!({"sub": "ann"}))
}

/// Replaces a file, and waits until the node has loaded or rejected it. Returns whether it is in
/// use.
fn reload(node: &Node, file: &str, text: &str) -> bool {
    let counts =
        || ["reloads", "reload_errors"].map(|it| node.metric(&format!("ringpost_key_{it}_total")));
    let before = counts();
    let new = format!("{file}.new");
    fs::write(&new, text).unwrap();
    fs::rename(new, file).unwrap();
    wait_until(TIMEOUT, "the file is read", || counts() != before);
    counts()[0] > before[0]
}

#[test]
fn a_comment_is_no_cluster_secret() {
    let mut cluster = Cluster::reserve(3).with_seeds(2);
    let staging = format!("\u{feff}{HEADER}\r\n{NEW}\r\n");
    let texts = [decorated(OLD), OLD.to_owned(), staging];
    for (index, text) in texts.iter().enumerate() {
        let file = write_file(&cluster, &format!("secret-{index}"), text);
        let args = &mut cluster.nodes[index].args;
        args.extend(["--cluster-secret-file".to_owned(), file]);
    }
    cluster.start_in_order(&[0, 1]);
    cluster.wait_settled(3 * TIMEOUT);
    cluster.nodes[2].start();
    cluster.nodes[2].wait_for_log("a TLS handshake with a peer failed");
    let view = cluster.nodes[0].view().unwrap().0;
    assert_eq!(view["members"].as_array().unwrap().len(), 2, "{view}");
}

#[test]
fn a_comment_is_no_api_key_for_a_node_or_a_command() {
    let cluster = Cluster::reserve(1);
    let keys = format!("\u{feff}#{OLD}\n{NEW} read-only # dashboard\n");
    let file = write_file(&cluster, "keys", &keys);
    let mut cluster = cluster.with(&["--api-keys-file", &file]);
    cluster.start_in_order(&[0]);
    let admin = cluster.nodes[0].admin;
    let status = |key: &str| {
        let bearer = format!("Bearer {key}");
        let headers = [("Authorization", &*bearer)];
        http::get_with(admin, "/metrics", &headers).unwrap().status
    };
    assert_eq!([NEW, OLD, &format!("#{OLD}")].map(status), [200, 401, 401]);
    let mut command = Command::new(binary());
    command.args([
        "config",
        "--api-key-file",
        &file,
        "--node",
        &admin.to_string(),
    ]);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn token_secrets_and_keys_are_read_without_their_comments() {
    let cluster = Cluster::reserve(1);
    let issuer = Issuer::new("k");
    let jwks = json!({"keys": [issuer.jwk()]}).to_string();
    let keys = write_file(&cluster, "keys", &decorated(&jwks));
    let secret = write_file(&cluster, "secret", &decorated(OLD));
    let flags = ["--jwt-keys", &keys, "--jwt-secret-file", &secret];
    let cluster = cluster.with(&flags).started();
    let accepts = |token: String| log_in(&cluster.nodes[0], &token).is_ok();
    let tokens = [token(OLD), issuer.token("ann", 600), token(HEADER)];
    assert_eq!(tokens.map(accepts), [true, true, false]);
}

#[test]
fn a_token_with_an_audience_opens_or_refreshes_no_session_unless_it_is_configured() {
    let cluster = Cluster::reserve(1);
    let secret = write_file(&cluster, "secret", OLD);
    let cluster = cluster.with(&["--jwt-secret-file", &secret]).started();
    let node = &cluster.nodes[0];
    let foreign = sign_with_secret(OLD, &json!({"sub": "ann", "aud": "billing"}));
    let error = log_in(node, &foreign).err().unwrap();
    assert!(error.contains("set --jwt-audience"), "{error}");
    let mut ann = log_in(node, &token(OLD)).unwrap();
    let reply = ann.request(&json!({"type": "auth", "id": "t", "token": foreign}));
    assert!(reply.to_string().contains("set --jwt-audience"), "{reply}");
}

#[test]
fn an_emptied_rules_file_keeps_the_old_rules_until_it_says_that_there_are_none() {
    let cluster = Cluster::reserve(1);
    let issuer = Issuer::new("k");
    let jwks = json!({"keys": [issuer.jwk()]}).to_string();
    let keys = write_file(&cluster, "keys", &jwks);
    let rules = "\u{feff}[[room]]\r\nname = 'staff'\r\njoin = 'nobody'\r\n";
    let rules = write_file(&cluster, "rules", rules);
    let cluster = cluster
        .with(&["--jwt-keys", &keys, "--access", &rules])
        .started();
    let node = &cluster.nodes[0];
    let mut ann = log_in(node, &issuer.token("ann", 600)).unwrap();
    let mut join =
        || -> Value { ann.request(&json!({"type": "join", "id": "j", "room": "staff"})) };
    for text in ["", "\u{feff}# generated\n\n"] {
        assert!(!reload(node, &rules, text), "{text:?}");
        assert_eq!(join()["error"]["code"], "not_allowed");
        assert_eq!(node.metric("ringpost_key_files_unusable"), 1);
    }
    node.wait_for_log("write `room = []`");
    assert!(reload(node, &rules, "room = []"));
    assert_eq!(join()["status"], "joined");
}

#[test]
fn a_token_secret_is_rotated_node_by_node_without_rejecting_a_token_in_use() {
    let mut cluster = Cluster::reserve(2).with(&["--redirect", "never"]);
    let files = [0, 1]
        .map(|node| [0, 1].map(|slot| write_file(&cluster, &format!("jwt-{node}-{slot}"), OLD)));
    for (node, files) in cluster.nodes.iter_mut().zip(&files) {
        node.args
            .push(format!("--jwt-secret-file={}", files.join(",")));
    }
    let cluster = cluster.started();
    let accepted_by = |secret| {
        let accepts = |node: &&Node| log_in(node, &token(secret)).is_ok();
        cluster.running().filter(accepts).count()
    };
    // Appending the new secret, as one would for the cluster secret, is refused.
    assert!(!reload(
        &cluster.nodes[0],
        &files[0][0],
        &format!("{OLD}\n{NEW}\n")
    ));
    assert_eq!([OLD, NEW].map(accepted_by), [2, 0]);
    for (slot, in_use) in [(0, OLD), (1, NEW)] {
        for (node, files) in cluster.nodes.iter().zip(&files) {
            assert!(reload(node, &files[slot], NEW));
            assert_eq!(accepted_by(in_use), 2);
        }
    }
    assert_eq!(accepted_by(OLD), 0);
}
