//! Tests the client against scripted servers, to cover cases that real nodes rarely produce.

use std::time::Duration;

use ringpost::client::SendOptions;
use ringpost::client::{Client, Error, Event, Options, Position, Recipient, SendError};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::timeout;

use super::script::{PING, PONG, Server, TEXT, accepted, failed, frame, message as message_json};
use super::{connected, event, fast_options, message, wait_until, with_timeout};

fn bob() -> Recipient {
    Recipient::user("bob")
}

fn with_id(id: &str) -> SendOptions {
    SendOptions::default().id(id)
}

#[tokio::test]
async fn retries_stored_messages_in_order_before_new_ones() {
    let server = Server::start().await;
    let (client, mut first) = server.client(fast_options("alice"), json!({})).await;
    let mut receipts = Vec::new();
    for id in ["m1", "m2", "m3"] {
        let receipt = client.start_send(&bob(), &id, with_id(id)).await.unwrap();
        receipts.push(receipt);
    }
    for id in ["m1", "m2", "m3"] {
        let request = first.json().await;
        assert_eq!((&request["id"], &request["body"]), (&id.into(), &id.into()));
        assert_eq!(request["qos"], 1);
    }
    first.send_json(&accepted("m2")).await;
    let second = receipts.remove(1);
    assert!(with_timeout("the receipt of m2", second).await.is_ok());
    drop(first);

    let mut second = server.welcome(json!({})).await;
    let receipt = client.start_send(&bob(), "new", with_id("m4")).await;
    receipts.push(receipt.unwrap());
    for id in ["m1", "m3", "m4"] {
        assert_eq!(second.json().await["id"], id);
        second.send_json(&accepted(id)).await;
    }
    for receipt in receipts {
        let receipt = with_timeout("a receipt", receipt).await.unwrap();
        assert_eq!((receipt.replicas, receipt.duplicate), (2, false));
    }
    assert_eq!(client.stats().reconnects, 1);
}

#[tokio::test]
async fn transient_messages_fail_as_unknown_and_are_not_retried() {
    let server = Server::start().await;
    let (client, mut first) = server.client(fast_options("alice"), json!({})).await;
    let options = SendOptions::at_most_once();
    let receipt = client.start_send(&bob(), "x", options).await.unwrap();
    assert_eq!(first.json().await["qos"], 0);
    drop(first);
    let error = with_timeout("the outcome", receipt).await.unwrap_err();
    assert!(matches!(error, SendError::Unknown(_)), "{error}");
    let mut second = server.welcome(json!({})).await;
    let _receipt = client.start_send(&bob(), "y", SendOptions::default()).await;
    assert_eq!(second.json().await["body"], "y");
}

#[tokio::test]
async fn acks_messages_and_resumes_without_loss_or_duplicates() {
    let server = Server::start().await;
    let at = |offset: u64| json!({"epoch": "e", "offset": offset});
    let (client, mut first) = server.client(fast_options("alice"), at(0)).await;
    for (id, offset) in [("1", 1), ("2", 2), ("3", 3)] {
        first.message(id, Some(offset)).await;
    }
    for id in ["1", "2", "3"] {
        assert_eq!(message(&client).await.id, id);
    }
    let ack = json!({"type": "ack", "stream": "inbox", "epoch": "e", "offset": 3});
    let mut acked = first.json().await;
    while acked["offset"] != 3 {
        // If the test is slow to consume the next message, the client acks earlier ones separately.
        assert_eq!(acked["type"], "ack", "{acked}");
        acked = first.json().await;
    }
    assert_eq!(acked, ack);
    assert_eq!(client.position(), Some(Position::new("e", 3)));
    drop(first);

    let mut second = server.accept().await;
    let path = second.path().to_owned();
    assert_eq!(path, "/ws?user=alice&redirect=http&epoch=e&offset=3");
    second.upgrade().await;
    // Simulate a failover: the epoch changes, and one message is redelivered.
    let welcome = json!({"epoch": "f", "offset": 2, "recovered": true});
    second.welcome(welcome).await;
    for (id, offset) in [("3", 3), ("4", 4)] {
        let mut message = message_json(id, Some(offset));
        message["epoch"] = "f".into();
        second.send_json(&message).await;
    }
    assert_eq!(message(&client).await.id, "4");
    assert_eq!(client.position(), Some(Position::new("f", 4)));
    assert_eq!(client.stats().duplicates_dropped, 1);
}

