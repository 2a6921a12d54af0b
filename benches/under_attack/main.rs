//! Measures how denial-of-service attacks affect legitimate clients, by comparing message latency
//! and node memory before and during each attack.
//!
//! ```text
//! cargo bench --bench under_attack
//! ```
//!
//! Twenty users each send twenty messages per second through a node with default settings. Latency
//! is measured from the scheduled send time. The attackers use a different IP address and run in a
//! separate, lowest-priority process, so that they do not simply starve the node of CPU on a small
//! machine.
//!
//! The benchmark fails if p99 latency rises by more than 20 ms, if a message is lost, or if memory
//! grows by more than the attack's allowance. Pass `--test` for a quick smoke test with no limits.

mod attacks;
mod socket;

use std::error::Error;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use attacks::{ATTACKS, Attack};
use serde_json::{Value, json};
use socket::{TEXT, frame, open, read};

const USERS: u32 = 20;
/// Interval between each user's messages.
const SEND_INTERVAL: Duration = Duration::from_millis(50);
const BASELINE_DURATION: Duration = Duration::from_secs(5);
const ATTACK_DURATION: Duration = Duration::from_secs(10);
const DURATION_IN_TEST: Duration = Duration::from_millis(500);
/// Allowed increase in p99 latency, in milliseconds.
const P99_INCREASE_MAX_MS: f64 = 20.0;
const CLIENT_IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// The argument that makes this binary run as the attacker process.
const ATTACKER_ARG: &str = "attack";

type BoxError = Box<dyn Error>;

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A child process that is killed on drop.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Node {
    process: Process,
    clients: SocketAddr,
    peers: SocketAddr,
    admin: SocketAddr,
}

impl Node {
    fn start() -> Result<Self, BoxError> {
        let any_port = "127.0.0.1:0";
        let mut process = Command::new(ringpost_testkit::node::binary())
            .args([
                "serve",
                "--id",
                "n1",
                "--insecure-users",
                "--listen",
                any_port,
            ])
            .args(["--peer-listen", any_port, "--admin-listen", any_port])
            // Exempt only the legitimate clients from the per-address limits.
            .args(["--exempt-networks", "127.0.0.1/32"])
            .env_remove("RUST_LOG")
            .stderr(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()?;
        let output = process.stdout.take().ok_or("no standard output")?;
        let process = Process(process);
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line)?;
        let ready: Value = serde_json::from_str(&line)?;
        let address = |name: &str| -> Result<SocketAddr, BoxError> {
            let text = ready[name].as_str().ok_or("no address")?;
            Ok(text.trim_start_matches("ws://").parse()?)
        };
        Ok(Self {
            process,
            clients: address("url")?,
            peers: address("peer")?,
            admin: address("admin")?,
        })
    }

    fn resident_mib(&self) -> Result<f64, BoxError> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.process.0.id()))?;
        let line = status.lines().find(|line| line.starts_with("VmRSS:"));
        let kib = line.and_then(|line| line.split_whitespace().nth(1));
        Ok(kib.ok_or("no VmRSS")?.parse::<f64>()? / 1024.0)
    }

    fn counter(&self, name: &str) -> Result<u64, BoxError> {
        let mut stream = TcpStream::connect(self.admin)?;
        stream
            .write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        let sample = format!("ringpost_{name}_total ");
        let value = text.lines().find_map(|line| line.strip_prefix(&sample));
        Ok(value.ok_or_else(|| format!("no {sample}"))?.parse()?)
    }
}

/// Message counts, and latencies in microseconds, for the legitimate users.
#[derive(Default)]
struct Stats {
    latencies: Mutex<Vec<u64>>,
    sent: AtomicU64,
    received: AtomicU64,
}

impl Stats {
    /// Collects latencies for `time`, and returns their p50 and p99 in milliseconds.
    fn sample_latency(&self, time: Duration, mut on_tick: impl FnMut()) -> (f64, f64) {
        locked(&self.latencies).clear();
        let start = Instant::now();
        while start.elapsed() < time {
            thread::sleep(Duration::from_millis(20));
            on_tick();
        }
        let mut all = std::mem::take(&mut *locked(&self.latencies));
        all.sort_unstable();
        let at = |part: usize| {
            let index = (all.len() * part / 100).min(all.len().saturating_sub(1));
            #[expect(clippy::cast_precision_loss, reason = "a few milliseconds")]
            all.get(index)
                .map_or(f64::INFINITY, |&micros| micros as f64 / 1000.0)
        };
        (at(50), at(99))
    }

    fn lost(&self) -> u64 {
        let lost = || {
            let received = self.received.load(Ordering::SeqCst);
            self.sent.load(Ordering::SeqCst).saturating_sub(received)
        };
        // Allow for messages that are still in flight.
        let start = Instant::now();
        while lost() > u64::from(USERS) / 2 && start.elapsed() < Duration::from_secs(5) {
            thread::sleep(Duration::from_millis(10));
        }
        lost().saturating_sub(USERS.into())
    }
}

