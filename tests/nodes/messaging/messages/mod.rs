//! Messages between clients on clusters of real processes, mostly with `qos` 0, and the outcomes that senders get.

mod delivering;
mod failing;
mod moving;
mod presence;
mod replying;

use std::time::Duration;

use ringpost_testkit::{Client, Cluster};

/// Maximum time until a sender gets an outcome, even if nodes fail.
const RECEIPT: Duration = Duration::from_secs(20);

/// Maximum time until the other nodes notice that a node is dead.
const DETECTED: Duration = Duration::from_secs(5);

/// Opens a session at this node, even if another node owns the user.
#[track_caller]
fn session_at(cluster: &Cluster, index: usize, user: &str) -> Client {
    let url = format!("{}&redirect=never", cluster.nodes[index].url(user));
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    let welcome = client.expect("welcome");
    assert_eq!(welcome["node"], cluster.nodes[index].id.as_str());
    client
}
