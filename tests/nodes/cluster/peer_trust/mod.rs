//! Which peers a node accepts, on clusters of real processes.

mod certificates;
mod files;
mod floods;
mod links;
mod networks;
mod peer;
mod rolling;
mod secrets;
mod strangers;
mod talk;

use std::time::Duration;

use ringpost_testkit::{Cluster, Node, holds_for};

/// In this time nodes try several times to reach each other.
const A_WHILE: Duration = Duration::from_secs(2);

/// Returns the ids in a node's list of members.
fn members(node: &Node) -> Vec<String> {
    let view = node.view().expect("the node answers");
    let members = view.0["members"]
        .as_array()
        .expect("`members` is an array")
        .iter();
    let ids = members.map(|member| {
        member["id"]
            .as_str()
            .expect("a member has an id")
            .to_owned()
    });
    ids.collect()
}

/// Asserts that this node and the others do not accept each other as members.
#[track_caller]
fn assert_apart(cluster: &Cluster, stranger: usize) {
    let id = &cluster.nodes[stranger].id;
    holds_for(
        A_WHILE,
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
