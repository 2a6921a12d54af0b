//! 200 answers with parts grow to 400 KiB, by 25 appends a second each. The cost of the last appends, against the first.
//!
//! Each answer has one reader. A few workers of a backend each send one list of appends every 40 ms.

use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, Node, PATIENCE};
use serde_json::{Value, json};

use crate::{RARE_PINGS, SAME_COST_MAX, Scale, backend, cpu_time_of, median, sleep_until};

const APPENDS_A_SECOND: u32 = 25;
/// Length of the text of each append. 1,600 of them make 400 KiB.
const TEXT_BYTES: usize = 256;
/// The cost is measured for each run of this many appends. The first append of a run adds a tool call and a new text.
const APPENDS_OF_A_RUN: u32 = 50;
const WORKERS: usize = 4;

pub fn measure(scale: Scale) -> bool {
    let (answers, runs) = scale.pick((200, 32), (8, 2));
    let cluster = Cluster::of(3, &RARE_PINGS);
    let node = &cluster.nodes[0];
    let rooms: Vec<_> = (0..answers)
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

    let (start, mut costs, mut wholes) = (Instant::now(), Vec::new(), 0);
    for run in 0..runs {
        let numbers = run * APPENDS_OF_A_RUN..(run + 1) * APPENDS_OF_A_RUN;
        let cpu_time = cpu_time_of(&cluster, || {
            thread::scope(|scope| {
                let shares = rooms.chunks(answers / WORKERS);
                for (rooms, node) in shares.zip(cluster.nodes.iter().cycle()) {
                    let numbers = numbers.clone();
                    scope.spawn(move || send(node, rooms, numbers, start));
                }
            });
        });
        costs.push(cpu_time / APPENDS_OF_A_RUN / u32::try_from(answers).expect("few answers"));
        for reader in &mut readers {
            wholes += read_through(reader, numbers.end - 1);
        }
    }
    let (appends, took) = (runs * APPENDS_OF_A_RUN, start.elapsed());
    let closing = cpu_time_of(&cluster, || finish(node, &rooms, &mut readers, appends));

    // The speed of a machine varies, so each end counts as the median of several runs.
    let ends = costs.len().div_ceil(8);
    let first = median(costs[..ends].to_vec());
    let last = median(costs[costs.len() - ends..].to_vec());
    let ratio = last.div_duration_f64(first);
    println!(
        "{answers} answers have grown to {} KiB in {took:.1?} ({} s were planned); nothing was refused",
        appends as usize * TEXT_BYTES / 1024,
        appends / APPENDS_A_SECOND
    );
    println!("readers got the whole body in place of an append {wholes} times");
    println!("CPU time of an append: {first:.1?} at first, {last:.1?} at last");
    println!("ratio: {ratio:.2} (at most 1, or {SAME_COST_MAX} with noise)");
    println!("of the closing ones together: {closing:.1?}");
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
    json!({"type": "append", "from": "assistant", "to": {"room": room}, "id": id, "target": "answer", "text": text})
}

/// Sends the appends with these numbers to each room, each at its time.
///
/// # Panics
/// If one is refused.
fn send(node: &Node, rooms: &[String], numbers: Range<u32>, start: Instant) {
    for number in numbers {
        sleep_until(start + Duration::from_secs(1) * number / APPENDS_A_SECOND);
        let (id, text) = (format!("a{number}"), text(number));
        let request = |room: &String| {
            let mut request = append(room, &id, &text);
            if number % APPENDS_OF_A_RUN == 0 {
                request["parts"] = json!(new_parts());
            }
            request
        };
        backend::send(node, &rooms.iter().map(request).collect::<Vec<_>>());
    }
}

/// Reads up to the append with this number. Returns the number of frames that had the whole body.
fn read_through(reader: &mut Client, number: u32) -> usize {
    let (end, mut wholes) = (format!("x{number}\""), 0);
    loop {
        let frame = reader.text(PATIENCE).expect("an append");
        wholes += usize::from(!frame.contains(r#""type":"appended""#));
        if frame.contains(&end) {
            return wholes;
        }
    }
}

/// Completes the answers, and checks that each reader gets all that was appended.
fn finish(node: &Node, rooms: &[String], readers: &mut [Client], appends: u32) {
    let parts_of_run = |first: u32| {
        let mut parts = new_parts();
        let texts = (first..first + APPENDS_OF_A_RUN).map(text);
        parts[1]["text"] = texts.collect::<String>().into();
        parts
    };
    let firsts = (0..appends).step_by(APPENDS_OF_A_RUN as usize);
    let whole: Value = firsts.flat_map(parts_of_run).collect();
    for (room, reader) in rooms.iter().zip(readers) {
        let mut last = append(room, "last", "");
        last["done"] = json!(true);
        backend::send(node, &[last]);
        assert!(reader.expect("changed")["message"]["body"] == whole);
    }
}
