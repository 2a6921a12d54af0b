//! Benchmarks a cluster whose conversations far exceed its memory: importing them, creating more,
//! activating one, listing a user's rooms, and recovering from the database alone.
//!
//! ```text
//! just history             # all parts
//! just history capacity    # more conversations than fit in memory
//! just history cpu         # the CPU cost of a message to an active conversation
//! just history database    # the cost to PostgreSQL
//! ```
//!
//! It runs three nodes on PostgreSQL, and then one node on SQLite. Each node has a data directory
//! and a budget of 128 MiB, but no rate limits or load shedding. The default size needs about 15 GB
//! of disk space.
//!
//! | Variable | Default | Meaning |
//! | --- | --- | --- |
//! | `RINGPOST_HISTORY_CONVERSATIONS` | 1000000 | Conversations to import; scales `capacity` |
//! | `RINGPOST_HISTORY_DATABASES` | `postgres,sqlite` | The databases that `capacity` runs on |
//! | `RINGPOST_BASELINE` | none | The binary that [`cpu`] compares this build with |
//!
//! Each result is printed next to its target, and memory is plotted in `target/tmp/history/`. Wrong
//! data fails the run, but a missed target does not. Pass `--test` for a quick smoke test.

mod capacity;
mod cpu;
mod database;
mod memory;
mod recovery;
mod tickets;

use std::fmt::Display;
use std::process::Command;
use std::time::Duration;

use ringpost_testkit::node::binary;
use ringpost_testkit::postgres::{Postgres, wait_archive_state};
use ringpost_testkit::{Cluster, Node, env_or, http};
use serde_json::Value;

use self::tickets::Tickets;

/// Each node's `--max-node-inbox-bytes`.
const BUDGET_BYTES: u32 = 128 << 20;
/// Deadline for anything that is slow rather than stuck. It is far above every target.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// PostgreSQL's defaults are too small for ten million rows. Commits stay durable.
const POSTGRES_SETTINGS: &str = "shared_buffers = 1GB\nmax_wal_size = 4GB";

fn main() {
    let (flags, parts): (Vec<_>, Vec<_>) = std::env::args()
        .skip(1)
        .partition(|argument| argument.starts_with("--"));
    let is_test = flags.iter().any(|flag| flag == "--test");
    let is_selected = |name: &str| parts.is_empty() || parts.iter().any(|part| part == name);
    if is_selected("capacity") {
        let default = if is_test { 400 } else { 1_000_000 };
        let tickets = Tickets::new(env_or("RINGPOST_HISTORY_CONVERSATIONS", default));
        let databases = env_or("RINGPOST_HISTORY_DATABASES", "postgres,sqlite".to_owned());
        for database in databases.split(',') {
            match database {
                "postgres" => measure_postgres(tickets),
                "sqlite" => measure_sqlite(tickets),
                _ => panic!("unknown database {database:?}: use postgres or sqlite"),
            }
        }
    }
    if is_selected("cpu") {
        cpu::measure(is_test);
    }
    if is_selected("database") {
        database::measure(is_test);
    }
}

fn measure_postgres(tickets: Tickets) {
    println!("\n== three nodes on PostgreSQL");
    let Some((_database, mut cluster)) = start_on_postgres(reserve(3)) else {
        return;
    };
    wait_archive_state(&cluster, "ok");
    capacity::measure("postgres", &cluster, tickets);
    recovery::measure(&mut cluster, tickets);
}

fn measure_sqlite(tickets: Tickets) {
    println!("\n== one node on SQLite");
    let cluster = reserve(1).with(&["--archive"]).started();
    wait_archive_state(&cluster, "ok");
    capacity::measure("sqlite", &cluster, tickets);
}

fn reserve(nodes: usize) -> Cluster {
    let budget = format!("--max-node-inbox-bytes={BUDGET_BYTES}");
    Cluster::reserve(nodes).with_disks("auto").with(&[&budget])
}

/// Starts a new database, and then the cluster with `--archive`. It assumes nothing about the
/// schema, so that it works for older builds. Returns `None` if PostgreSQL is not installed.
fn start_on_postgres(cluster: Cluster) -> Option<(Postgres, Cluster)> {
    let database = Postgres::for_cluster(&cluster)?;
    database.configure(POSTGRES_SETTINGS);
    database.start();
    let cluster = database.as_database_of(cluster.with(&["--archive"]), "disable");
    Some((database, cluster.started()))
}

/// Prints a result next to its target.
fn report(result: impl Display, target: impl Display, is_met: bool) {
    let verdict = if is_met { "met" } else { "MISSED" };
    println!("{result} (target: {target}; {verdict})");
}

/// Sums a metric over the running nodes.
fn total(cluster: &Cluster, metric: &str) -> u64 {
    cluster.running().map(|node| node.metric(metric)).sum()
}

/// Runs a `ringpost` command against a node. The error has the last lines of its output.
fn command(node: &Node, args: &[&str]) -> Result<(), String> {
    let mut command = Command::new(binary());
    command.env_clear().args(args);
    command.arg(format!("--node=http://{}", node.admin));
    command.arg(format!("--timeout={}s", WAIT_MAX.as_secs()));
    let output = command.output().expect("ringpost starts");
    if output.status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&output.stderr) + String::from_utf8_lossy(&output.stdout);
    let lines: Vec<_> = text.lines().collect();
    Err(lines[lines.len().saturating_sub(25)..].join("\n"))
}

/// Calls the HTTP API. A rejected message or an incomplete room list counts as an error.
fn call(node: &Node, method: &str, path: &str, body: &str) -> Result<Value, String> {
    let headers = [("Content-Type", "application/json")];
    let response = http::call(node.admin, (method, path), &headers, body.as_bytes());
    let response = response.map_err(|error| format!("{method} {path}: {error}"))?;
    if response.status == 200 {
        let reply = response.json();
        let mut receipts = reply.as_array().into_iter().flatten();
        let is_accepted = receipts.all(|receipt| receipt["status"] == "accepted");
        if is_accepted && reply["partial"] != true && reply["unavailable"].is_null() {
            return Ok(reply);
        }
    }
    Err(format!("{method} {path}: {}", response.text()))
}