fn micros_since(start: Instant) -> u64 {
    u64::try_from(start.elapsed().as_micros()).unwrap_or(u64::MAX)
}

/// Starts a legitimate user, who sends messages to a partner and acknowledges those it receives.
fn spawn_user(
    number: u32,
    to: SocketAddr,
    stats: &Arc<Stats>,
    start: Instant,
) -> Result<(), BoxError> {
    let mut stream = open(CLIENT_IP, to, &format!("user{number}"))?;
    stream.set_read_timeout(None)?;
    let mut writer = stream.try_clone()?;
    let other = format!("user{}", number ^ 1);
    let sending = Arc::clone(stats);
    thread::spawn(move || {
        // Stagger the users evenly across the send interval.
        let begin = start.elapsed() + SEND_INTERVAL * number / USERS;
        for count in 0_u32.. {
            let due = begin + SEND_INTERVAL * count;
            thread::sleep(due.saturating_sub(start.elapsed()));
            let text = json!({"type": "send", "id": format!("{number}-{count}"),
                "to": {"user": other}, "body": u64::try_from(due.as_micros()).unwrap_or(0)});
            sending.sent.fetch_add(1, Ordering::SeqCst);
            if writer
                .write_all(&frame(true, TEXT, text.to_string().as_bytes()))
                .is_err()
            {
                return;
            }
        }
    });
    let stats = Arc::clone(stats);
    thread::spawn(move || {
        while let Ok(text) = read(&mut stream) {
            let now = micros_since(start);
            let Ok(message) = serde_json::from_slice::<Value>(&text) else {
                continue;
            };
            if message["type"] != "message" {
                continue;
            }
            let due = message["body"].as_u64().unwrap_or_default();
            locked(&stats.latencies).push(now.saturating_sub(due));
            stats.received.fetch_add(1, Ordering::SeqCst);
            if message["offset"]
                .as_u64()
                .is_some_and(|offset| offset.is_multiple_of(50))
            {
                let ack = json!({"type": "ack", "stream": "inbox", "epoch": message["epoch"],
                    "offset": message["offset"]});
                let ack = frame(true, TEXT, ack.to_string().as_bytes());
                if stream.write_all(&ack).is_err() {
                    return;
                }
            }
        }
    });
    Ok(())
}

/// Runs one attack and prints the results. Returns whether they are within the limits.
fn measure(number: usize, attack: &Attack, times: (Duration, Duration)) -> Result<bool, BoxError> {
    let node = Node::start()?;
    let stats = Arc::new(Stats::default());
    let start = Instant::now();
    for user in 0..USERS {
        spawn_user(user, node.clients, &stats, start)?;
    }
    let baseline = stats.sample_latency(times.0, || {});
    let before = node.resident_mib()?;
    let target = if attack.targets_peer_port {
        node.peers
    } else {
        node.clients
    };
    let process = Command::new("nice")
        .args(["-n", "19"])
        .arg(std::env::current_exe()?)
        .args([ATTACKER_ARG, &number.to_string(), &target.to_string()])
        .spawn()
        .map(Process)?;
    let mut peak = before;
    let attacked = stats.sample_latency(times.1, || {
        peak = peak.max(node.resident_mib().unwrap_or(f64::INFINITY));
    });
    drop(process);
    let lost = stats.lost();
    let growth = peak - before;
    let counter = if attack.counter.is_empty() {
        String::new()
    } else {
        format!("{} {}", attack.counter, node.counter(attack.counter)?)
    };
    println!(
        "{:<28} {:>7.2} {:>7.2} {:>9.2} {:>7.2} {:>9.1} {:>6.0} {:>5}  {counter}",
        attack.name,
        baseline.0,
        baseline.1,
        attacked.0,
        attacked.1,
        growth,
        attack.memory_mib,
        lost
    );
    Ok(attacked.1 - baseline.1 <= P99_INCREASE_MAX_MS && growth <= attack.memory_mib && lost == 0)
}

fn main() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let [command, number, to] = &arguments[..]
        && command == ATTACKER_ARG
    {
        let attack = ATTACKS.get(number.parse::<usize>()?);
        attack.ok_or("no such attack")?.run(to.parse()?);
        return Ok(());
    }
    let test = arguments.iter().any(|argument| argument == "--test");
    let times = if test {
        (DURATION_IN_TEST, DURATION_IN_TEST)
    } else {
        (BASELINE_DURATION, ATTACK_DURATION)
    };
    println!(
        "{:28} before (ms)      attacked (ms)        memory (MiB)",
        ""
    );
    println!(
        "{:<28} {:>7} {:>7} {:>9} {:>7} {:>9} {:>6} {:>5}",
        "attack", "p50", "p99", "p50", "p99", "growth", "limit", "lost"
    );
    let mut failed = Vec::new();
    for (number, attack) in ATTACKS.iter().enumerate() {
        if !measure(number, attack, times)? {
            failed.push(attack.name);
        }
    }
    if test || failed.is_empty() {
        return Ok(());
    }
    Err(format!("limits exceeded under attack: {failed:?}").into())
}
