//! Measures a burst of 1,000 members reacting to one message within a second. All of them are
//! online, so each receives 1,000 events.

use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, TIMEOUT};
use serde_json::{Value, json};

use crate::{RARE_PINGS, Scale, backend, cpu_time_of, sleep_until};

const NAMES: [&str; 4] = ["👍", "🎉", "❤️", "😀"];
/// The message text repeats this sentence, which makes it easy to spot frames that include the
/// text.
const SENTENCE: &str = "The new version is out. ";

/// Totals over the frames that the members have received.
#[derive(Default)]
struct Received {
    rejections: usize,
    texts: usize,
    bytes: usize,
}

pub fn measure(scale: Scale) -> bool {
    let members: u32 = scale.pick(1000, 60);
    let cluster = Cluster::of(3, &RARE_PINGS);
    let node = &cluster.nodes[0];
    let users: Vec<_> = (0..members)
        .map(|number| format!("user-{number}"))
        .collect();
    backend::add_members(node, "all", &users);
    let connect = |user: &String| Client::welcomed(&node.url(user)).0;
    let mut clients: Vec<_> = users.iter().map(connect).collect();
    let text = SENTENCE.repeat(100);
    backend::send(node, &[backend::message("ann", "all", "news", &text)]);
    for client in &mut clients {
        client.expect("message");
    }

    let start = Instant::now();
    let mut received = Received::default();
    let mut sent = Duration::ZERO;
    let mut read = Duration::ZERO;
    let cpu_time = cpu_time_of(&cluster, || {
        for ((client, number), name) in clients.iter_mut().zip(0..).zip(NAMES.iter().cycle()) {
            sleep_until(start + Duration::from_secs(1) * number / members);
            client.send_json(&json!({
                "type": "react", "id": "r", "to": {"room": "all"}, "author": "ann", "target": "news", "name": name,
            }));
        }
        sent = start.elapsed();
        for client in &mut clients {
            let receipt = received.read_until(client, r#""type":"receipt""#);
            if !receipt.contains(r#""status":"accepted""#) {
                received.rejections += 1;
            }
        }
        // A marker that is delivered after all accepted reactions.
        backend::send(node, &[backend::message("ann", "all", "the-end", "")]);
        for client in &mut clients {
            received.read_until(client, "the-end");
        }
        read = start.elapsed();
    });

    let page = node.call_admin("GET", "/v1/rooms/all/messages", "");
    let count = |name: &&str| Value::as_u64(&page["messages"][0]["reactions"][name]["count"]);
    let stored: u64 = NAMES.iter().filter_map(count).sum();
    let Received {
        rejections,
        texts,
        bytes,
    } = received;
    assert_eq!(stored + rejections as u64, u64::from(members));
    println!("{members} members reacted in {sent:.2?}, and received all events after {read:.2?}");
    println!("rejected: {rejections}, frames with the message text: {texts} (target: 0 for both)");
    println!(
        "per reaction and reader: {} bytes (the text is {} bytes), {:.2?} of CPU",
        bytes / users.len().pow(2),
        text.len(),
        cpu_time / members.pow(2)
    );
    rejections == 0 && texts == 0
}

impl Received {
    /// Reads up to the first frame that contains `part`, and returns it. Frames are searched rather
    /// than parsed, because parsing a million of them would take CPU time away from the nodes.
    fn read_until(&mut self, client: &mut Client, part: &str) -> String {
        loop {
            let frame = client.text(3 * TIMEOUT).expect("a frame");
            self.bytes += frame.len();
            if frame.contains(SENTENCE) {
                self.texts += 1;
            }
            if frame.contains(part) {
                return frame;
            }
        }
    }
}