#[tokio::test]
async fn move_keeps_the_old_connection_until_the_new_one_is_welcomed() {
    let old_server = Server::start().await;
    let new_server = Server::start().await;
    let position = json!({"epoch": "e", "offset": 0});
    let (client, mut old) = old_server.client(fast_options("alice"), position).await;
    connected(&client).await;
    let url = format!("ws://{}/ws?user=alice&hop=1", new_server.address);
    old.send_json(&json!({"type": "redirect", "url": url, "reason": "moved", "after_ms": 1}))
        .await;
    old.message("1", Some(1)).await;
    assert_eq!(message(&client).await.id, "1");

    let mut new = new_server.accept().await;
    let path = new.path().to_owned();
    assert!(
        ["&epoch=e&offset=0", "&epoch=e&offset=1"].contains(&&path["/ws?user=alice&hop=1".len()..]),
        "{path}"
    );
    new.upgrade().await;
    // The old connection stays in use until the new one receives its `welcome`.
    old.message("2", Some(2)).await;
    assert_eq!(message(&client).await.id, "2");
    let receipt = client.start_send(&bob(), "x", with_id("m1")).await.unwrap();
    loop {
        let request = old.json().await;
        if request["id"] == "m1" {
            break;
        }
        assert_eq!(request["type"], "ack");
    }
    new.welcome(json!({"node": "n2", "epoch": "e", "offset": 1}))
        .await;
    assert_eq!(connected(&client).await, "n2");
    assert_eq!(new.json().await["id"], "m1");
    old.message("3", Some(3)).await;
    old.message("transient", None).await;
    assert_eq!(message(&client).await.id, "transient");
    for (id, offset) in [("2", 2), ("3", 3), ("4", 4)] {
        new.message(id, Some(offset)).await;
    }
    assert_eq!(message(&client).await.id, "3");
    assert_eq!(message(&client).await.id, "4");
    old.send_json(&accepted("m1")).await;
    assert!(with_timeout("the receipt", receipt).await.is_ok());
    loop {
        let (opcode, payload) = old.read_frame().await;
        if opcode != TEXT {
            assert_eq!(payload, 1000_u16.to_be_bytes());
            break;
        }
    }
    assert_eq!(client.stats().redirects, 1);
}

#[tokio::test]
async fn new_node_determines_the_outcome_of_messages_retried_after_a_move() {
    let old_server = Server::start().await;
    let new_server = Server::start().await;
    let (client, mut old) = old_server.client(fast_options("alice"), json!({})).await;
    connected(&client).await;
    let mut receipts = Vec::new();
    for id in ["m1", "m2"] {
        let receipt = client.start_send(&bob(), &id, with_id(id)).await.unwrap();
        receipts.push(receipt);
        assert_eq!(old.json().await["id"], id);
    }
    let url = format!("ws://{}/ws?user=alice&hop=1", new_server.address);
    old.send_json(&json!({"type": "redirect", "url": url, "reason": "moved"}))
        .await;
    let mut new = new_server.welcome(json!({"node": "n2"})).await;
    assert_eq!(connected(&client).await, "n2");
    for id in ["m1", "m2"] {
        old.send_json(&failed(id, "unreachable")).await;
    }
    // Once this message arrives, the client must have read both failures.
    old.message("barrier", None).await;
    assert_eq!(message(&client).await.id, "barrier");
    for id in ["m1", "m2"] {
        assert_eq!(new.json().await["id"], id);
    }
    new.send_json(&accepted("m1")).await;
    new.send_json(&failed("m2", "rate_limited")).await;
    let second = receipts.pop().unwrap();
    let first = receipts.pop().unwrap();
    assert!(with_timeout("the receipt of m1", first).await.is_ok());
    let error = with_timeout("the failure of m2", second).await.unwrap_err();
    assert!(
        matches!(&error, SendError::Failed(failure) if failure.code == "rate_limited"),
        "{error}"
    );
    assert!(!error.is_definite(), "{error}");
}

#[tokio::test]
async fn follows_every_redirect_form_without_leaking_the_token() {
    let entry_node = Server::start().await;
    let owner = Server::start().await;
    let address = &owner.address;
    for location in [
        format!("Location: //{address}/ws?x=1\r\n"),
        format!("Location: ws://{address}/ws?x=1\r\n"),
        format!("Location: http://{address}/ws?x=1\r\n"),
    ] {
        let mut options = fast_options("alice");
        options.token = Some("secret".into());
        let url = entry_node.url();
        let server = async {
            let first = entry_node.accept().await;
            assert_eq!(first.header("authorization"), Some("Bearer secret"));
            first.respond("307 Temporary Redirect", &location).await;
            let mut relative = owner.accept().await;
            assert_eq!(relative.path(), "/ws?x=1");
            assert_eq!(relative.header("authorization"), None);
            relative.upgrade().await;
            let redirect = json!({"type": "redirect", "url": "/ws?x=2", "reason": "not_owner"});
            relative.send_json(&redirect).await;
            relative.close(4307).await;
            let mut last = owner.accept().await;
            assert_eq!(last.path(), "/ws?x=2");
            last.upgrade().await;
            last.welcome(json!({})).await;
            last
        };
        let (client, _last) = tokio::join!(Client::connect(&url, options), server);
        assert_eq!(client.unwrap().stats().redirects, 2, "{location}");
    }
}

