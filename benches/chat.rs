//! Measures the CPU time of a chat message that every member reads, on three nodes with tokens,
//! data directories and a PostgreSQL archive. Linux only.
//!
//! ```text
//! just chat
//! RINGPOST_BASELINE=path/to/ringpost just chat    # compares two builds
//! ```
//!
//! It counts the time of the nodes, less what they use while idle, but not that of the database.
//! Rounds alternate between the builds, so that variations in machine speed affect them equally.
//! Pass `--test` for a quick smoke test.

use std::time::{Duration, Instant};
use std::{env, fs, thread};

use ringpost_testkit::issuer::sign_with_secret;
use ringpost_testkit::node::binary;
use ringpost_testkit::postgres::with_archive;
use ringpost_testkit::workload::Readers;
use ringpost_testkit::{Cluster, Node};
use serde_json::json;

const SECRET: &str = "the secret that signs the benchmark's tokens";
/// The members per conversation, and the messages per second.
const WORKLOADS: [(usize, u32); 2] = [(20, 10), (2, 50)];
const USERS: usize = 400;

fn main() {
    let is_test = env::args().any(|argument| argument == "--test");
    let (rounds, seconds) = if is_test { (1, 1) } else { (3, 10) };
    let baseline = env::var("RINGPOST_BASELINE").ok();
    let builds: Vec<_> = [binary()].into_iter().chain(baseline).collect();
    for (members, rate) in WORKLOADS {
        println!("\n== a message that {members} members read, at {rate} per second");
        let mut costs = vec![Vec::new(); builds.len()];
        for _ in 0..rounds {
            for (build, costs) in builds.iter().zip(&mut costs) {
                let Some(cost) = measure(build, members, rate, seconds) else {
                    return;
                };
                costs.push(cost);
            }
        }
        for (build, costs) in builds.iter().zip(&mut costs) {
            costs.sort();
            let [(least, _), (cpu, frames), (most, _)] =
                [0, rounds / 2, rounds - 1].map(|index| costs[index]);
            println!("{cpu:.2?} of CPU ({least:.2?} to {most:.2?}) and {frames} frames: {build}");
        }
    }
}

/// Returns the CPU time and the frames per message, or `None` if PostgreSQL is not installed.
fn measure(build: &str, members: usize, rate: u32, seconds: u32) -> Option<(Duration, usize)> {
    let mut cluster = Cluster::reserve(3).with_production_defaults();
    let secret = cluster.directory.join("jwt-secret");
    fs::write(&secret, SECRET).expect("the file can be written");
    for node in &mut cluster.nodes {
        build.clone_into(&mut node.binary);
    }
    // The clients are read in turn, so they cannot respond to pings in time.
    let cluster = cluster.with_disks("auto").with(&[
        "--heartbeat-interval=10m",
        &format!("--jwt-secret-file={}", secret.display()),
    ]);
    let (cluster, _database) = with_archive(cluster)?;
    let url = |node: &Node, user: &str| {
        let token = sign_with_secret(SECRET, &json!({"sub": user}));
        format!("ws://{}/ws?token={token}", node.listen)
    };
    let mut readers = Readers::connect(&cluster, USERS / members, members, url);
    let interval = Duration::from_secs(1) / rate;
    readers.chat(USERS / members, interval);

    // Returns the CPU time and the elapsed time of `work`.
    let usage = |work: &mut dyn FnMut()| {
        let cpu_time = || cluster.running().map(Node::cpu_time).sum::<Duration>();
        let (start, before) = (Instant::now(), cpu_time());
        work();
        (cpu_time().saturating_sub(before), start.elapsed())
    };
    let period = Duration::from_secs(seconds.into());
    // A node takes 1.5 s to become idle.
    thread::sleep(period / 4);
    let (idle_cpu, idle_time) = usage(&mut || thread::sleep(period / 2));
    let (count, mut frames) = (rate * seconds, 0);
    let (cpu, time) = usage(&mut || frames = readers.chat(count as usize, interval));
    let cpu = cpu.saturating_sub(idle_cpu.mul_f64(time.div_duration_f64(idle_time)));
    Some((cpu / count, frames / count as usize))
}
