//! Client-to-client messaging, mostly with transient (`qos` 0) messages, and the receipts that
//! senders get.

mod delivery;
mod failures;
mod presence;
mod redirects;
mod replies;

use std::time::Duration;

use ringpost_testkit::{Client, Cluster};

/// Upper bound on the wait for a receipt, even when nodes fail.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(20);

/// Upper bound on the time it takes to detect a crashed node.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens a session on node `index`, even if another node owns the user.
#[track_caller]
fn session_at(cluster: &Cluster, index: usize, user: &str) -> Client {
    let url = format!("{}&redirect=never", cluster.nodes[index].url(user));
    let mut client = Client::connect(&url).expect("the handshake succeeds");
    let welcome = client.expect("welcome");
    assert_eq!(welcome["node"], cluster.nodes[index].id.as_str());
    client
}
