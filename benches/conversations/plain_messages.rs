//! Compares the CPU and memory cost of a plain message (no mentions, reactions or parts) between
//! two builds.
//!
//! `RINGPOST_BASELINE` is the path of the other binary, which must be built with the same profile.
//! If it is unset, this build is compared with itself, which shows the noise level. Rounds
//! alternate between the builds, so that variations in machine speed affect them equally.

use std::time::Duration;

use ringpost_testkit::node::binary;
use ringpost_testkit::{Client, Cluster, Node, TIMEOUT};

use crate::{SAME_COST_MAX, Scale, backend, cpu_time_of, median};

const EXTRA_BYTES_MAX: usize = 16;
/// Number of conversations, each with a single member who is online.
const ROOMS: usize = 100;
/// Messages per room in each request.
const MESSAGES_PER_CALL: usize = 10;

/// The cost of one message.
#[derive(Clone, Copy)]
struct Cost {
    /// Summed over all nodes.
    cpu_time: Duration,
    /// Resident memory per replica.
    bytes: usize,
}

pub fn measure(scale: Scale) -> bool {
    let (rounds, calls) = scale.pick((5, 300), (1, 3));
    let baseline = std::env::var("RINGPOST_BASELINE").unwrap_or_else(|_| binary());
    let round = |_| [&binary(), &baseline].map(|binary| cost_with(binary, calls));
    let costs: Vec<_> = (0..rounds).map(round).collect();

    let [bytes, baseline_bytes] = [(0, "this build"), (1, &baseline)].map(|(index, name)| {
        let cpu_time = median(costs.iter().map(|pair| pair[index].cpu_time).collect());
        let bytes = median(costs.iter().map(|pair| pair[index].bytes).collect());
        println!("{name}: {cpu_time:.2?} of CPU per message, {bytes} bytes per replica");
        bytes
    });
    let ratios = costs
        .iter()
        .map(|[own, other]| own.cpu_time.div_duration_f64(other.cpu_time));
    let ratio = median(ratios.collect());
    let extra = bytes.saturating_sub(baseline_bytes);
    println!(
        "median ratio of {rounds} rounds: {ratio:.2} (target: at most 1, or {SAME_COST_MAX} with noise)"
    );
    println!("extra memory: {extra} bytes (target: at most {EXTRA_BYTES_MAX})");
    ratio <= SAME_COST_MAX && extra <= EXTRA_BYTES_MAX
}

/// Starts three nodes from the given binary and sends them 128-byte messages, all of which stay in
/// memory.
fn cost_with(binary: &str, calls: usize) -> Cost {
    let mut cluster = Cluster::reserve(3);
    for node in &mut cluster.nodes {
        binary.clone_into(&mut node.binary);
    }
    let cluster = cluster.started();
    let node = &cluster.nodes[0];
    let body = "x".repeat(128);
    // Each room is named after its only member.
    let names: Vec<_> = (0..ROOMS).map(|number| format!("user-{number}")).collect();
    let connect = |name: &String| {
        backend::add_members(node, name, std::slice::from_ref(name));
        Client::welcomed(&node.url(name)).0
    };
    let mut readers: Vec<_> = names.iter().map(connect).collect();
    let mut deliver = |call: usize| {
        let message = |number: usize| {
            let id = format!("{call:04}-{number:04}");
            backend::message("shop", &names[number % ROOMS], &id, &body)
        };
        let messages: Vec<_> = (0..ROOMS * MESSAGES_PER_CALL).map(message).collect();
        backend::send(node, &messages);
        for reader in &mut readers {
            for _ in 0..MESSAGES_PER_CALL {
                assert!(reader.text(TIMEOUT).expect("a message").contains(&body));
            }
        }
    };
    // Warm up: the first request allocates buffers that later ones reuse.
    deliver(0);
    let resident = || cluster.running().map(Node::resident_kib).sum::<usize>();
    let before = resident();
    let messages = calls * ROOMS * MESSAGES_PER_CALL;
    let cpu_time = cpu_time_of(&cluster, || (1..=calls).for_each(&mut deliver));
    Cost {
        cpu_time: cpu_time / u32::try_from(messages).expect("fits in u32"),
        bytes: resident().saturating_sub(before) * 1024 / (2 * messages),
    }
}
