//! Per-user CPU budgets: a session that stays within the message rate but causes expensive work is
//! throttled, so that other sessions are still served promptly.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, Node, Signal, TIMEOUT, frames, scaled, wait_until};
use serde_json::json;

use super::DEFAULT_RATE;

/// Builds a `join` request for `rooms` rooms.
fn join(id: &str, rooms: usize) -> String {
    let rooms: Vec<_> = (0..rooms)
        .map(|n| json!({"room": format!("r{n}")}))
        .collect();
    json!({"type": "join", "id": id, "rooms": rooms}).to_string()
}

/// A session that sends the same bytes in a loop until dropped.
struct Flood(Option<(TcpStream, thread::JoinHandle<()>)>);

impl Flood {
    fn new(node: &Node, user: &str, bytes: Vec<u8>, pause: Duration) -> Self {
        let stream = super::connect_from(super::OTHER_ADDRESS, node.listen);
        let mut writer = stream.try_clone().unwrap();
        let head = super::handshake(node, &format!("user={user}"));
        writer.write_all(head.as_bytes()).unwrap();
        let mut reader = stream.try_clone().unwrap();
        thread::spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            while reader.read(&mut buffer).is_ok_and(|count| count > 0) {}
        });
        let writer_thread = thread::spawn(move || {
            while writer.write_all(&bytes).is_ok() {
                thread::sleep(pause);
            }
        });
        Self(Some((stream, writer_thread)))
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        if let Some((stream, writer_thread)) = self.0.take() {
            let _ = stream.shutdown(std::net::Shutdown::Both);
            let _ = writer_thread.join();
        }
    }
}

/// Floods a node with `bytes`, and asserts that the flooding user stays within the CPU budget while
/// other sessions are served promptly.
fn assert_others_are_served(bytes: &[u8], pause: Duration) {
    let cluster = Cluster::of(1, &DEFAULT_RATE);
    let node = &cluster.nodes[0];
    let (mut anna, _) = Client::welcomed(&node.url("anna"));
    let (mut ben, _) = Client::welcomed(&node.url("ben"));
    let floods: Vec<_> = (0..6)
        .map(|_| Flood::new(node, "busy", bytes.to_vec(), pause))
        .collect();
    let is_throttled = || node.metric("ringpost_reads_paused_total") > 0;
    wait_until(TIMEOUT, "the floods are throttled", is_throttled);
    // Scheduling and timers are not charged to the user, so the node uses somewhat more CPU than
    // the budget allows.
    let start = Instant::now();
    let cpu_before = node.cpu_time();
    thread::sleep(Duration::from_secs(2));
    let load = node
        .cpu_time()
        .saturating_sub(cpu_before)
        .div_duration_f64(start.elapsed());
    assert!(load < 0.25, "{load:.2} of a core");
    let mut latencies: Vec<_> = (0..50)
        .map(|n| {
            let sent = Instant::now();
            assert_eq!(anna.deliver("ben", &format!("m{n}"), "1"), "sent");
            ben.expect("message");
            sent.elapsed()
        })
        .collect();
    latencies.sort();
    let median = latencies[latencies.len() / 2];
    // Without a cap on the work per turn, each delivery would take seconds.
    assert!(median < scaled(Duration::from_millis(100)), "{latencies:?}");
    assert_eq!(node.get("/healthz").status, 200);
    drop(floods);
}

#[test]
fn flood_of_large_joins_does_not_starve_other_users() {
    let list = frames::encode(true, frames::TEXT, join("j", 1000).as_bytes());
    assert_others_are_served(&list, Duration::from_millis(5));
}

#[test]
fn flood_of_fragments_does_not_starve_other_users() {
    let mut ping = frames::encode(false, frames::TEXT, b"{");
    ping.extend(frames::encode(false, frames::CONTINUATION, b" ").repeat(1000));
    let end = br#""type":"ping","id":"x"}"#;
    ping.extend(frames::encode(true, frames::CONTINUATION, end));
    assert_others_are_served(&ping, Duration::ZERO);
}

