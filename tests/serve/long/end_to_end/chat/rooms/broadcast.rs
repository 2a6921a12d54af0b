//! Broadcasts: messages addressed to `everyone`.

use ringpost_testkit::client::outcome;
use ringpost_testkit::stored::RECEIPT_TIMEOUT;
use ringpost_testkit::{Client, Cluster, http};
use serde_json::{Value, json};

use super::{assert_no_message, expect_messages, session_at};

fn to_everyone(id: &str) -> Value {
    json!({"type":"send","id":id,"to":"everyone","body":{"n":1}})
}

/// Opens sessions on every node, two of them for the same user.
fn sessions(cluster: &Cluster) -> Vec<Client> {
    let users = [(0, "ann"), (1, "bob"), (2, "cyd"), (1, "ann"), (2, "dan")];
    let sessions = users.map(|(index, user)| session_at(cluster, index, user));
    sessions.into()
}

#[track_caller]
fn expect_everywhere(sessions: &mut [Client], from: &str, id: &str) {
    for session in sessions {
        let message = expect_messages(session, &[id]).remove(0);
        assert_eq!(message["stream"], "everyone", "{message}");
        assert_eq!(message["to"], "everyone", "{message}");
        assert_eq!(message["from"], from, "{message}");
        assert_eq!(message["body"], json!({"n":1}), "{message}");
        assert!(message.get("offset").is_none(), "{message}");
        assert_no_message(session);
    }
}

#[test]
fn only_backends_may_broadcast_by_default() {
    let cluster = Cluster::of(3, &[]);
    let mut sessions = sessions(&cluster);
    sessions[0].send_json(&to_everyone("m1"));
    let receipt = sessions[0].reply_to("m1", RECEIPT_TIMEOUT);
    assert_eq!(outcome(&receipt), "not_allowed", "{receipt}");
    for node in &cluster.nodes {
        let id = format!("backend-{}", node.id);
        let message = json!({"from":"shop","id":id,"to":"everyone","body":{"n":1}}).to_string();
        let headers = [("Content-Type", "application/json")];
        let call = ("POST", "/v1/send");
        let response =
            http::call(node.admin, call, &headers, message.as_bytes()).expect("a response");
        let sent = json!({"type":"receipt","id":id,"status":"sent"});
        assert_eq!((response.status, response.json()), (200, sent));
        expect_everywhere(&mut sessions, "shop", &id);
    }
}

#[test]
fn clients_that_may_broadcast_reach_every_session_from_any_node() {
    let cluster = Cluster::of(3, &["--clients-may-broadcast"]);
    let mut sessions = sessions(&cluster);
    for index in [0, 1, 2] {
        let from = ["ann", "bob", "cyd"][index];
        let id = format!("m{index}");
        sessions[index].send_json(&to_everyone(&id));
        let receipt = sessions[index].reply_to(&id, RECEIPT_TIMEOUT);
        assert_eq!(outcome(&receipt), "sent", "{receipt}");
        expect_everywhere(&mut sessions, from, &id);
    }
    let mut stored = to_everyone("kept");
    stored["qos"] = json!(1);
    sessions[0].send_json(&stored);
    assert_eq!(
        outcome(&sessions[0].reply_to("kept", RECEIPT_TIMEOUT)),
        "bad_request"
    );
}
