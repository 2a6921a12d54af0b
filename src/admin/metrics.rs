//! `GET /metrics`: all counters and gauges of the node, in the text exposition format 0.0.4 of Prometheus.
//!
//! A metrics library would need to own the counters or copy each of them at every scrape, so the text is written here.

use std::fmt::{Display, Write as _};
use std::fs;
use std::time::Duration;

use crate::metrics::gauges::Gauges;
use crate::ring::view::{Member, MemberState};
use crate::router::{BOUNDS, Durations, Router};
use crate::runtime::log_queue::dropped_lines;
use crate::service::Readiness;

pub(super) fn render(router: &Router, readiness: &Readiness, gauges: &Gauges) -> String {
    let mut text = Exposition::default();
    let (info, version) = ("ringpost_build_info", env!("CARGO_PKG_VERSION"));
    text.family("gauge", info, "The version that runs.");
    text.sample(info, &format!("version=\"{version}\""), 1);
    for (name, help, value) in router.counters().all() {
        text.single("counter", &format!("ringpost_{name}_total"), help, value);
    }
    let help =
        "Lines of the log dropped because standard error was not read in time or was closed.";
    text.single(
        "counter",
        "ringpost_log_lines_dropped_total",
        help,
        dropped_lines(),
    );
    durations(&mut text, router);
    streams_and_sessions(&mut text, router, gauges);
    cluster(&mut text, router, readiness);
    process(&mut text, router.generation().0);
    text.0
}

