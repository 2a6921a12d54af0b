//! One quick pass through each feature whose other tests are too slow for `cargo test`, and so are
//! in `tests/serve/long/`.

// Clippy allows `unwrap` in test functions, but not in their helpers.
#![allow(clippy::unwrap_used)]

mod backups;
mod chat;
mod credentials;
mod import;
mod integrations;
mod operations;
mod security;

use std::fs;

use ringpost_testkit::{Client, Cluster, Node};

/// Connects as `user`, following any redirect, and reads the welcome.
fn session(node: &Node, user: &str) -> Client {
    let mut client = Client::connect_following(&node.url(user));
    client.expect("welcome");
    client
}

/// Writes a file into the cluster's directory, and returns its path.
fn write_file(cluster: &Cluster, name: &str, text: &str) -> String {
    let path = cluster.directory.join(name);
    fs::write(&path, text).unwrap();
    path.display().to_string()
}
