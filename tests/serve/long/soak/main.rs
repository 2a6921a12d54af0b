//! The soak test: three nodes with data directories, a webhook and a PostgreSQL archive run under
//! steady load while faults are injected at regular intervals.
//!
//! Run it with `just soak`. It requires Linux and PostgreSQL, but not root. Violations are printed
//! as they occur and do not stop the run, which always writes `soak.md`, `soak.svg` and
//! `postgres.log`.
//!
//! | Variable | Default | Meaning |
//! | --- | --- | --- |
//! | `RINGPOST_SOAK_MINUTES` | 60 | Duration of the load |
//! | `RINGPOST_SOAK_RATE` | 2000 | Messages per second, and number of users |
//! | `RINGPOST_SOAK_FAULT_SECONDS` | 120 | Interval between the starts of faults |
//! | `RINGPOST_SOAK_FLAGS` | none | Extra node flags, such as a smaller `--max-node-inbox-bytes` |
//! | `RINGPOST_SOAK_OUT` | `target/tmp/soak` | Output directory |
//! | `RINGPOST_CHAOS_SEED` | random | Seed for the workloads |
//!
//! # Workload
//!
//! With the defaults:
//!
//! - [`load`]: 2,000 users send a total of 2,000 stored 1 KB messages per second, a fifth of them
//!   to three-member rooms, and read and acknowledge what they receive. A tenth of the users
//!   periodically disconnect and resume.
//! - [`erasures`]: every two seconds, a backend erases an inbox, a room's messages, or everything
//!   that one user has sent.
//! - [`Conversations`]: a backend changes 40 conversations. It adds and removes members, sends,
//!   edits and deletes messages, and streams responses, some of which are canceled or abandoned.
//!   Each room is erased after about a minute at most, and replaced. Rooms occasionally pause for
//!   long enough to be passivated.
//! - [`faults`]: every two minutes, a node is killed, restarted or partitioned. After SIGTERM, it
//!   restarts immediately. Otherwise it returns once the other two hold all replicas. One node is
//!   only ever partitioned, never restarted.
//!
//! The [`webhook`] receives `message`, `changed` and `unread` events. Rows in the [`archive`] are
//! checked as they expire or, for a conversation, before its room is erased.
//!
//! The nodes use the default settings, except for [`Settings::repair_after`],
//! [`Settings::max_absence`], [`PASSIVATE_AFTER`] and [`ROOMS_PER_USER`].
//!
//! # Failure conditions
//!
//! - An accepted message does not reach all of its readers, unless it was erased or was room
//!   history that a full node evicted.
//! - The webhook or the archive lacks an accepted message or, in a conversation, its final text and
//!   state. Only erasure excuses a missing row; faults never do.
//! - A row for an erased message or room is still in the archive after three minutes.
//! - An erased message or deleted text is delivered, or appears in history outside a fault.
//! - A room's members, a user's room list or unread count, a stored message's text or state, or a
//!   subscriber's transcript differs from the model, or an erased room is not empty.
//! - A user receives anything written while they were not a member.
//! - A request is rejected outside a fault. A fault lasts until the cluster has settled.
//! - Memory, disk usage, tombstones or repair traffic keep growing (see [`growth`]).
//! - A data directory exceeds its documented size.

mod archive;
mod conversations;
mod erasures;
mod faults;
mod growth;
mod load;
mod login;
mod plot;
mod report;
mod samples;
mod webhook;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use ringpost_testkit::ledger::ROOM_SIZE;
use ringpost_testkit::network::Network;
use ringpost_testkit::postgres::Postgres;
use ringpost_testkit::workload::Conversations;
use ringpost_testkit::{Cluster, Rng, TIMEOUT, env_or, scaled, within};

use self::archive::{Expiry, RoomReader};
use self::conversations::{Context, PASSIVATE_AFTER, ROOMS_PER_USER};
use self::erasures::Eraser;
use self::faults::Fault;
use self::load::Load;
use self::report::Report;
use self::samples::{Sample, Sampler};
use self::webhook::Webhook;