fn durations(text: &mut Exposition, router: &Router) {
    let timings = &router.timings;
    let paths = [
        (r#"path="local""#, &timings.local.get()),
        (r#"path="hop""#, &timings.hop.get()),
        (r#"path="guest""#, &timings.guest.get()),
    ];
    let help = "Time from accepting a message until it is in the recipients' queues (local), or until the owner (hop) \
                or the guest's node (guest) has confirmed that.";
    text.histogram("ringpost_delivery_seconds", help, &paths);
    let [qos0, qos1] = &timings.receipts;
    let by_qos = [(r#"qos="0""#, &qos0.get()), (r#"qos="1""#, &qos1.get())];
    let help = "Time from accepting a message to its receipt, successful or not; without messages to everyone, and \
                without those refused at once for their rate, their rights or their id.";
    text.histogram("ringpost_receipt_seconds", help, &by_qos);
    let help = "Time from sending messages to a replica to its acknowledgement.";
    let copies = timings.replication.get();
    text.histogram("ringpost_replication_seconds", help, &[("", &copies)]);
}

fn streams_and_sessions(text: &mut Exposition, router: &Router, gauges: &Gauges) {
    let (sessions, guests) = router.counts();
    text.gauge("sessions", "Sessions on this node.", sessions);
    let help = "Sessions on other nodes of users that this node owns.";
    text.gauge("guests", help, guests);
    let (copies, owned, bytes) = router.stream_counts();
    text.gauge("streams_held", "Streams with a copy on this node.", copies);
    text.gauge("streams_owned", "Streams that this node owns.", owned);
    let help = "Bytes of kept messages on this node, copies included, as of seconds ago.";
    text.gauge("inbox_bytes", help, bytes);
    let help =
        "The part of ringpost_inbox_bytes that cannot be evicted: unread messages, remembered ids.";
    text.gauge("promised_bytes", help, router.memory().promised);
    let help = "Tries to store a message that had to wait until history was evicted.";
    let waits = router.eviction_waits();
    text.single("counter", "ringpost_eviction_waits_total", help, waits);
    let help = "Streams of this node that lack copies or are being taken over.";
    let lacking = router.under_replicated();
    text.gauge("streams_under_replicated", help, lacking);
    let help = "Messages to be kept, from senders at this node, that have no receipt yet.";
    text.gauge("messages_pending", help, router.unresolved());
    let help = "Keys, secrets and certificates in use whose files have changed and are invalid.";
    text.gauge("key_files_unusable", help, gauges.key_files_unusable.get());
    let help = "Webhook events that the receiver does not have yet.";
    text.gauge("webhook_queued", help, gauges.webhook_queued.get());
}

fn cluster(text: &mut Exposition, router: &Router, readiness: &Readiness) {
    let help = "1 if load balancers should send clients to this node, like /readyz, otherwise 0.";
    text.gauge("ready", help, u8::from(readiness.why_not_ready().is_none()));
    let topology = router.topology();
    let members = |which: fn(&&Member) -> bool| topology.view.members.iter().filter(which).count();
    let alive = members(|member| member.state == MemberState::Alive);
    text.gauge("members_alive", "Live members, including this node.", alive);
    let suspect = members(|member| member.state == MemberState::Suspect);
    let help = "Members that did not answer and are declared down unless they object.";
    text.gauge("members_suspect", help, suspect);
    let draining = members(|member| member.draining && member.state != MemberState::Down);
    let help = "Members that are stopping and own nothing any more.";
    text.gauge("members_draining", help, draining);
    let connected = topology.links().filter(|link| link.is_connected());
    let depths = topology.links().map(|link| link.depth());
    let (waiting, unanswered) = depths.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
    text.gauge("links_connected", "Open links to peers.", connected.count());
    text.gauge("link_waiting", "Requests that wait for a peer.", waiting);
    let help = "Messages sent to a peer and not answered.";
    text.gauge("link_unanswered", help, unanswered);
}

/// Adds the metrics of the process, with the names that Prometheus' client libraries use. Only the start time is
/// available on systems other than Linux.
fn process(text: &mut Exposition, started_unix_ms: u64) {
    let help = "Start time of the process since unix epoch in seconds.";
    let seconds = Duration::from_millis(started_unix_ms).as_secs_f64();
    text.single("gauge", "process_start_time_seconds", help, seconds);

    let read = |path| fs::read_to_string(path).unwrap_or_default();
    if let Some(ticks) = cpu_ticks(&read("/proc/self/stat")) {
        let help = "User and system CPU time spent, in seconds.";
        // User space always sees 100 ticks per second, regardless of the kernel's own frequency.
        text.single("counter", "process_cpu_seconds_total", help, ticks / 100.0);
    }
    let status = read("/proc/self/status");
    for (line, name, kind) in [
        ("VmRSS:", "process_resident_memory_bytes", "Resident"),
        ("VmSize:", "process_virtual_memory_bytes", "Virtual"),
    ] {
        if let Some(bytes) = bytes_of(&status, line) {
            let help = format!("{kind} memory size in bytes.");
            text.single("gauge", name, &help, bytes);
        }
    }
    if let Ok(files) = fs::read_dir("/proc/self/fd") {
        // The directory itself is open, too, while it is read.
        let open = files.count().saturating_sub(1);
        let help = "Number of open file descriptors.";
        text.single("gauge", "process_open_fds", help, open);
        #[cfg(unix)]
        if let Ok((max, _)) = rlimit::Resource::NOFILE.get() {
            let help = "Maximum number of open file descriptors.";
            text.single("gauge", "process_max_fds", help, max);
        }
    }
}

/// User and system time: fields 14 and 15 of `/proc/self/stat`. Field 2, the name, is in brackets and may be anything.
fn cpu_ticks(stat: &str) -> Option<f64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut times = after_name.split_ascii_whitespace().skip(11);
    let mut next = || times.next()?.parse::<f64>().ok();
    Some(next()? + next()?)
}

/// Reads a line such as `VmRSS:      1234 kB`.
fn bytes_of(status: &str, name: &str) -> Option<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = value.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

#[derive(Default)]
struct Exposition(String);

impl Exposition {
    /// Adds a metric with a single value; `kind` is `counter` or `gauge`.
    fn single(&mut self, kind: &str, name: &str, help: &str, value: impl Display) {
        self.family(kind, name, help);
        self.sample(name, "", value);
    }

    /// Adds a gauge; the prefix `ringpost_` is added to its name.
    fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.single("gauge", &format!("ringpost_{name}"), help, value);
    }

    /// Adds durations in seconds. Each of several series has a label, such as `qos="1"`.
    fn histogram(&mut self, name: &str, help: &str, series: &[(&str, &Durations)]) {
        self.family("histogram", name, help);
        for (label, durations) in series {
            let comma = if label.is_empty() { "" } else { "," };
            let mut upto = 0;
            let bounds = BOUNDS.iter().map(f64::to_string).chain(["+Inf".into()]);
            for (bound, count) in bounds.zip(&durations.buckets) {
                upto += count;
                let labels = format!("{label}{comma}le=\"{bound}\"");
                self.sample(&format!("{name}_bucket"), &labels, upto);
            }
            self.sample(&format!("{name}_sum"), label, durations.sum.as_secs_f64());
            self.sample(&format!("{name}_count"), label, upto);
        }
    }

    fn family(&mut self, kind: &str, name: &str, help: &str) {
        // Writing to a string cannot fail, here and below.
        let _ = write!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    fn sample(&mut self, name: &str, labels: &str, value: impl Display) {
        let _ = match labels {
            "" => writeln!(self.0, "{name} {value}"),
            _ => writeln!(self.0, "{name}{{{labels}}} {value}"),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_histogram_is_cumulative_and_ends_with_the_total() {
        let mut buckets = vec![0; BOUNDS.len() + 1];
        (buckets[0], buckets[1], buckets[BOUNDS.len()]) = (1, 2, 4);
        let durations = Durations {
            buckets,
            sum: Duration::from_millis(1500),
        };
        let mut text = Exposition::default();
        text.histogram("a_seconds", "Help.", &[("path=\"local\"", &durations)]);
        text.histogram("b_seconds", "Help.", &[("", &durations)]);
        let text = text.0;
        for line in [
            "# TYPE a_seconds histogram",
            "a_seconds_bucket{path=\"local\",le=\"0.000025\"} 1",
            "a_seconds_bucket{path=\"local\",le=\"0.0001\"} 3",
            "a_seconds_bucket{path=\"local\",le=\"15\"} 3",
            "a_seconds_bucket{path=\"local\",le=\"+Inf\"} 7",
            "a_seconds_sum{path=\"local\"} 1.5",
            "a_seconds_count{path=\"local\"} 7",
            "b_seconds_bucket{le=\"+Inf\"} 7",
            "b_seconds_count 7",
        ] {
            assert!(text.lines().any(|l| l == line), "{line}\n{text}");
        }
    }

    const STAT: &str = "42 (a (b) c) S 1 42 42 0 -1 4194560 1000 0 0 0 150 50 0 0 20 0 9 0 12345 \
                        1000000 500 18446744073709551615 1 1";

    #[test]
    fn cpu_times_are_found_after_any_process_name() {
        assert_eq!(cpu_ticks(STAT), Some(200.0));
        assert_eq!(cpu_ticks(""), None);
    }

    #[test]
    fn the_start_time_needs_only_files_of_the_own_process() {
        // A service may see only its own process (ProcSubset=pid).
        let mut text = Exposition::default();
        process(&mut text, 1_700_000_123_450);
        let text = text.0;
        let start = "process_start_time_seconds 1700000123.45\n";
        assert!(text.contains(start), "{text}");
    }

    #[test]
    fn memory_is_reported_in_bytes() {
        let status = "Name:\ta\nVmSize:\t  20 kB\nVmRSS:\t    1234 kB\n";
        assert_eq!(bytes_of(status, "VmRSS:"), Some(1234 * 1024));
        assert_eq!(bytes_of(status, "VmHWM:"), None);
    }
}