/// Builds a JSON object that is slow to parse: the fields in `first`, followed by about 60 KB of
/// short fields.
fn many_fields(first: &str) -> String {
    let fields: Vec<_> = (0..6000)
        .map(|number| format!(r#""f{number}":0"#))
        .collect();
    format!("{{{first},{}}}", fields.join(","))
}

fn text_frame(text: &str) -> Vec<u8> {
    frames::encode(true, frames::TEXT, text.as_bytes())
}

#[test]
fn flood_of_large_pings_does_not_starve_other_users() {
    let ping = many_fields(r#""type":"ping""#);
    assert_others_are_served(&text_frame(&ping), Duration::ZERO);
}

#[test]
fn flood_of_large_invalid_requests_does_not_starve_other_users() {
    let unknown = many_fields(r#""type":"unknown","id":"x""#);
    assert_others_are_served(&text_frame(&unknown), Duration::from_millis(5));
}

#[test]
fn flood_of_control_frames_does_not_starve_other_users() {
    let pongs = frames::encode(true, frames::PONG, b"").repeat(10_000);
    assert_others_are_served(&pongs, Duration::ZERO);
}

#[test]
fn user_over_budget_is_throttled_but_not_rejected_or_timed_out() {
    let heartbeat = ["--heartbeat-interval", "1s", "--heartbeat-timeout", "500ms"];
    let cluster = Cluster::reserve(1)
        .with(&DEFAULT_RATE)
        .with(&heartbeat)
        .started();
    let node = &cluster.nodes[0];
    let _flood = Flood::new(node, "anna", text_frame(&join("j", 1000)), Duration::ZERO);
    let (mut anna, _) = Client::welcomed(&node.url("anna"));
    let start = Instant::now();
    wait_until(3 * TIMEOUT, "throttling spans several heartbeats", || {
        anna.send_text(&join("j", 1000));
        let receipt = anna.expect("receipt");
        let rooms = receipt["rooms"].as_array().expect("a list of rooms");
        assert!(rooms.len() == 1000 && rooms.iter().all(|room| room["error"].is_null()));
        node.metric("ringpost_reads_paused_total") > 10 && start.elapsed() > Duration::from_secs(3)
    });
    anna.assert_quiet_and_alive();
    assert_eq!(node.metric("ringpost_rate_limited_total"), 0);
}

#[test]
fn process_pauses_are_not_charged_to_the_interrupted_user() {
    let mut cluster = Cluster::of(1, &DEFAULT_RATE);
    let node = &mut cluster.nodes[0];
    let (mut anna, _) = Client::welcomed(&node.url("anna"));
    for round in 0..8 {
        // The join keeps the node busy long enough that the signal often interrupts it.
        anna.send_text(&join("j", 1000));
        thread::sleep(Duration::from_micros(300 * round));
        node.signal(Signal::Stop);
        thread::sleep(Duration::from_millis(500));
        node.signal(Signal::Continue);
        assert_eq!(anna.expect("receipt")["status"], "joined");
    }
    anna.assert_quiet_and_alive();
    assert_eq!(node.metric("ringpost_reads_paused_total"), 0);
}

#[test]
fn reading_open_messages_with_thousands_of_fields_is_as_cheap_as_copying_them() {
    const ROOMS: usize = 50;
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let cpu_time_of_reads = |part: &str, id: &str| {
        for room in 0..ROOMS {
            node.call_admin("PUT", &format!("/v1/rooms/r{room}/members/mallory"), "");
            let head = format!(r#""from":"bot","to":{{"room":"r{room}"}}"#);
            let open = format!(r#"{{{head},"id":"{id}","body":[{part}],"open":true}}"#);
            let append =
                format!(r#"{{{head},"type":"append","id":"+{id}","target":"{id}","text":"x"}}"#);
            node.call_admin("POST", "/v1/send", &format!("[{open},{append}]"));
        }
        // Use a new session, which receives nothing but its own replies. The pages are not parsed
        // here, because that would take so long that the node's idle CPU usage would dominate the
        // measurement.
        let (mut mallory, _) = Client::welcomed(&node.url("mallory"));
        let before = node.cpu_time();
        for room in (0..ROOMS).cycle().take(500) {
            let list = mallory.request(&json!({"type": "rooms", "id": "q", "limit": 1}));
            assert_eq!(list["rooms"][0]["last"]["body"][0]["text"], "x");
            let stream = format!("room:r{room}");
            mallory.send_json(&json!({"type": "history", "id": "h", "stream": stream, "limit": 1}));
            let page = mallory.text(TIMEOUT).expect("a page");
            assert!(page.len() > 50_000 && page.contains(r#"{"text":"x","#));
        }
        node.cpu_time().saturating_sub(before)
    };
    let plain = format!(r#"{{"text":"","blob":"{}"}}"#, "x".repeat(60_000));
    let plain = cpu_time_of_reads(&plain, "plain");
    let hostile = cpu_time_of_reads(&many_fields(r#""text":"""#), "hostile");
    let slack = Duration::from_millis(50);
    assert!(hostile < 2 * plain + slack, "{hostile:?} vs. {plain:?}");
}
