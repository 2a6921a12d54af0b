//! Benchmarks the PostgreSQL archive on three nodes: its lag and CPU cost under load, and the
//! latency of reading a page of history. It uses plain rooms; `just history` covers conversations.
//!
//! ```text
//! cargo bench --profile checked --bench archive
//! ```
//!
//! The benchmark starts its own database, so it needs the PostgreSQL binaries and 6 GB of disk
//! space. Pass `--test` for a quick smoke test.

use std::time::{Duration, Instant};

use ringpost_testkit::postgres::{Psql, wait_archived, with_archive};
use ringpost_testkit::{Client, Cluster, Node};
use serde_json::{Value, json};

const ROOMS: u32 = 1000;
/// Messages per second.
const RATE: u32 = 5000;
/// Messages per request.
const BATCH_SIZE: u32 = 50;

fn quantiles(mut times: Vec<Duration>) -> String {
    times.sort_unstable();
    let [median, p99] = [50, 99].map(|percent| times[times.len() * percent / 100]);
    format!(
        "median {median:.1?}, p99 {p99:.1?}, max {:.1?}",
        times[times.len() - 1]
    )
}

/// Sends messages round-robin to all rooms at [`RATE`]. Prints the achieved rate, the CPU time per
/// message and the archive lag.
fn measure_load(name: &str, cluster: &Cluster, count: u32) {
    let cpu = || cluster.nodes.iter().map(Node::cpu_time).sum::<Duration>();
    let start = Instant::now();
    let cpu_before = cpu();
    let mut lags = Vec::new();
    for (batch, node) in (0..count / BATCH_SIZE).zip(cluster.nodes.iter().cycle()) {
        let first = batch * BATCH_SIZE;
        std::thread::sleep(
            (Duration::from_secs(first.into()) / RATE).saturating_sub(start.elapsed()),
        );
        let message = |n: u32| {
            json!({
                "from": format!("u{}", n % 977),
                "to": {"room": format!("live{}", n % ROOMS)},
                "id": n.to_string(),
                "body": "x".repeat(100),
            })
        };
        node.call_admin(
            "POST",
            "/v1/send",
            &(first..first + BATCH_SIZE)
                .map(message)
                .collect::<Value>()
                .to_string(),
        );
        if batch % 19 == 0 {
            lags.push(Duration::from_secs_f64(
                node.metric_f64("ringpost_archive_lag_seconds"),
            ));
        }
    }
    let rate = f64::from(count) / start.elapsed().as_secs_f64();
    let cpu_per_message = cpu().saturating_sub(cpu_before) / count;
    println!(
        "{name}: {rate:.0} messages/s, {cpu_per_message:.1?} of CPU per message; lag: {}",
        quantiles(lags)
    );
}

/// Fills the table with rows from a previous cluster. The rooms are interleaved, so that every row
/// in a page of history is in a different disk block.
fn fill(sql: &mut Psql, count: u32) {
    sql.run("SET statement_timeout = 0; SET maintenance_work_mem = '1GB'");
    // Drop the indexes for the bulk insert, and rebuild them afterward.
    let indexes = sql.run(
        "SELECT indexname, indexdef FROM pg_indexes \
         WHERE tablename = 'ringpost_messages' AND indexname NOT LIKE '%pkey'",
    );
    let (names, definitions): (Vec<_>, Vec<_>) = indexes
        .iter()
        .filter_map(|line| line.split_once('|'))
        .unzip();
    sql.run(&format!(
        r#"DROP INDEX {}; ALTER TABLE ringpost_messages DROP CONSTRAINT ringpost_messages_pkey;
        INSERT INTO ringpost_messages (stream, sender, id, body, ts, epoch, "offset", version, revision, key, first_version)
        SELECT 'room:old' || n % {ROOMS}, 'u' || n % 977, n, '"' || repeat('x', 100) || '"', now(), '1-1-1', n / {ROOMS} + 1, n + 1, 0, md5(n::text)::uuid, n + 1
        FROM generate_series(0, {count} - 1) n;
        ALTER TABLE ringpost_messages ADD PRIMARY KEY (sender, key, first_version); {}; ANALYZE; CHECKPOINT"#,
        names.join(", "),
        definitions.join("; "),
    ));
}

/// Measures and prints the latency of fetching pages of 50 messages.
fn measure_pages(name: &str, cluster: &Cluster, count: u32, request: impl Fn(u32) -> Value) {
    let mut times = Vec::new();
    for number in 0..count {
        // History requests are rate limited per user, so use a new user each time.
        let mut client = Client::welcomed(&cluster.nodes[0].url(&format!("reader{number}"))).0;
        let start = Instant::now();
        let page = client.request(&request(number));
        times.push(start.elapsed());
        assert_eq!(
            page["messages"].as_array().map(Vec::len),
            Some(50),
            "{page}"
        );
    }
    println!("history page from {name}: {}", quantiles(times));
}

fn main() {
    let is_test = std::env::args().any(|flag| flag == "--test");
    let (messages, rows, pages) = if is_test {
        (500, 60_000, 5)
    } else {
        (300_000, 10_000_000, 1000)
    };
    let Some((cluster, database)) = with_archive(Cluster::reserve(3)) else {
        return;
    };
    let mut sql = database.session();
    fill(&mut sql, rows);
    measure_load(&format!("into {rows} rows"), &cluster, messages);
    wait_archived(&cluster);
    let live = "SELECT count(*) FROM ringpost_messages WHERE stream LIKE 'room:live%'";
    assert_eq!(sql.run(live), [messages.to_string()]);

    cluster.nodes[0].post_numbered(&json!({"room": "recent"}), 0..100);
    measure_pages(
        "memory",
        &cluster,
        pages,
        |_| json!({"type": "history", "id": "h", "stream": "room:recent"}),
    );
    measure_pages("the archive", &cluster, pages, |number| {
        let before = json!({"epoch": "1-1-1", "offset": 51 + number * 7919 % (rows / ROOMS - 50)});
        let stream = format!("room:old{}", number % ROOMS);
        json!({"type": "history", "id": "h", "stream": stream, "before": before})
    });
}
