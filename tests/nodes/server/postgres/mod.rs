//! Nodes with a real PostgreSQL.

mod archive;
mod changes;
mod connecting;
mod failover;
mod faults;
mod outbox;
mod partitions;
mod reactions;
mod survival;

use ringpost_testkit::{Client, Cluster};
use serde_json::{Value, json};

use crate::docs::markdown::read;

/// Returns a message of a backend to a user.
fn message(user: &str, id: &str) -> Value {
    json!({"from": "shop", "to": {"user": user}, "id": id, "body": id})
}

fn connect(cluster: &Cluster, user: &str) -> Client {
    Client::welcomed(&cluster.nodes[0].url(user)).0
}

/// Returns the text of the block with `file=NAME` in a document.
fn documented(document: &str, name: &str) -> String {
    let mut blocks = read(document).blocks.into_iter();
    let block = blocks.find(|block| block.value("file") == Some(name));
    block.expect("the document has the file").text
}
