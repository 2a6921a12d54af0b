//! Client handshakes, which a node accepts, redirects or rejects, and owner lookup with `/locate`.

mod locating;
mod redirecting;
mod rejecting;

use std::net::SocketAddr;

use ringpost_testkit::Cluster;
use ringpost_testkit::client::KEY;

/// Picks a user, and returns the index of a node that does not own it, the owner's index, and the
/// user.
fn remote_user(cluster: &Cluster) -> (usize, usize, String) {
    let user = cluster.user_of(1, "u");
    (0, 1, user)
}

#[track_caller]
fn assert_is_owners_url(url: &str, owner: SocketAddr, user: &str) {
    let query = url.strip_prefix(&format!("ws://{owner}/ws?"));
    let query = query.unwrap_or_else(|| panic!("{url} does not point to {owner}"));
    let parameters: Vec<_> = query.split('&').collect();
    assert!(parameters.contains(&"hop=1"), "{url}");
    let user = format!("user={user}");
    assert!(parameters.contains(&user.as_str()), "{url}");
    assert!(!query.contains("redirect="), "{url}");
}

/// Returns a valid handshake request for alice, which tests then corrupt.
fn upgrade(cluster: &Cluster, at: usize) -> String {
    format!(
        "GET /ws?user=alice&hop=1 HTTP/1.1\r\nHost: {}\r\nConnection: Upgrade\r\n\
         Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {KEY}\r\n\r\n",
        cluster.nodes[at].listen
    )
}
