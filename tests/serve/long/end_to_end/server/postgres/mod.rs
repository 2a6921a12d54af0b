//! The archive and the outbox, tested against a real PostgreSQL server.

mod archive;
mod certificates;
mod changes;
mod connection;
mod failover;
mod faults;
mod formats;
mod hosts;
mod migrations;
mod outbox;
mod partitions;
mod passivation;
mod reactions;
mod survival;

use ringpost_testkit::{Client, Cluster, Node, TIMEOUT, http, wait_until};
use serde_json::{Value, json};

use crate::docs::markdown::read;

/// Builds a backend message addressed to `user`.
fn message(user: &str, id: &str) -> Value {
    json!({"from": "shop", "to": {"user": user}, "id": id, "body": id})
}

fn connect(cluster: &Cluster, user: &str) -> Client {
    Client::welcomed(&cluster.nodes[0].url(user)).0
}

/// Requests a removal once, and returns whether it has succeeded.
fn try_remove(node: &Node, target: &str) -> bool {
    let response = http::call(node.admin, ("DELETE", target), &[], b"");
    response.is_ok_and(|response| response.status == 200)
}

/// Retries a removal until it succeeds.
#[track_caller]
fn remove(node: &Node, target: &str) {
    wait_until(6 * TIMEOUT, "the removal succeeds", || {
        try_remove(node, target)
    });
}

/// Returns the code block marked `file=NAME` in a documentation page.
fn documented(document: &str, name: &str) -> String {
    let mut blocks = read(document).blocks.into_iter();
    let block = blocks.find(|block| block.value("file") == Some(name));
    block
        .expect("the page has a block with that file name")
        .text
}
