//! A user who stays within the message rate but sends or requests a lot of data is throttled, and
//! other users stay connected.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, Event, TIMEOUT, wait_until};
use serde_json::json;

use super::DEFAULT_RATE;

/// Stores 1,000 small messages in a room owned by node `index`, and returns a `history` request for
/// all of them.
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
fn serves_sixteen_pipelined_history_requests() {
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
fn history_cost_accumulates_across_a_users_sessions_and_reconnects() {
    let cluster = Cluster::of(1, &DEFAULT_RATE);
    let node = &cluster.nodes[0];
    let request = fill_room(&cluster, 0);
    // No single session comes close to the burst limit.
    wait_until(3 * TIMEOUT, "the user is throttled", || {
        for _ in 0..50 {
            let (mut busy, _) = Client::welcomed(&node.url("busy"));
            busy.send_texts(&vec![request.clone(); 8]);
            for _ in 0..8 {
                assert!(busy.text(TIMEOUT).unwrap().contains("messages"));
            }
            busy.close();
        }
        node.metric("ringpost_reads_paused_total") > 0
    });
}

#[test]
fn slow_reader_survives_a_flood_and_receives_a_stored_message() {
    let cluster = Cluster::of(
        1,
        &["--heartbeat-interval", "1s", "--heartbeat-timeout", "3s"],
    );
    let node = &cluster.nodes[0];
    let (mut slow, _) = Client::welcomed(&node.url("slow"));
    // Without pongs, read progress is the only sign that this client is alive.
    slow.replies_to_pings = false;
    let is_done = AtomicBool::new(false);
    let start = Instant::now();
    thread::scope(|scope| {
        scope.spawn(|| {
            let (mut flooder, _) = Client::welcomed(&node.url("loud"));
            let body = format!("\"{}\"", "x".repeat(60_000));
            let mut is_stored = false;
            while !is_done.load(Ordering::Relaxed) && start.elapsed() < 3 * TIMEOUT {
                if flooder.deliver("slow", "m", &body) != "sent" {
                    thread::sleep(Duration::from_millis(5));
                }
                if !is_stored && start.elapsed() > Duration::from_secs(5) {
                    flooder.store_accepted("slow", "stored", "1");
                    is_stored = true;
                }
            }
        });
        let end = loop {
            match slow.event(TIMEOUT) {
                // Read at about 2 MB/s.
                Some(Event::Text(text)) if text.len() > 1000 => {
                    thread::sleep(Duration::from_millis(30));
                }
                Some(Event::Ping(_)) => {}
                other => break other,
            }
        };
        is_done.store(true, Ordering::Relaxed);
        assert!(
            matches!(&end, Some(Event::Text(text)) if text.contains("stored")),
            "{end:?}"
        );
    });
    let has_dropped = || node.metric("ringpost_slow_reader_messages_dropped_total") > 0;
    wait_until(TIMEOUT, "messages are dropped", has_dropped);
}
