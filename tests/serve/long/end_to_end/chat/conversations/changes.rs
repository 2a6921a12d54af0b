//! Edits, deletes, appends and cancels, from clients and from backends.

use std::time::Duration;

use ringpost_testkit::client::outcome;
use ringpost_testkit::stored::{Position, RECEIPT_TIMEOUT};
use ringpost_testkit::{Client, Cluster, Signal, TIMEOUT, holds_for, http, wait_until};
use serde_json::{Value, json};

fn connect(cluster: &Cluster, index: usize, user: &str, query: &str) -> Client {
    Client::welcomed(&format!(
        "{}&redirect=never{query}",
        cluster.nodes[index].url(user)
    ))
    .0
}

/// Sends a request addressed to `to`, and returns its receipt status or error code.
fn request_outcome(client: &mut Client, to: &Value, mut request: Value) -> String {
    request["to"] = to.clone();
    client.send_json(&request);
    outcome(&client.reply_to(request["id"].as_str().expect("an ID"), RECEIPT_TIMEOUT))
}

/// Returns the next message or change.
fn next(client: &mut Client) -> Value {
    let found = client.find(TIMEOUT, |message| message.get("stream").is_some());
    found.expect("a message or a change")
}

fn post(cluster: &Cluster, index: usize, message: &Value) -> u16 {
    let address = cluster.nodes[index].admin;
    let body = message.to_string();
    let response = http::call(address, ("POST", "/v1/send"), &[], body.as_bytes());
    response.expect("a response").status
}

#[test]
fn room_and_inbox_readers_get_every_change_and_history_has_the_result() {
    let cluster = Cluster::of(2, &[]);
    let name = cluster.user_of(0, "bob");
    let room = cluster.user_of(0, "room");
    let mut ann = connect(&cluster, 1, "ann", "");
    let mut bob = connect(&cluster, 1, &name, "");
    assert_eq!(
        request_outcome(
            &mut bob,
            &Value::Null,
            json!({"type": "join", "id": "j", "room": room})
        ),
        "joined"
    );
    let streams = [
        (json!({"room": room}), format!("room:{room}")),
        (json!({"user": name}), "inbox".into()),
    ];
    for (round, (to, stream)) in streams.iter().enumerate() {
        let id = |name: &str| format!("{name}{round}");
        let m = id("m");
        assert_eq!(
            request_outcome(
                &mut ann,
                to,
                json!({"type": "send", "id": m, "body": "The", "open": true})
            ),
            "accepted"
        );
        let first = next(&mut bob);
        assert_eq!(first["state"], "open");
        let append = |id| json!({"type": "append", "id": id, "target": m, "text": " \"answer\""});
        assert_eq!(request_outcome(&mut ann, to, append(id("a"))), "accepted");
        let appended = next(&mut bob);
        let expected = json!({"type": "appended", "stream": stream, "epoch": first["epoch"],
            "offset": appended["offset"], "from": "ann", "target": m, "text": " \"answer\""});
        assert_eq!(appended, expected);
        assert_eq!(
            request_outcome(
                &mut bob,
                to,
                json!({"type": "delete", "id": id("x"), "target": m})
            ),
            "not_found"
        );
        assert_eq!(
            request_outcome(
                &mut bob,
                to,
                json!({"type": "cancel", "id": id("c"), "target": m, "author": "ann"})
            ),
            "accepted"
        );
        let mut message = first.clone();
        (message["body"], message["state"]) = (json!("The \"answer\""), json!("cancelled"));
        assert_eq!(next(&mut bob)["message"], message);
        assert_eq!(request_outcome(&mut ann, to, append(id("b"))), "closed");
        assert_eq!(
            request_outcome(
                &mut ann,
                to,
                json!({"type": "edit", "id": id("e"), "target": m, "body": [1]})
            ),
            "accepted"
        );
        (message["body"], message["state"]) = (json!([1]), json!("edited"));
        assert_eq!(next(&mut bob)["message"], message);
        let delete = |id| json!({"type": "delete", "from": "ann", "to": to, "id": id, "target": m});
        assert_eq!(
            [id("d"), id("d"), id("f")].map(|id| post(&cluster, 1, &delete(id))),
            [200, 200, 404]
        );
        (message["body"], message["state"]) = (Value::Null, json!("deleted"));
        let changed = next(&mut bob);
        assert_eq!(
            (&changed["type"], &changed["message"]),
            (&json!("changed"), &message)
        );
        for since in [false, true] {
            let mut request = json!({"type": "history", "id": "h", "stream": stream});
            if since {
                request["since"] = json!({"epoch": "0", "offset": 0});
            }
            bob.send_json(&request);
            let page = bob.reply_to("h", RECEIPT_TIMEOUT);
            assert_eq!(
                (&page["messages"], &page["top"]["offset"]),
                (&json!([message]), &changed["offset"])
            );
        }
    }
    let foreign = json!({"type": "cancel", "id": "y", "target": "m1", "author": "ann"});
    assert_eq!(
        request_outcome(&mut connect(&cluster, 0, "eve", ""), &streams[1].0, foreign),
        "not_allowed"
    );
}

