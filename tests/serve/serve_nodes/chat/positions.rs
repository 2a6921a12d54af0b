//! An inbox message is acknowledged only after it was delivered, whatever position a client
//! presents.

use ringpost_testkit::stored::Position;
use ringpost_testkit::{Client, Cluster, Node, TIMEOUT, scaled, wait_until};
use serde_json::{Value, json};

fn post(node: &Node, id: &str) {
    let message = json!({"from": "shop", "to": {"user": "bob"}, "id": id, "body": 1});
    let receipt = node.call_admin("POST", "/v1/send", &message.to_string());
    assert_eq!(receipt["status"], "accepted", "{receipt}");
}

fn post_spam(node: &Node) {
    let spam = json!({"from": "eve", "to": {"user": "bob"}, "id": "spam", "body": 1});
    node.call_admin("POST", "/v1/send", &spam.to_string());
}

/// Leaves one unread message.
fn remove_spam(node: &Node) {
    node.call_admin("DELETE", "/v1/users/eve/sent", "");
    wait_for_unread(node, 1);
}

/// Returns the position of bob's last message, without delivering anything to him.
fn last_position(node: &Node) -> Position {
    let page = node.call_admin("GET", "/v1/users/bob/messages?limit=1", "");
    Position::of(&page["messages"][0])
}

fn resume(node: &Node, at: &Position) -> (Client, Value) {
    Client::welcomed(&(node.url("bob") + &at.query()))
}

fn wait_for_unread(node: &Node, count: usize) {
    wait_until(scaled(TIMEOUT), &format!("{count} are unread"), || {
        node.call_admin("GET", "/v1/users/bob", "")["inbox"]["waiting"] == count
    });
}

/// Starts a new epoch, whose owner does not know what has been delivered.
fn restart(cluster: &mut Cluster) {
    cluster.drain(&[0], scaled(TIMEOUT));
    cluster.start_in_order(&[0]);
    cluster.wait_settled(scaled(TIMEOUT));
}

#[test]
fn a_position_that_the_user_never_received_skips_nothing() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    post(node, "1");
    post(node, "2");

    let (mut bob, welcome) = resume(node, &last_position(node));
    assert_eq!(welcome["recovered"], false);
    let received = bob.expect_messages(&["1", "2"]);
    bob.close();

    // The same position counts once he has received it, even without an acknowledgment.
    let (mut bob, welcome) = resume(node, &Position::of(&received[1]));
    assert_eq!(welcome["recovered"], true);
    post(node, "3");
    bob.expect_messages(&["3"]);
}

#[test]
fn a_position_stays_valid_across_restarts_without_acknowledgments() {
    let mut cluster = Cluster::reserve(1).with_disks("always").started();
    post(&cluster.nodes[0], "1");
    let (mut bob, _) = Client::welcomed(&cluster.nodes[0].url("bob"));
    let mut at = Position::of(&bob.expect_messages(&["1"])[0]);
    bob.close();
    for _ in 0..2 {
        restart(&mut cluster);
        let (mut bob, welcome) = resume(&cluster.nodes[0], &at);
        assert_eq!(welcome["recovered"], true);
        bob.assert_quiet_and_alive();
        bob.close();
        at = Position::of(&welcome);
    }

    let node = &cluster.nodes[0];
    let (mut bob, _) = resume(node, &at);
    bob.send_json(&at.ack());
    wait_for_unread(node, 0);
}

#[test]
fn a_new_owner_honors_a_welcome_that_followed_an_unacknowledged_edit() {
    let mut cluster = Cluster::reserve(1).with_disks("always").started();
    let node = &cluster.nodes[0];
    post(node, "1");
    let (mut bob, _) = Client::welcomed(&node.url("bob"));
    let received = Position::of(&bob.expect_messages(&["1"])[0]);
    bob.send_json(&received.ack());
    wait_for_unread(node, 0);
    let edit = json!({"type": "edit", "from": "shop", "to": {"user": "bob"}, "id": "e",
                      "target": "1", "body": 2});
    node.call_admin("POST", "/v1/send", &edit.to_string());
    let at = Position::of(&bob.expect("changed"));
    bob.close();
    // This takes the partition past the edit.
    node.call_admin("DELETE", "/v1/users/bob/sent", "");
    let (bob, welcome) = resume(node, &at);
    bob.close();

    restart(&mut cluster);
    let (mut bob, welcome) = resume(&cluster.nodes[0], &Position::of(&welcome));
    assert_eq!(welcome["recovered"], true);
    bob.assert_quiet_and_alive();
}

#[test]
fn a_new_owner_honors_the_position_of_a_removed_message() {
    let mut cluster = Cluster::reserve(1).with_disks("always").started();
    let node = &cluster.nodes[0];
    post(node, "1");
    post_spam(node);
    let (mut bob, _) = Client::welcomed(&node.url("bob"));
    let at = Position::of(&bob.expect_messages(&["1", "spam"])[1]);
    bob.close();
    remove_spam(node);
    restart(&mut cluster);
    let node = &cluster.nodes[0];
    post(node, "2");

    let (mut bob, welcome) = resume(node, &at);
    assert_eq!(welcome["recovered"], true);
    bob.expect_messages(&["2"]);
}

#[test]
fn a_gap_is_reported_only_once() {
    let mut cluster = Cluster::reserve(1).with_disks("always").started();
    let node = &cluster.nodes[0];
    post(node, "1");
    let (mut bob, _) = Client::welcomed(&node.url("bob"));
    let at = Position::of(&bob.expect_messages(&["1"])[0]);
    bob.close();
    post_spam(node);
    remove_spam(node);
    let (bob, welcome) = resume(node, &at);
    assert_eq!(welcome["recovered"], false);
    bob.close();

    restart(&mut cluster);
    let (mut bob, welcome) = resume(&cluster.nodes[0], &Position::of(&welcome));
    assert_eq!(welcome["recovered"], true);
    bob.assert_quiet_and_alive();
}
