//! Checks that an append does not get more expensive as its message grows.
//!
//! 200 multipart responses each grow to 400 KiB at 25 appends per second, and the cost of the last
//! appends is compared with that of the first. Every response has one reader, and each of a few
//! backend workers sends one batch of appends every 40 ms.

use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, Node, TIMEOUT};
use serde_json::{Value, json};

use crate::{RARE_PINGS, SAME_COST_MAX, Scale, backend, cpu_time_of, median, sleep_until};

const APPENDS_PER_SECOND: u32 = 25;
/// Text length per append. 1,600 appends add up to 400 KiB.
const TEXT_BYTES: usize = 256;
/// Cost is sampled once per run of this many appends. The first append in a run starts a new tool
/// call part and a new text part.
const APPENDS_PER_RUN: u32 = 50;
const WORKERS: usize = 4;

pub fn measure(scale: Scale) -> bool {
    let (responses, runs) = scale.pick((200, 32), (8, 2));
    let cluster = Cluster::of(3, &RARE_PINGS);
    let node = &cluster.nodes[0];
    let rooms: Vec<_> = (0..responses)
        .map(|number| format!("room-{number}"))
        .collect();
    let open = |room: &String| {
        let user = format!("reader-of-{room}");
        backend::add_members(node, room, std::slice::from_ref(&user));
        let (mut reader, _) = Client::welcomed(&node.url(&user));
        let mut first = backend::message("assistant", room, "answer", "");
        (first["body"], first["open"]) = (json!([]), json!(true));
        backend::send(node, &[first]);
        reader.expect("message");
        reader
    };
    let mut readers: Vec<_> = rooms.iter().map(open).collect();

    let start = Instant::now();
    let mut costs = Vec::new();
    let mut full_bodies = 0;
    for run in 0..runs {
        let numbers = run * APPENDS_PER_RUN..(run + 1) * APPENDS_PER_RUN;
        let cpu_time = cpu_time_of(&cluster, || {
            thread::scope(|scope| {
                let chunks = rooms.chunks(responses / WORKERS);
                for (rooms, node) in chunks.zip(cluster.nodes.iter().cycle()) {
                    let numbers = numbers.clone();
                    scope.spawn(move || send(node, rooms, numbers, start));
                }
            });
        });
        costs.push(cpu_time / APPENDS_PER_RUN / u32::try_from(responses).expect("fits in u32"));
        for reader in &mut readers {
            full_bodies += read_through(reader, numbers.end - 1);
        }
    }
    let appends = runs * APPENDS_PER_RUN;
    let elapsed = start.elapsed();
    let closing = cpu_time_of(&cluster, || finish(node, &rooms, &mut readers, appends));

    // Machine speed varies, so compare the medians of the first and last few runs.
    let sample_size = costs.len().div_ceil(8);
    let first = median(costs[..sample_size].to_vec());
    let last = median(costs[costs.len() - sample_size..].to_vec());
    let ratio = last.div_duration_f64(first);
    println!(
        "{responses} responses grew to {} KiB in {elapsed:.1?} (planned: {} s), with no rejections",
        appends as usize * TEXT_BYTES / 1024,
        appends / APPENDS_PER_SECOND
    );
    println!("full bodies sent instead of an append: {full_bodies}");
    println!("CPU per append: {first:.1?} at the start, {last:.1?} at the end");
    println!("ratio: {ratio:.2} (target: at most 1, or {SAME_COST_MAX} with noise)");
    println!("total CPU for the closing appends: {closing:.1?}");
    ratio <= SAME_COST_MAX
}

fn text(number: u32) -> String {
    format!("{number:x>TEXT_BYTES$}")
}

fn new_parts() -> [Value; 2] {
    [
        json!({"type": "tool-call", "name": "search"}),
        json!({"type": "text", "text": ""}),
    ]
}

fn append(room: &str, id: &str, text: &str) -> Value {
    json!({
        "type": "append", "from": "assistant", "to": {"room": room}, "id": id,
        "target": "answer", "text": text,
    })
}

/// Sends the given range of appends to each room, on schedule.
///
/// # Panics
///
/// Panics if an append is rejected.
fn send(node: &Node, rooms: &[String], numbers: Range<u32>, start: Instant) {
    for number in numbers {
        sleep_until(start + Duration::from_secs(1) * number / APPENDS_PER_SECOND);
        let id = format!("a{number}");
        let text = text(number);
        let request = |room: &String| {
            let mut request = append(room, &id, &text);
            if number % APPENDS_PER_RUN == 0 {
                request["parts"] = json!(new_parts());
            }
            request
        };
        backend::send(node, &rooms.iter().map(request).collect::<Vec<_>>());
    }
}

/// Reads up to and including append `number`. Returns how many frames carried the full body.
fn read_through(reader: &mut Client, number: u32) -> usize {
    let end = format!("x{number}\"");
    let mut full_bodies = 0;
    loop {
        let frame = reader.text(TIMEOUT).expect("an append");
        if !frame.contains(r#""type":"appended""#) {
            full_bodies += 1;
        }
        if frame.contains(&end) {
            return full_bodies;
        }
    }
}

/// Closes the responses, and checks that every reader receives the complete body.
fn finish(node: &Node, rooms: &[String], readers: &mut [Client], appends: u32) {
    let parts_of_run = |first: u32| {
        let mut parts = new_parts();
        let texts = (first..first + APPENDS_PER_RUN).map(text);
        parts[1]["text"] = texts.collect::<String>().into();
        parts
    };
    let run_starts = (0..appends).step_by(APPENDS_PER_RUN as usize);
    let expected: Value = run_starts.flat_map(parts_of_run).collect();
    for (room, reader) in rooms.iter().zip(readers) {
        let mut last = append(room, "last", "");
        last["done"] = json!(true);
        backend::send(node, &[last]);
        assert!(reader.expect("changed")["message"]["body"] == expected);
    }
}