#[tokio::test]
async fn slow_consumer_applies_backpressure_without_losing_messages() {
    const MESSAGES: usize = 500;
    /// A write that takes longer than this is considered blocked.
    const BLOCKED_AFTER: Duration = Duration::from_millis(200);
    let server = Server::start().await;
    let mut options = fast_options("alice");
    options.queued_events_max = 4;
    let (client, mut connection) = server.client(options, json!({})).await;
    let (count, mut written) = watch::channel(0);
    let writing = tokio::spawn(async move {
        for number in 0..MESSAGES {
            let mut message = message_json(&number.to_string(), None);
            message["body"] = "x".repeat(100_000).into();
            let bytes = frame(TEXT, message.to_string().as_bytes());
            connection.bytes(&bytes).await.unwrap();
            count.send_modify(|count| *count += 1);
        }
        connection
    });
    with_timeout("the server's writes are blocked", async {
        written.wait_for(|count| *count > 0).await.unwrap();
        while let Ok(more) = timeout(BLOCKED_AFTER, written.changed()).await {
            more.expect("the server still has messages to write");
        }
    })
    .await;
    assert!(*written.borrow() < MESSAGES);
    for number in 0..MESSAGES {
        assert_eq!(message(&client).await.id, number.to_string());
    }
    with_timeout("the server writes all messages", writing)
        .await
        .unwrap();
}

#[tokio::test]
async fn reconnects_while_the_event_queue_is_full() {
    let server = Server::start().await;
    let mut options = fast_options("alice");
    options.queued_events_max = 1;
    let (client, first) = server.client(options, json!({"heartbeat_ms": 100})).await;
    drop(first);
    let _second = server.welcome(json!({})).await;
    wait_until("the client reads its welcome", async || {
        client.stats().reconnects == 1
    })
    .await;
}

#[tokio::test]
async fn send_waits_at_the_outstanding_request_limit() {
    let server = Server::start().await;
    let mut options = fast_options("alice");
    options.outstanding_max = 1;
    let (client, mut connection) = server.client(options, json!({})).await;
    let first = client.start_send(&bob(), "1", with_id("m1")).await.unwrap();
    let to = bob();
    let mut second = Box::pin(client.start_send(&to, "2", with_id("m2")));
    assert_eq!(connection.json().await["id"], "m1");
    let poll_once = std::future::poll_fn(|cx| std::task::Poll::Ready(second.as_mut().poll(cx)));
    assert!(poll_once.await.is_pending());
    connection.send_json(&accepted("m1")).await;
    with_timeout("the first receipt", first).await.unwrap();
    let _receipt = with_timeout("the second send", second).await.unwrap();
    assert_eq!(connection.json().await["id"], "m2");
}

#[tokio::test]
async fn a_call_does_not_wait_indefinitely_at_the_outstanding_request_limit() {
    let server = Server::start().await;
    let mut options = fast_options("alice");
    options.outstanding_max = 1;
    let (client, _connection) = server.client(options, json!({})).await;
    let _pending = client.start_send(&bob(), "1", with_id("m1")).await.unwrap();
    tokio::time::pause();
    let called = timeout(Duration::from_secs(30), client.call("m", &1)).await;
    assert!(
        matches!(called, Ok(Err(SendError::NotSent(Error::Timeout { .. })))),
        "{called:?}"
    );
}

#[tokio::test]
async fn responds_to_pings_and_rejects_masked_frames() {
    let server = Server::start().await;
    let (_client, mut first) = server.client(fast_options("alice"), json!({})).await;
    first.frame(PING, b"there?").await;
    assert_eq!(first.read_frame().await, (PONG, b"there?".to_vec()));
    first.bytes(&[0x81, 0x81, 0, 0, 0, 0, b'x']).await.unwrap();
    assert_eq!(first.closed().await, 1002);
    let _second = server.welcome(json!({})).await;
}

#[tokio::test]
async fn sends_unsolicited_pongs_while_receiving_a_large_message() {
    let server = Server::start().await;
    let (_client, mut slow) = server.client(fast_options("alice"), json!({})).await;
    let mut pace = tokio::time::interval(Duration::from_millis(100));
    // Send 10 KB/s for 4 seconds, which leaves the message incomplete.
    for chunk in frame(TEXT, &vec![b' '; 50_000]).chunks(1000).take(40) {
        pace.tick().await;
        slow.bytes(chunk).await.unwrap();
    }
    assert_eq!(slow.read_frame().await.0, PONG);
}

