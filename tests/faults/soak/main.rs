//! The soak: three real nodes with data directories, a webhook and the archive, under a steady load of stored messages and
//! conversations, with removals and with a fault at regular intervals. One node is never restarted. `just soak` runs it. It
//! needs Linux and PostgreSQL, and no root.
//!
//! It fails if an accepted message is lost or does not reach the webhook and the archive, a removed one returns, a
//! conversation differs from its ledger, a request is refused outside a fault, or if memory, disk, marks of removal or the
//! bytes of a repair grow. It prints each failure when it happens, goes on, and writes `soak.svg` and `soak.md` in any case.
//!
//! | variable | default | |
//! | --- | --- | --- |
//! | `RINGPOST_SOAK_MINUTES` | 60 | duration of the load |
//! | `RINGPOST_SOAK_RATE` | 2000 | messages of 1 KB a second, and the number of users. Conversations add a tenth |
//! | `RINGPOST_SOAK_FAULT_SECONDS` | 120 | time from the start of one fault to the start of the next |
//! | `RINGPOST_SOAK_FLAGS` | none | more flags for the nodes, such as a smaller `--max-node-inbox-bytes` |
//! | `RINGPOST_SOAK_OUT` | `target/tmp/soak` | directory for the plot and the table |

mod archive;
mod conversations;
mod faults;
mod growth;
mod ledger;
mod load;
mod login;
mod network;
mod plot;
mod removals;
mod report;
mod room;
mod samples;
mod webhook;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use self::archive::{Expiry, RoomReader};
use self::conversations::{Conversations, ROOMS_PER_USER};
use self::faults::Fault;
use self::ledger::{FEED_TIME, SharedLedger};
use self::load::Load;
use self::network::Network;
use self::removals::Remover;
use self::report::Report;
use self::ringpost_testkit::postgres::Postgres;
use self::ringpost_testkit::{Cluster, promised, within};
use self::samples::{Sample, Sampler};
use self::webhook::Webhook;

/// Number of nodes.
const NODES: usize = 3;

/// The parameters of a run.
#[derive(Debug, Clone)]
struct Settings {
    duration: Duration,
    /// Messages a second.
    rate: u32,
    fault_interval: Duration,
    /// More flags for the nodes.
    flags: String,
    out: PathBuf,
}

impl Settings {
    fn from_environment() -> Self {
        let out = Path::new(env!("CARGO_TARGET_TMPDIR")).join("soak");
        Self {
            duration: Duration::from_secs_f64(60.0 * variable("RINGPOST_SOAK_MINUTES", 60.0)),
            rate: variable("RINGPOST_SOAK_RATE", 2000),
            fault_interval: Duration::from_secs(variable("RINGPOST_SOAK_FAULT_SECONDS", 120)),
            flags: variable("RINGPOST_SOAK_FLAGS", String::new()),
            out: variable("RINGPOST_SOAK_OUT", out),
        }
    }

    /// Returns `--max-absence`: longer than a fault, and so short that the number of marks levels off in the first third.
    fn max_absence(&self) -> Duration {
        Duration::from_secs((self.duration.as_secs() / 12).max(60))
    }

    /// Returns `--repair-after`: so short that the wait and the repair leave a calm time before the next fault.
    fn repair_after(&self) -> Duration {
        self.fault_interval / 4
    }
}

fn variable<T: FromStr>(name: &str, default: T) -> T {
    let parse = |text: String| text.parse().unwrap_or_else(|_| panic!("{name}={text}"));
    env::var(name).map_or(default, parse)
}

/// Starts the database, and nodes that reach each other only through the network. Without PostgreSQL the test is skipped.
fn start_cluster(settings: &Settings) -> Option<(Cluster, Network, Postgres, Webhook)> {
    let flags: Vec<&str> = settings.flags.split_whitespace().collect();
    let cluster = login::with_tokens(Cluster::reserve(NODES)).with(&flags);
    let (cluster, database) = archive::beside(cluster)?;
    let (mut cluster, webhook) = Webhook::of(cluster);
    let network = Network::between(cluster.nodes.iter().map(|node| node.peer).collect());
    let seeds: Vec<String> = network.addresses.iter().map(ToString::to_string).collect();
    for (node, address) in cluster.nodes.iter_mut().zip(&seeds) {
        let directory = cluster.directory.join(&node.id).display().to_string();
        let flags = ["--data-dir", &directory, "--advertise-peer", address];
        node.args.extend(flags.map(String::from));
        node.seeds = seeds.join(",");
        // Other tests raise these limits.
        let runner =
            "env -u RINGPOST_MESSAGE_RATE -u RINGPOST_MESSAGE_BURST -u RINGPOST_OVERLOAD_DELAY";
        node.runner = runner.split(' ').map(String::from).collect();
        // As variables, so that `settings.flags` can override them.
        node.runner.extend([
            format!("RINGPOST_MAX_ABSENCE={}s", settings.max_absence().as_secs()),
            format!(
                "RINGPOST_REPAIR_AFTER={}s",
                settings.repair_after().as_secs()
            ),
            format!("RINGPOST_MAX_ROOMS_PER_USER={ROOMS_PER_USER}"),
        ]);
    }
    Some((cluster.started(), network, database, webhook))
}

