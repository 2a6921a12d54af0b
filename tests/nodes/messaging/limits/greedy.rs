//! One user who sends or asks for much, within the message rate. Others stay connected, and the user is slowed down.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, Event, PATIENCE, wait_until};
use serde_json::json;

use super::RATE;

/// Stores 1,000 small messages in a room of this node. Returns a request for all of them.
fn fill_room(cluster: &Cluster, index: usize) -> String {
    let room = cluster.user_of(index, "room");
    let url = format!("{}&redirect=never", cluster.nodes[index].url("writer"));
    let (mut writer, _) = Client::welcomed(&url);
    let send = |id: usize| json!({"type": "send", "id": id.to_string(), "to": {"room": room}, "body": "hello"});
    writer.send_texts(&(0..1000).map(|id| send(id).to_string()).collect::<Vec<_>>());
    for _ in 0..1000 {
        assert_eq!(writer.expect("receipt")["status"], "accepted");
    }
    json!({"type": "history", "id": "h", "stream": format!("room:{room}"), "limit": 1000})
        .to_string()
}

#[test]
fn sixteen_pages_that_are_requested_at_once_are_all_answered() {
    let cluster = Cluster::of(2, &["--max-outbound-bytes", "65536"]);
    let request = fill_room(&cluster, 1);
    let (mut reader, _) = Client::welcomed(&cluster.nodes[0].url(&cluster.user_of(0, "reader")));
    reader.send_texts(&vec![request; 16]);
    for _ in 0..16 {
        assert_eq!(reader.expect("history")["messages"][999]["id"], "999");
    }
    reader.assert_quiet_and_alive();
}

#[test]
fn pages_count_for_the_user_across_sessions_and_reconnects() {
    let cluster = Cluster::of(1, &RATE);
    let (node, request) = (&cluster.nodes[0], fill_room(&cluster, 0));
    // Each session is far below the burst by itself.
    wait_until(3 * PATIENCE, "the user is delayed", || {
        for _ in 0..50 {
            let (mut busy, _) = Client::welcomed(&node.url("busy"));
            busy.send_texts(&vec![request.clone(); 8]);
            for _ in 0..8 {
                assert!(busy.text(PATIENCE).unwrap().contains("messages"));
            }
            busy.close();
        }
        node.metric("ringpost_reads_put_off_total") > 0
    });
}

#[test]
fn a_slow_reader_outlasts_a_flood_and_its_heartbeats_and_gets_a_stored_message() {
    let cluster = Cluster::of(
        1,
        &["--heartbeat-interval", "1s", "--heartbeat-timeout", "3s"],
    );
    let node = &cluster.nodes[0];
    let (mut slow, _) = Client::welcomed(&node.url("slow"));
    // Only its reading shows that it is alive.
    slow.answers_pings = false;
    let is_over = AtomicBool::new(false);
    let start = Instant::now();
    thread::scope(|scope| {
        scope.spawn(|| {
            let (mut loud, _) = Client::welcomed(&node.url("loud"));
            let body = format!("\"{}\"", "x".repeat(60_000));
            let mut is_stored = false;
            while !is_over.load(Ordering::Relaxed) && start.elapsed() < 3 * PATIENCE {
                if loud.deliver("slow", "m", &body) != "sent" {
                    thread::sleep(Duration::from_millis(5));
                }
                if !is_stored && start.elapsed() > Duration::from_secs(5) {
                    loud.store_accepted("slow", "stored", "1");
                    is_stored = true;
                }
            }
        });
        let end = loop {
            match slow.event(PATIENCE) {
                // About 2 MB a second.
                Some(Event::Text(text)) if text.len() > 1000 => {
                    thread::sleep(Duration::from_millis(30));
                }
                Some(Event::Ping(_)) => {}
                other => break other,
            }
        };
        is_over.store(true, Ordering::Relaxed);
        assert!(
            matches!(&end, Some(Event::Text(text)) if text.contains("stored")),
            "{end:?}"
        );
    });
    let has_dropped = || node.metric("ringpost_slow_reader_messages_dropped_total") > 0;
    wait_until(PATIENCE, "messages are dropped", has_dropped);
}