/// Number of nodes. Each room of the steady load has one member on every node.
const NODES: usize = ROOM_SIZE;

/// Deadline for a feed event to take effect. It covers a fault and the catch-up afterwards.
const FEED_TIME: Duration = Duration::from_secs(180);

/// The parameters of a run.
#[derive(Debug, Clone)]
struct Settings {
    duration: Duration,
    /// Messages per second.
    rate: u32,
    fault_interval: Duration,
    /// Extra flags for the nodes.
    flags: String,
    out: PathBuf,
}

impl Settings {
    fn from_environment() -> Self {
        let out = Path::new(env!("CARGO_TARGET_TMPDIR")).join("soak");
        Self {
            duration: Duration::from_secs_f64(60.0 * env_or("RINGPOST_SOAK_MINUTES", 60.0)),
            rate: env_or("RINGPOST_SOAK_RATE", 2000),
            fault_interval: Duration::from_secs(env_or("RINGPOST_SOAK_FAULT_SECONDS", 120)),
            flags: env_or("RINGPOST_SOAK_FLAGS", String::new()),
            out: env_or("RINGPOST_SOAK_OUT", out),
        }
    }

    /// Returns `--max-absence`. It must outlast a fault, but expire tombstones soon enough for
    /// their count to level off in the first third of the run.
    fn max_absence(&self) -> Duration {
        Duration::from_secs((self.duration.as_secs() / 12).max(60))
    }

    /// Returns `--repair-after`, which is short enough to leave a quiet period between the repair
    /// and the next fault.
    fn repair_after(&self) -> Duration {
        self.fault_interval / 4
    }
}

/// Starts the database and the nodes. Skips the test if PostgreSQL is not installed.
fn start_cluster(settings: &Settings) -> Option<(Cluster, Network, Postgres, Webhook)> {
    let flags: Vec<&str> = settings.flags.split_whitespace().collect();
    let cluster =
        login::with_tokens(Cluster::reserve(NODES).with_production_defaults()).with(&flags);
    let (cluster, database) = archive::for_cluster(cluster)?;
    let (mut cluster, webhook) = Webhook::attach(cluster);
    let network = Network::between(&mut cluster);
    let all = cluster.all();
    let seconds = |duration: Duration| format!("{}s", duration.as_secs());
    for &index in &all {
        let directory = cluster.data_dir(index).display().to_string();
        let node = &mut cluster.nodes[index];
        node.args.extend(["--data-dir".to_owned(), directory]);
        // Use environment variables, so that `settings.flags` can override them.
        node.env.extend([
            ("RINGPOST_MAX_ABSENCE", seconds(settings.max_absence())),
            ("RINGPOST_REPAIR_AFTER", seconds(settings.repair_after())),
            ("RINGPOST_PASSIVATE_AFTER", seconds(PASSIVATE_AFTER)),
            ("RINGPOST_MAX_ROOMS_PER_USER", ROOMS_PER_USER.to_string()),
        ]);
    }
    network.start(&mut cluster, &all);
    cluster.wait_settled(3 * TIMEOUT);
    Some((cluster, network, database, webhook))
}

/// Sets a flag on drop, so that background threads stop even after a panic.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn sleep_until(time: Instant) {
    thread::sleep(time.saturating_duration_since(Instant::now()));
}

/// Runs one phase of the soak, and returns `false` if it panics. The report is written regardless.
fn completes(part: impl FnOnce()) -> bool {
    catch_unwind(AssertUnwindSafe(part)).is_ok()
}

