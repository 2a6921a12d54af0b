//! Peer authentication, and the peer port's defenses against misbehaving or hostile peers.

mod certificates;
mod files;
mod floods;
mod links;
mod networks;
mod peer;
mod rotation;
mod secrets;
mod traffic;
mod unauthenticated;

use std::time::Duration;

use ringpost_testkit::{Cluster, Node, holds_for};

/// Long enough for nodes to make several connection attempts.
const OBSERVATION_TIME: Duration = Duration::from_secs(2);

/// Returns the IDs in a node's member list.
fn members(node: &Node) -> Vec<String> {
    let view = node.view().expect("the node responds");
    let members = view.0["members"]
        .as_array()
        .expect("`members` is an array")
        .iter();
    let ids = members.map(|member| {
        member["id"]
            .as_str()
            .expect("a member has an ID")
            .to_owned()
    });
    ids.collect()
}

/// Asserts that the node at index `outsider` and the other nodes never list each other as members.
#[track_caller]
fn assert_apart(cluster: &Cluster, outsider: usize) {
    let id = &cluster.nodes[outsider].id;
    holds_for(
        OBSERVATION_TIME,
        &format!("{id} and the other nodes do not see each other"),
        || {
            cluster.running().all(|node| {
                let members = members(node);
                if node.id == *id {
                    members == [id.clone()]
                } else {
                    !members.contains(id)
                }
            })
        },
    );
}