#[tokio::test]
async fn only_a_node_can_reject_the_client_permanently() {
    let server = Server::start().await;
    let (client, mut first) = server.client(fast_options("alice"), json!({})).await;
    first.close(1000).await;
    for status in ["400 No", "401 No", "403 No", "404 No", "200 OK"] {
        server.accept().await.respond(status, "Server: vpn").await;
    }
    let node = server.accept().await;
    node.respond("403 No", "Ringpost-Close-Code: 4503").await;
    let end = event(&client, "the end", |event| match event {
        Event::Ended(error) => Some(error),
        _ => None,
    })
    .await;
    assert!(matches!(end, Error::Rejected { status: 403, .. }), "{end}");
}

#[tokio::test]
async fn final_close_code_stops_the_client_and_fails_its_sends() {
    let server = Server::start().await;
    let (client, mut connection) = server.client(fast_options("alice"), json!({})).await;
    let receipt = client.start_send(&bob(), "x", SendOptions::default()).await;
    connection.json().await;
    connection.close(4510).await;
    assert_eq!(connection.closed().await, 4510);
    connection.ended().await;
    let end = event(&client, "the end", |event| match event {
        Event::Ended(error) => Some(error),
        _ => None,
    })
    .await;
    assert!(matches!(end, Error::Closed { code: 4510, .. }), "{end}");
    assert_eq!(client.next().await, None);
    let outcome = with_timeout("the outcome", receipt.unwrap()).await;
    assert_eq!(outcome, Err(SendError::Unknown(end.clone())));
    let late = client.send(&bob(), "y", SendOptions::default()).await;
    assert_eq!(late, Err(SendError::NotSent(end)));
    with_timeout("closing an ended client", client.close()).await;
}

#[tokio::test]
async fn close_waits_for_receipts_and_flushes_acks() {
    let server = Server::start().await;
    let position = json!({"epoch": "e", "offset": 0});
    let (client, mut connection) = server.client(fast_options("alice"), position).await;
    connection.message("1", Some(1)).await;
    assert_eq!(message(&client).await.id, "1");
    let receipt = client.start_send(&bob(), "x", with_id("m1")).await.unwrap();
    let closing = async {
        client.close().await;
        client.next().await
    };
    let server = async {
        let mut seen = Vec::new();
        loop {
            let request = connection.json().await;
            seen.push(request["type"].clone());
            if request["type"] == "send" {
                connection.send_json(&accepted("m1")).await;
            }
            if seen.len() == 2 {
                break;
            }
        }
        assert!(seen.contains(&"ack".into()), "{seen:?}");
        assert_eq!(connection.closed().await, 1000);
        connection.close(1000).await;
    };
    let (end, ()) = with_timeout("the close", async { tokio::join!(closing, server) }).await;
    assert_eq!(end, None);
    assert!(receipt.await.is_ok());
}

#[tokio::test]
async fn dropping_the_last_handle_closes_the_connection() {
    let server = Server::start().await;
    let (client, mut connection) = server.client(fast_options("alice"), json!({})).await;
    let other = client.clone();
    drop(client);
    let _receipt = other.start_send(&bob(), "x", SendOptions::default()).await;
    connection.json().await;
    drop(other);
    connection.ended().await;
}

#[tokio::test]
async fn rejects_invalid_options_before_connecting() {
    let user = || Options::for_user("alice");
    let bad_url = Client::connect("ftp://x", user()).await.unwrap_err();
    assert!(matches!(bad_url, Error::Invalid(_)), "{bad_url}");
    let no_user = Client::connect("ws://127.0.0.1:1", Options::default()).await;
    assert!(matches!(no_user, Err(Error::Invalid(_))), "{no_user:?}");
    let mut options = Options::default();
    options.token = Some("\n".into());
    let token = Client::connect("ws://127.0.0.1:1", options).await;
    assert!(matches!(token, Err(Error::Invalid(_))), "{token:?}");
}

#[tokio::test]
async fn close_completes_even_if_the_node_stops_reading() {
    let server = Server::start().await;
    let mut options = fast_options("alice");
    options.close_timeout = Duration::ZERO;
    let (client, _unread) = server.client(options, json!({})).await;
    // 24 MB in total, which exceeds both sockets' buffers.
    let bob = bob();
    let body = "x".repeat(60_000);
    let mut receipts = Vec::new();
    for _ in 0..400 {
        let receipt = client.start_send(&bob, &body, SendOptions::default());
        receipts.push(receipt.await.unwrap());
    }
    with_timeout("the client has closed", client.close()).await;
    for receipt in receipts {
        assert!(matches!(receipt.await, Err(SendError::Unknown { .. })));
    }
}