#[test]
fn a_cluster_under_load_and_faults_loses_nothing_and_does_not_grow() {
    if !cfg!(target_os = "linux") {
        return ringpost_testkit::skipped("the soak reads /proc");
    }
    let settings = Settings::from_environment();
    // Do this first, so that a bad path does not cost an hour.
    fs::create_dir_all(&settings.out).expect("the directory can be created");
    rlimit::increase_nofile_limit(u64::MAX).expect("the open file limit can be raised");
    let Some((mut cluster, network, database, webhook)) = start_cluster(&settings) else {
        return;
    };
    println!("the logs are in {}", cluster.directory.display());
    let rooms = RoomReader::new(&database);
    let rng = Rng::from_env();
    let load = Load::connect(&cluster, settings.rate, rng.fork());
    let ledger = &load.ledger;
    let eraser = Eraser::new(&cluster, &load, rng.fork());
    let mut expiry = Expiry::new(&database, &load);
    let context = Arc::new(Context::new(ledger.clone(), rooms, settings.rate));
    webhook.serve(Arc::clone(&context));
    let addresses = cluster.nodes.iter().map(|node| (node.listen, node.admin));
    let conversations = Conversations::start_with(addresses, Some(context), &rng);
    let started_at = Instant::now();
    let monitor = Sampler::new(&cluster, ledger.clone(), started_at);
    let is_stopped = AtomicBool::new(false);
    let mut samples = Vec::new();
    let mut faults = Vec::new();
    load.send_for(settings.duration);

    let has_run = completes(|| {
        thread::scope(|scope| {
            let _stop = SetOnDrop(&is_stopped);
            scope.spawn(|| monitor.run(&is_stopped, &mut samples));
            scope.spawn(|| eraser.run(&is_stopped));
            scope.spawn(|| expiry.run(&is_stopped));
            let period = settings.fault_interval;
            for round in 0u32.. {
                let due = started_at + period * round + period / 4;
                // Even if the last fault overran, leave a period in which no request may be
                // rejected.
                let due = due.max(Instant::now() + period / 8);
                if due + period / 2 > started_at + settings.duration {
                    break;
                }
                sleep_until(due);
                let (kind, victim) = faults::plan(round as usize);
                let baseline_mib = faults::baseline_traffic(&network);
                ledger.lock().begin_fault();
                let fault = faults::inject(
                    &mut cluster,
                    &network,
                    kind,
                    victim,
                    baseline_mib,
                    started_at,
                );
                ledger.lock().end_fault(Instant::now());
                println!("{fault}");
                faults.push(fault);
                eraser.audit_recent();
            }
            sleep_until(started_at + settings.duration);
        });
    });

    if has_run && !completes(|| conversations.finish()) {
        let example = "a driver has panicked; see the test's output";
        ledger.lock().report("wrong conversation state", example);
    }
    let mut is_finished = has_run;
    if has_run {
        is_finished &= completes(|| {
            load.keep_all_online();
            expiry.wait_for_erasures();
            within(scaled(FEED_TIME), || {
                expiry.expire_all();
                ledger.lock().is_balanced()
            });
            ledger.lock().close_all();
            eraser.audit_all();
        });
    }
    let findings = ledger.lock().findings.clone();
    let report = Report::new(&settings, &findings, &samples, &faults, is_finished);
    publish(&settings, &report, &samples, &faults, &database);
    assert!(report.failures.is_empty(), "{}", report.failures.join("\n"));
}

/// Prints the report, and writes it, the plot and the database's log to the output directory.
fn publish(
    settings: &Settings,
    report: &Report,
    samples: &[Sample],
    faults: &[Fault],
    database: &Postgres,
) {
    let out = settings.out.display();
    println!("\n{}\nthe results are in {out}", report.text);
    fs::write(settings.out.join("postgres.log"), database.log()).expect("the log can be written");
    fs::write(settings.out.join("soak.md"), &report.text).expect("the report can be written");
    // The last fault may have outlasted the load.
    let end = samples.last().map_or_default(|sample| sample.at);
    let svg = plot::draw(samples, faults, settings.duration.max(end));
    fs::write(settings.out.join("soak.svg"), svg).expect("the plot can be written");
}