/// Sets a flag when it is dropped, so that other threads end after a panic, too.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn sleep_until(time: Instant) {
    thread::sleep(time.saturating_duration_since(Instant::now()));
}

/// Runs a part of the soak. Returns false after a panic, which must not prevent the report.
fn completes(part: impl FnOnce()) -> bool {
    catch_unwind(AssertUnwindSafe(part)).is_ok()
}

#[test]
fn a_cluster_under_load_and_faults_loses_nothing_and_does_not_grow() {
    if !cfg!(target_os = "linux") {
        return ringpost_testkit::skipped("the soak reads /proc");
    }
    let settings = Settings::from_environment();
    // Before the run, so that a wrong path does not cost an hour.
    fs::create_dir_all(&settings.out).expect("the directory can be created");
    rlimit::increase_nofile_limit(u64::MAX).expect("the limit of open files can be read");
    let Some((mut cluster, network, database, webhook)) = start_cluster(&settings) else {
        return;
    };
    println!("the logs are in {}", cluster.directory.display());
    let rooms = RoomReader::new(&database);
    let load = Load::connect(&cluster, settings.rate);
    let ledger: &SharedLedger = &load.ledger;
    let remover = Remover::new(&cluster, &load);
    let mut expiry = Expiry::new(&database, &load);
    let mut conversations = Conversations::start(&cluster, ledger, rooms, settings.rate);
    webhook.serve(ledger, Arc::clone(&conversations.office));
    let began = Instant::now();
    let probe = Sampler::new(&cluster, ledger, began);
    let (is_over, mut samples, mut faults) = (AtomicBool::new(false), Vec::new(), Vec::new());
    load.send_for(settings.duration);

    let has_run = completes(|| {
        thread::scope(|scope| {
            let _over = SetOnDrop(&is_over);
            scope.spawn(|| probe.run(&is_over, &mut samples));
            scope.spawn(|| remover.run(&is_over));
            scope.spawn(|| expiry.run(&is_over));
            let interval = settings.fault_interval;
            for number in 0u32.. {
                let due = began + interval * number + interval / 4;
                // Even after a fault that took too long there is a time in which nothing may be refused.
                let due = due.max(Instant::now() + interval / 8);
                if due + interval / 2 > began + settings.duration {
                    break;
                }
                sleep_until(due);
                let plan = faults::plan(number as usize);
                let usual_mib = faults::usual_traffic(&network);
                ledger.lock().begin_fault();
                let fault = faults::cause(&mut cluster, &network, plan, usual_mib, began);
                ledger.lock().end_fault(Instant::now());
                println!("{fault}");
                faults.push(fault);
                remover.audit_recent();
            }
            sleep_until(began + settings.duration);
        });
    });

    let mut is_finished = has_run && conversations.finish();
    if has_run {
        is_finished &= completes(|| {
            load.call_all_back();
            expiry.wait_for_removals();
            within(promised(FEED_TIME), || {
                expiry.expire_all();
                ledger.lock().is_balanced()
            });
            ledger.lock().close_all();
            remover.audit_all();
        });
    }
    let findings = ledger.lock().findings.clone();
    let report = Report::new(&settings, &findings, &samples, &faults, is_finished);
    publish(&settings, &report, &samples, &faults);
    assert!(report.failures.is_empty(), "{}", report.failures.join("\n"));
}

/// Prints the report, and writes it and the plot to their files.
fn publish(settings: &Settings, report: &Report, samples: &[Sample], faults: &[Fault]) {
    let out = settings.out.display();
    println!("\n{}\nsoak.svg and soak.md are in {out}", report.text);
    fs::write(settings.out.join("soak.md"), &report.text).expect("the table can be written");
    // The last fault may have outlasted the load.
    let end = samples.last().map(|sample| sample.at).unwrap_or_default();
    let svg = plot::draw(samples, faults, settings.duration.max(end));
    fs::write(settings.out.join("soak.svg"), svg).expect("the plot can be written");
}
