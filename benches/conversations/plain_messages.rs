//! The CPU time and the memory of a message without mentions, reactions or parts, against another build of the program.
//!
//! `RINGPOST_BASELINE` names that build, which must have the same profile. Without it this build is compared with itself,
//! which shows the noise. The two take turns, so that the speed of the machine affects both alike.

use std::time::Duration;

use ringpost_testkit::node::program;
use ringpost_testkit::{Client, Cluster, Node, PATIENCE};

use crate::{SAME_COST_MAX, Scale, backend, cpu_time_of, median};

const MORE_BYTES_MAX: usize = 16;
/// Number of conversations. Each has one member, who is online.
const ROOMS: usize = 100;
/// Messages to each room in one call.
const MESSAGES_OF_A_CALL: usize = 10;

/// What one message costs.
#[derive(Clone, Copy)]
struct Cost {
    /// Of all nodes.
    cpu_time: Duration,
    /// Resident memory of each of the two copies.
    bytes: usize,
}

pub fn measure(scale: Scale) -> bool {
    let (rounds, calls) = scale.pick((5, 300), (1, 3));
    let baseline = std::env::var("RINGPOST_BASELINE").unwrap_or_else(|_| program());
    let round = |_| [&program(), &baseline].map(|program| cost_with(program, calls));
    let costs: Vec<_> = (0..rounds).map(round).collect();

    let [bytes, baseline_bytes] = [(0, "this build"), (1, &baseline)].map(|(index, name)| {
        let cpu_time = median(costs.iter().map(|pair| pair[index].cpu_time).collect());
        let bytes = median(costs.iter().map(|pair| pair[index].bytes).collect());
        println!(
            "{name}: {cpu_time:.2?} of CPU time for a message, and {bytes} bytes for each copy"
        );
        bytes
    });
    let ratios = costs
        .iter()
        .map(|[own, other]| own.cpu_time.div_duration_f64(other.cpu_time));
    let (ratio, more) = (
        median(ratios.collect()),
        bytes.saturating_sub(baseline_bytes),
    );
    println!(
        "median ratio of {rounds} rounds: {ratio:.2} (at most 1, or {SAME_COST_MAX} with noise)"
    );
    println!("{more} bytes more (at most {MORE_BYTES_MAX})");
    ratio <= SAME_COST_MAX && more <= MORE_BYTES_MAX
}

/// Starts three nodes of a program, and sends them messages of 128 bytes, all of which stay in memory.
fn cost_with(program: &str, calls: usize) -> Cost {
    let mut cluster = Cluster::reserve(3);
    for node in &mut cluster.nodes {
        program.clone_into(&mut node.program);
    }
    let cluster = cluster.started();
    let (node, body) = (&cluster.nodes[0], "x".repeat(128));
    // A room has the name of its member.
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
        let messages: Vec<_> = (0..ROOMS * MESSAGES_OF_A_CALL).map(message).collect();
        backend::send(node, &messages);
        for reader in &mut readers {
            for _ in 0..MESSAGES_OF_A_CALL {
                assert!(reader.text(PATIENCE).expect("a message").contains(&body));
            }
        }
    };
    // The first call allocates buffers that the others use again.
    deliver(0);
    let resident = || cluster.running().map(Node::resident_kib).sum::<usize>();
    let (before, messages) = (resident(), calls * ROOMS * MESSAGES_OF_A_CALL);
    let cpu_time = cpu_time_of(&cluster, || (1..=calls).for_each(&mut deliver));
    Cost {
        cpu_time: cpu_time / u32::try_from(messages).expect("few messages"),
        bytes: resident().saturating_sub(before) * 1024 / (2 * messages),
    }
}
