//! Tests for `ringpost dev`.

use std::fs;
use std::process::{Command, Stdio};

use ringpost_testkit::node::partitions;
use ringpost_testkit::process::lines;
use ringpost_testkit::{Client, Cluster, Handshake, KillOnDrop};
use serde_json::json;

/// Runs `script` in the cluster's directory, on the addresses of its first node.
fn run(cluster: &Cluster, script: &str) -> KillOnDrop {
    let node = &cluster.nodes[0];
    let script = script.replacen("ringpost", "exec \"$0\"", 1);
    let mut command = Command::new("sh");
    command.args(["-c", &script, &node.binary]);
    command.current_dir(&cluster.directory);
    command.env("RINGPOST_LISTEN", node.listen.to_string());
    command.env("RINGPOST_PEER_LISTEN", node.peer.to_string());
    command.env("RINGPOST_ADMIN_LISTEN", node.admin.to_string());
    command.env("RINGPOST_PARTITIONS", partitions().count().to_string());
    command.stdin(Stdio::null()).stdout(Stdio::piped());
    command.stderr(fs::File::create(&node.log).expect("a new file"));
    KillOnDrop(command.spawn().expect("the shell starts"))
}

/// Returns the output up to the first line that contains `end`.
fn output_until(process: &mut KillOnDrop, end: &str) -> Vec<String> {
    let mut output = Vec::new();
    for line in lines(process.0.stdout.take().expect("a pipe")) {
        output.push(line);
        if output.last().is_some_and(|line| line.contains(end)) {
            return output;
        }
    }
    panic!("{end:?} is not in {output:?}");
}

/// Signs a token for bob with HS256.
fn token(secret: &[u8]) -> String {
    use aws_lc_rs::hmac;
    use base64::Engine as _;

    let encode = |bytes: &[u8]| base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(bytes);
    let claims = json!({"sub": "bob", "exp": 4_000_000_000_u64}).to_string();
    let signed = [br#"{"alg":"HS256"}"#, claims.as_bytes()]
        .map(encode)
        .join(".");
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
    let signature = encode(hmac::sign(&key, signed.as_bytes()).as_ref());
    format!("{signed}.{signature}")
}

#[test]
fn dev_needs_no_setup_and_prints_the_equivalent_command() {
    let cluster = Cluster::reserve(1);
    let node = &cluster.nodes[0];
    let mut dev = run(&cluster, "ringpost dev --sync always");
    let banner = output_until(&mut dev, "ringpost serve");
    for address in [node.listen, node.admin] {
        assert!(banner.concat().contains(&address.to_string()), "{banner:?}");
    }
    node.wait_ready();
    let files = cluster.directory.join(".ringpost");
    assert!(files.join("archive.sqlite").is_file());
    assert_eq!(fs::read(files.join(".gitignore")).unwrap(), b"*\n");

    let from = |origin| {
        let handshake = Handshake::to(&node.url("alice")).header("Origin", origin);
        handshake.connect().err().map(|response| response.status)
    };
    assert_eq!(from("http://localhost:5173"), None);
    assert_eq!(from("http://evil.example"), Some(403));
    let with_token = |token: &str| format!("ws://{}/ws?token={token}", node.listen);
    let forged = Client::connect(&(with_token(&token(&[0; 32])) + "&user=bob"));
    assert_eq!(forged.err().map(|response| response.status), Some(401));
    let (mut alice, _) = Client::welcomed(&node.url("alice"));
    alice.store_accepted("bob", "m", "1");

    let valid = token(&fs::read(files.join("jwt-secret")).unwrap());
    drop(dev);
    let mut serve = run(&cluster, banner.last().unwrap());
    output_until(&mut serve, r#""ready":true"#);
    node.wait_ready();
    let (mut bob, _) = Client::welcomed(&with_token(&valid));
    bob.expect_messages(&["m"]);
}

#[test]
fn dev_listens_only_on_loopback() {
    let cluster = Cluster::reserve(1);
    let mut dev = run(&cluster, "ringpost dev --listen 0.0.0.0:0 --redirect never");
    assert_eq!(dev.0.wait().unwrap().code(), Some(2));
    let log = cluster.nodes[0].log_text();
    assert!(log.contains("use a loopback address"), "{log}");
}
