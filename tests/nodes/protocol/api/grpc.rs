//! The gRPC API, which shares the admin port with the HTTP API.

use std::time::{Duration, Instant};

use ringpost::api::api_client::ApiClient;
use ringpost::api::{self, SendBatchRequest, SendRequest};
use ringpost_testkit::{Cluster, Node, Signal, TIMEOUT, wait_until, within};
use serde_json::json;
use tokio::runtime::Runtime;
use tonic::Code;
use tonic::transport::Channel;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::{GRACE, message, send, session_at};

fn runtime() -> Runtime {
    Runtime::new().expect("a runtime")
}

pub async fn channel(node: &Node) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{}", node.admin));
    let endpoint = endpoint.expect("a URL").timeout(Duration::from_secs(20));
    endpoint.connect().await.expect("the node listens")
}

/// Builds a message from `shop` to the user `to`.
pub fn request(to: &str, id: &str, body: &str) -> SendRequest {
    SendRequest {
        from: "shop".to_owned(),
        to: Some(api::Target {
            to: Some(api::target::To::User(to.to_owned())),
        }),
        id: id.to_owned(),
        body: body.to_owned().into(),
        ..SendRequest::default()
    }
}

#[test]
fn grpc_sends_messages_and_returns_receipts_like_http() {
    let cluster = Cluster::of(3, &[]);
    let bob = cluster.user_of(1, "bob");
    let mut session = session_at(&cluster, 2, &bob).0;
    runtime().block_on(async {
        for (index, node) in cluster.nodes.iter().enumerate() {
            let mut client = ApiClient::new(channel(node).await);
            let id = format!("m{index}");
            let stored = request(&bob, &id, "{ \"n\" : 1.0 }");
            let receipt = client.send(stored).await.expect("a receipt").into_inner();
            assert_eq!(
                (&receipt.id, receipt.status()),
                (&id, api::Status::Accepted)
            );
            assert_eq!((receipt.copies, receipt.duplicate), (2, false));
            let transient = SendRequest {
                qos: api::Qos::AtMostOnce.into(),
                ..request(&bob, "now", "1")
            };
            let receipt = client
                .send(transient)
                .await
                .expect("a receipt")
                .into_inner();
            assert_eq!(receipt.status(), api::Status::Sent);
        }
    });
    let text = session.text(TIMEOUT).expect("a message");
    assert!(text.contains("\"body\":{ \"n\" : 1.0 },"), "{text}");
    // A retry over HTTP is deduplicated against the gRPC send.
    let (_, receipt) = send(&cluster.nodes[0], &message("shop", &bob, "m2", &1.into()));
    assert_eq!(receipt["duplicate"], true, "{receipt}");
}

#[test]
fn a_batch_returns_one_receipt_per_recipient() {
    let cluster = Cluster::of(1, &[]);
    let to_users = |users: &[&str]| {
        let users = users.iter().map(ToString::to_string).collect();
        let to = Some(api::target::To::Users(api::Users { users }));
        SendRequest {
            to: Some(api::Target { to }),
            ..request("", "m", "1")
        }
    };
    runtime().block_on(async {
        let mut client = ApiClient::new(channel(&cluster.nodes[0]).await);
        let single = client.send(to_users(&["ann"])).await.expect("a receipt");
        assert_eq!(
            single.into_inner().error.expect("an error").code,
            "bad_request"
        );
        let messages = vec![to_users(&["ann"; 600]), to_users(&["bob"; 401])];
        let rejected = client.send_batch(SendBatchRequest { messages }).await;
        assert_eq!(
            rejected.expect_err("too many").code(),
            Code::ResourceExhausted
        );
        let messages = vec![to_users(&["ann", "", "bob"]), request("bob", "m", "1")];
        let sent = client.send_batch(SendBatchRequest { messages }).await;
        let receipts = sent.expect("receipts").into_inner().receipts;
        let outcomes = receipts
            .iter()
            .map(|receipt| (receipt.status(), receipt.duplicate));
        let accepted = api::Status::Accepted;
        let failed = api::Status::Failed;
        let expected = [
            (accepted, false),
            (failed, false),
            (accepted, false),
            (accepted, true),
        ];
        assert_eq!(outcomes.collect::<Vec<_>>(), expected);
    });
}

#[test]
fn batch_receipts_are_in_request_order() {
    let cluster = Cluster::of(2, &[]);
    let users = [0, 1].map(|index| cluster.user_of(index, "u"));
    let mut messages: Vec<_> = (0..100)
        .map(|n| request(&users[n % 2], &format!("m{n}"), &n.to_string()))
        .collect();
    messages[7].body = "{".into();
    messages[8].id = String::new();
    messages[9].qos = api::Qos::AtMostOnce.into();
    let receipts = runtime().block_on(async {
        let mut client = ApiClient::new(channel(&cluster.nodes[0]).await);
        let sent = client.send_batch(SendBatchRequest { messages }).await;
        let too_many = SendBatchRequest {
            messages: vec![SendRequest::default(); 1001],
        };
        let rejected = client.send_batch(too_many).await.expect_err("too many");
        assert_eq!(rejected.code(), Code::ResourceExhausted, "{rejected}");
        sent.expect("receipts").into_inner().receipts
    });
    assert_eq!(receipts.len(), 100);
    for (number, receipt) in receipts.iter().enumerate() {
        let code = receipt.error.as_ref().map(|error| error.code.as_str());
        match number {
            7 => assert_eq!((&*receipt.id, code), ("m7", Some("bad_request"))),
            8 => assert_eq!((&*receipt.id, code), ("", Some("bad_request"))),
            9 => assert_eq!((&*receipt.id, code), ("m9", Some("offline"))),
            _ => {
                assert_eq!(receipt.id, format!("m{number}"));
                assert_eq!(receipt.status(), api::Status::Accepted, "{receipt:?}");
            }
        }
    }
    let mut session = session_at(&cluster, 0, &users[0]).0;
    for number in (0..100).step_by(2).filter(|number| *number != 8) {
        assert_eq!(session.expect("message")["body"], number);
    }
}

