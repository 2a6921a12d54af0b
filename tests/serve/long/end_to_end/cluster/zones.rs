//! Zone-aware replica placement, the loss of a whole zone, and the warning about unbalanced zones.

use ringpost_testkit::node::run;
use ringpost_testkit::{Client, Cluster, Node, Signal, TIMEOUT, scaled, wait_until};

/// Starts one node per entry of `zones`. An empty name means no zone.
fn cluster_in(zones: &[&str]) -> Cluster {
    let mut cluster = Cluster::reserve(zones.len());
    for (node, zone) in cluster.nodes.iter_mut().zip(zones) {
        node.args.push(format!("--zone={zone}"));
    }
    cluster.started()
}

fn status(node: &Node) -> String {
    let (text, has_succeeded) = run(&["status", "--node", &format!("http://{}", node.admin)]);
    assert!(has_succeeded, "{text}");
    text
}

#[test]
fn nothing_is_lost_when_a_whole_zone_fails() {
    // A third zone is needed for a quorum to survive.
    let mut cluster = cluster_in(&["a", "a", "b", "b", "c"]);
    // Without zone awareness, a tenth of these inboxes would have both replicas in zone a.
    let users: Vec<String> = (0..100).map(|number| format!("user{number}")).collect();
    let url = cluster.nodes[2].url("sender") + "&redirect=never";
    let (mut sender, _) = Client::welcomed(&url);
    for user in &users {
        assert_eq!(sender.store_accepted(user, user, "1"), 2);
    }
    for node in &mut cluster.nodes[..2] {
        node.signal(Signal::Kill);
    }
    for id in ["n1", "n2"] {
        cluster.wait_down(id, scaled(TIMEOUT));
    }
    cluster.wait_settled(scaled(3 * TIMEOUT));
    for user in &users {
        let (mut reader, _) = Client::welcomed(&cluster.nodes[cluster.owner(user)].url(user));
        reader.expect_messages(&[user]);
    }
    assert_eq!(sender.store_accepted("late", "late", "1"), 2);
}

#[test]
fn unbalanced_zones_cause_a_warning_until_a_restart_fixes_them() {
    let mut cluster = cluster_in(&["a", "b", ""]);
    let owners = |cluster: &Cluster| -> Vec<usize> {
        let users = (0..50).map(|number| format!("user{number}"));
        users.map(|user| cluster.owner(&user)).collect()
    };
    let before = owners(&cluster);
    for (zone, warning) in [
        ("a", "1 of 3 nodes have no --zone, such as n3"),
        ("c", "zone a has a total weight of 2, but zone b only 1"),
    ] {
        cluster.nodes[0].wait_for_log(warning);
        assert!(status(&cluster.nodes[0]).contains(warning));
        let third = &mut cluster.nodes[2];
        third.signal(Signal::Kill);
        *third.args.last_mut().expect("the zone flag") = format!("--zone={zone}");
        third.start();
        cluster.wait_settled(scaled(3 * TIMEOUT));
    }
    cluster.nodes[0].wait_for_log("the zones are even again");
    let view = cluster.nodes[0].view().expect("the node responds").0;
    let zones = [0, 1, 2].map(|index| &view["members"][index]["zone"]);
    assert_eq!(zones, ["a", "b", "c"]);
    let text = status(&cluster.nodes[0]);
    assert!(text.contains("ZONE") && !text.contains("warning"), "{text}");
    wait_until(TIMEOUT, "the original owners are back", || {
        owners(&cluster) == before
    });
}