#[test]
fn an_open_message_survives_failover_and_a_resuming_client_gets_all_of_it() {
    let mut cluster = Cluster::of(3, &[]);
    let name = cluster.user_of(0, "bob");
    let to = json!({"user": name});
    let mut ann = connect(&cluster, 1, "ann", "");
    let mut bob = connect(&cluster, 2, &name, "");
    assert_eq!(
        request_outcome(
            &mut ann,
            &to,
            json!({"type": "send", "id": "m", "body": "", "open": true})
        ),
        "accepted"
    );
    let first = next(&mut bob);
    let mut expected = String::new();
    for word in 0..40 {
        if word == 20 {
            cluster.nodes[0].signal(Signal::Kill);
        }
        let text = format!("{word} ");
        expected += &text;
        let append =
            json!({"type": "append", "id": text, "target": "m", "text": text, "done": word == 39});
        assert_eq!(request_outcome(&mut ann, &to, append), "accepted");
    }
    let mut resumed = connect(&cluster, 1, &name, &Position::of(&first).query());
    for client in [&mut bob, &mut resumed] {
        let mut message = first.clone();
        while message["state"] == "open" {
            let event = next(client);
            match (message["body"].as_str(), event["text"].as_str()) {
                (Some(body), Some(text)) => message["body"] = json!([body, text].concat()),
                _ => message = event["message"].clone(),
            }
            assert!(
                expected.starts_with(message["body"].as_str().expect("a text")),
                "{message}"
            );
        }
        assert_eq!(
            (&message["body"], &message["offset"]),
            (&json!(expected), &first["offset"])
        );
    }
}

#[test]
fn members_get_changes_without_joining_except_hidden_or_unechoed_ones() {
    let cluster = Cluster::of(2, &[]);
    let room = cluster.user_of(0, "room");
    let to = json!({"room": room});
    let backend = |mut message: Value| {
        (message["from"], message["to"]) = (json!("bot"), to.clone());
        assert_eq!(post(&cluster, 0, &message), 200);
    };
    backend(json!({"id": "old", "body": "secret", "open": true}));
    let target = format!("/v1/rooms/{room}/members/bob");
    let added = http::call(
        cluster.nodes[0].admin,
        ("PUT", &target),
        &[],
        br#"{"history":false}"#,
    );
    assert_eq!(added.expect("a response").status, 200);
    let mut bob = connect(&cluster, 1, "bob", "");
    assert_eq!(
        request_outcome(
            &mut bob,
            &to,
            json!({"type": "send", "id": "own", "body": 1})
        ),
        "accepted"
    );
    assert_eq!(next(&mut bob)["id"], "own");
    let edit = json!({"type": "edit", "id": "e", "target": "own", "body": 2, "echo": false});
    assert_eq!(request_outcome(&mut bob, &to, edit), "accepted");
    backend(json!({"type": "append", "id": "a", "target": "old", "text": "s"}));
    backend(json!({"type": "cancel", "id": "c", "target": "old"}));
    backend(json!({"id": "new", "body": "a", "open": true}));
    assert_eq!(next(&mut bob)["id"], "new");
    backend(json!({"type": "append", "id": "b", "target": "new", "text": "b"}));
    assert_eq!(next(&mut bob)["text"], "b");
}