async fn health(node: &Node, service: &str) -> ServingStatus {
    let mut client = HealthClient::new(channel(node).await);
    let service = service.to_owned();
    let response = client.check(HealthCheckRequest { service }).await;
    let response: HealthCheckResponse = response.expect("a response").into_inner();
    response.status()
}

#[test]
fn the_service_is_healthy_when_the_node_is_ready() {
    let mut cluster = Cluster::reserve(2);
    let runtime = runtime();
    let all_report = |node: &Node, expected: ServingStatus| {
        let mut services = ["", "ringpost.v1.Api"].into_iter();
        services.all(|service| runtime.block_on(health(node, service)) == expected)
    };
    for attempt in 1..=3 {
        let started_at = Instant::now();
        cluster.start_in_order(&[0]);
        // The node has not found its cluster yet.
        let node = &cluster.nodes[0];
        let not_serving = within(TIMEOUT, || all_report(node, ServingStatus::NotServing));
        let rejected = runtime.block_on(async {
            let mut client = ApiClient::new(channel(node).await);
            client.send(request("bob", "o1", "1")).await
        });
        // On a busy machine the grace period may expire before the calls are made. If so, try
        // again.
        if started_at.elapsed() < GRACE || attempt == 3 {
            assert!(not_serving.is_some(), "the node never reported NOT_SERVING");
            assert_eq!(rejected.expect_err("no cluster").code(), Code::Unavailable);
            break;
        }
        cluster.nodes[0].signal(Signal::Kill);
    }
    cluster.start_in_order(&[1]);
    wait_until(3 * TIMEOUT, "the node is ready", || {
        all_report(&cluster.nodes[0], ServingStatus::Serving)
    });
}

#[test]
fn grpc_supports_parts_timeouts_mentions_silent_messages_and_reactions() {
    use api::change::Type;

    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    node.call_admin("PUT", "/v1/rooms/r/members/bob", "");
    let mut bob = session_at(&cluster, 0, "bob").0;
    let plain = |id: &str, body: &str| SendRequest {
        to: Some(api::Target {
            to: Some(api::target::To::Room("r".to_owned())),
        }),
        ..request("", id, body)
    };
    let open = |id, timeout_s| SendRequest {
        open: true,
        timeout_s: Some(timeout_s),
        ..plain(id, "[]")
    };
    let change = |id, kind: Type, target: &str, body| SendRequest {
        change: Some(api::Change {
            r#type: kind.into(),
            target: target.to_owned(),
            ..api::Change::default()
        }),
        ..plain(id, body)
    };
    let react = |id, kind, name| {
        let mut request = change(id, kind, "note", name);
        request.from = "bob".to_owned();
        request.change.as_mut().expect("a change").author = "shop".to_owned();
        request
    };
    let silent = SendRequest {
        silent: true,
        mentions: Some(api::Users {
            users: vec!["bob".to_owned()],
        }),
        ..plain("note", "1")
    };
    let parts = r#"{"parts":[{"type":"tool-call"},{"text":"It"}],"text":" works"}"#;
    let runtime = runtime();
    let mut client = ApiClient::new(runtime.block_on(channel(node)));
    let mut error_of = |request: SendRequest| {
        let receipt = runtime.block_on(client.send(request)).expect("a receipt");
        receipt.into_inner().error.unwrap_or_default()
    };
    for (request, code) in [
        (silent, ""),
        (react("1", Type::React, r#""👍""#), ""),
        (react("2", Type::React, r#""🎉""#), ""),
        (react("3", Type::Unreact, r#""🎉""#), ""),
        (react("4", Type::React, "7"), "bad_request"),
        (open("answer", 0), "bad_request"),
        (open("answer", 65_536 + 60), "bad_request"),
        (open("answer", 3600), ""),
        (
            change("5", Type::Append, "answer", r#"{"parts":[1]}"#),
            "bad_request",
        ),
        (change("6", Type::Append, "answer", parts), ""),
        (change("7", Type::Append, "answer", r#""!""#), ""),
        (open("slow", 1), ""),
    ] {
        assert_eq!(error_of(request.clone()).code, code, "{request:?}");
    }
    let timed_out = bob.find(TIMEOUT, |frame| frame["message"]["state"] == "timed_out");
    assert_eq!(timed_out.expect("a change")["message"]["id"], "slow");
    let late = error_of(change("8", Type::Append, "slow", parts));
    assert_eq!([late.code, late.state], ["closed", "timed_out"]);

    let page = node.call_admin("GET", "/v1/rooms/r/messages", "");
    let fields = ["silent", "mentions", "reactions"].map(|field| &page["messages"][0][field]);
    let reactions = json!({"👍": {"count": 1, "users": ["bob"]}});
    assert_eq!(json!(fields), json!([true, ["bob"], reactions]));
    let full_body = json!([{"type": "tool-call"}, {"text": "It works!"}]);
    assert_eq!(page["messages"][1]["body"], full_body);
}