#[test]
fn a_session_with_too_many_failed_appends_is_closed() {
    let cluster = Cluster::of(1, &["--message-burst", "5000"]);
    let mut ann = connect(&cluster, 0, "ann", "");
    let append = |id: usize| {
        let to = json!({"room": format!("r{}", id % 100)});
        json!({"type": "append", "to": to, "id": id.to_string(), "target": "m", "text": "w"})
    };
    for first in (0..2048).step_by(128) {
        (first..first + 128).for_each(|id| ann.send_json(&append(id)));
        for _ in 0..128 {
            assert_eq!(outcome(&ann.find(TIMEOUT, |_| true).unwrap()), "not_found");
        }
    }
    ann.send_json(&append(2048));
    assert_eq!(ann.read_to_close(TIMEOUT).1, Some(4429));
}

#[test]
fn an_append_over_the_rate_or_size_limit_leaves_no_gap() {
    let flags = "--message-rate 100 --message-burst 20 --max-open-message-bytes 1024";
    let cluster = Cluster::of(1, &flags.split(' ').collect::<Vec<_>>());
    let to = json!({"room": "r"});
    let mut ann = connect(&cluster, 0, "ann", "");
    let append = |id: usize, text: &str| {
        let id = id.to_string();
        json!({"type": "append", "to": to, "id": id, "target": "m", "text": text})
    };
    let open = json!({"type": "send", "id": "m", "body": "", "open": true});
    assert_eq!(request_outcome(&mut ann, &to, open), "accepted");
    let rejected = (0..300).step_by(30).find_map(|first| {
        (first..first + 30).for_each(|id| ann.send_json(&append(id, "w")));
        let receipts: Vec<_> = (0..30)
            .filter_map(|_| ann.find(TIMEOUT, |_| true))
            .collect();
        let rejected = receipts
            .iter()
            .filter(|receipt| outcome(receipt) != "accepted");
        rejected
            .filter_map(|receipt| receipt["id"].as_str()?.parse().ok())
            .min()
    });
    let rejected: usize = rejected.expect("an append over the rate");
    let mut word = |id| request_outcome(&mut ann, &to, append(id, "w"));
    // In this time the rate limit frees up ten more sends, but the gap still blocks later appends.
    holds_for(Duration::from_millis(100), "a later append fails", || {
        word(999) == "rate_limited"
    });
    wait_until(TIMEOUT, "the retry is accepted", || {
        word(rejected) == "accepted"
    });

    let long = "x".repeat(600);
    let texts = [(1000, &*long), (1001, &long), (1002, "y"), (1003, "")];
    let statuses = texts.map(|(id, text)| {
        let mut request = append(id, text);
        (request["from"], request["done"]) = (json!("ann"), json!(text.is_empty()));
        post(&cluster, 0, &request)
    });
    assert_eq!(statuses, [200, 413, 413, 200]);
}

/// Sends a request to room `r` as `bot` via the HTTP API, and returns the receipt.
fn post_as_bot(cluster: &Cluster, index: usize, fields: &str) -> Value {
    let body = format!(r#"{{"from":"bot","to":{{"room":"r"}},{fields}}}"#);
    let response = http::call(
        cluster.nodes[index].admin,
        ("POST", "/v1/send"),
        &[],
        body.as_bytes(),
    );
    response.expect("a response").json()
}

/// Starts two nodes, adds ann to room `r`, and returns the cluster and her session.
fn with_member() -> (Cluster, Client) {
    let cluster = Cluster::of(2, &[]);
    let added = http::call(
        cluster.nodes[0].admin,
        ("PUT", "/v1/rooms/r/members/ann"),
        &[],
        b"",
    );
    assert_eq!(added.expect("a response").status, 200);
    let ann = connect(&cluster, 1, "ann", "");
    (cluster, ann)
}

#[test]
fn parts_can_be_appended_and_a_malformed_append_changes_nothing() {
    let (cluster, mut ann) = with_member();
    let bot = |fields: &str| outcome(&post_as_bot(&cluster, 0, fields));
    let append = |id: &str, fields: &str| {
        bot(&format!(
            r#""type":"append","id":"{id}","target":"a",{fields}"#
        ))
    };
    for invalid in [
        r#""body":[1],"open":true"#,
        r#""body":"","timeout_s":5"#,
        r#""body":"","open":true,"timeout_s":3601"#,
    ] {
        assert_eq!(bot(&format!(r#""id":"a",{invalid}"#)), "bad_request");
    }
    assert_eq!(
        bot(r#""id":"a","body":[],"open":true,"timeout_s":3600"#),
        "accepted"
    );
    assert_eq!(next(&mut ann)["body"], json!([]));
    for invalid in [
        r#""text":"x""#,
        r#""parts":[1]"#,
        r#""text":{"parts":[]}"#,
        r#""parts":[{}],"text":"x""#,
    ] {
        assert_eq!(append("wrong", invalid), "bad_request");
    }
    let parts = json!([{"type": "tool-call"}, {"text": "It", "type": "text"}]);
    assert_eq!(
        append("1", &format!(r#""parts":{parts},"text":" arrives""#)),
        "accepted"
    );
    let appended = next(&mut ann);
    assert_eq!(
        (&appended["parts"], &appended["text"]),
        (&parts, &json!(" arrives"))
    );
    assert_eq!(append("2", r#""text":" today.","done":true"#), "accepted");
    let full_body = json!([{"type": "tool-call"}, {"text": "It arrives today.", "type": "text"}]);
    assert_eq!(next(&mut ann)["message"]["body"], full_body);
}

#[test]
fn the_closed_error_distinguishes_timeout_from_cancellation() {
    let (cluster, mut ann) = with_member();
    post_as_bot(&cluster, 0, r#""id":"stopped","body":"","open":true"#);
    let cancel = json!({"type": "cancel", "id": "c", "target": "stopped", "author": "bot"});
    assert_eq!(
        request_outcome(&mut ann, &json!({"room": "r"}), cancel),
        "accepted"
    );
    post_as_bot(
        &cluster,
        0,
        r#""id":"slow","body":"","open":true,"timeout_s":1"#,
    );
    let timed_out = ann.find(TIMEOUT, |frame| frame["message"]["state"] == "timed_out");
    assert_eq!(timed_out.expect("a change")["message"]["id"], "slow");
    // Try both nodes, so that one of them has to forward the request to the owner.
    for (index, (target, state)) in [("stopped", "cancelled"), ("slow", "timed_out")]
        .repeat(2)
        .into_iter()
        .enumerate()
    {
        let append = format!(r#""type":"append","id":"{index}","target":"{target}","text":"x""#);
        let error = &post_as_bot(&cluster, index / 2, &append)["error"];
        assert_eq!(
            (&error["code"], &error["state"]),
            (&json!("closed"), &json!(state))
        );
    }
}

#[test]
fn an_open_message_holds_512_kib_and_the_room_list_truncates_it() {
    let (cluster, mut ann) = with_member();
    post_as_bot(&cluster, 0, r#""id":"a","body":"","open":true"#);
    let append = |id: usize, text: &str, done: bool| {
        let fields =
            format!(r#""type":"append","id":"{id}","target":"a","text":"{text}","done":{done}"#);
        outcome(&post_as_bot(&cluster, 0, &fields))
    };
    // 16 KiB of UTF-8, or nearly 48 KiB with these escapes.
    let chunk = r"\u044f".repeat(8191) + r#"\n\""#;
    (0..32).for_each(|id| assert_eq!(append(id, &chunk, false), "accepted"));
    assert_eq!(
        [append(32, "x", false), append(33, "", true)],
        ["too_large", "accepted"]
    );

    let full_body = ("я".repeat(8191) + "\n\"").repeat(32);
    // Together, these pages are several times larger than the session's outbound queue.
    let ids = ["h1", "h2", "h3", "h4", "h5", "h6"];
    for id in ids {
        ann.send_json(&json!({"type": "history", "id": id, "stream": "room:r"}));
    }
    for _ in ids {
        let page = ann.find(TIMEOUT, |frame| frame["type"] == "history");
        assert_eq!(page.expect("a page")["messages"][0]["body"], full_body);
    }
    let reply = ann.request(&json!({"type": "rooms", "id": "q"}));
    let last = &reply["rooms"][0]["last"];
    assert_eq!(
        (&last["body"], &last["truncated"]),
        (&json!("я".repeat(255)), &json!(true))
    );
}
