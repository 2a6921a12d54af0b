//! Collects the node and process readings for the metrics declared in [`ringpost_base::metrics`].

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::config::millis;
use ringpost_base::metrics::exposition::Exposition;
use ringpost_base::metrics::history::STEP;
use ringpost_base::metrics::readings::{NodeReadings, ProcessReadings};
use ringpost_base::util::lock::locked;
use ringpost_chat::Consumer;
use ringpost_cluster::ring::view::{DiskState, Member, MemberState};
use ringpost_engine::router::Router;
use ringpost_engine::service::Readiness;
use ringpost_net::runtime::log_queue::dropped_lines;

use super::Admin;

impl Admin {
    /// Renders all metrics in the Prometheus text format, for `GET /metrics`.
    pub(super) fn scrape(&self) -> String {
        self.metrics(count_open_files()).finish()
    }

    /// Periodically samples the metrics for the dashboard. Samples are aligned to the wall clock so
    /// that all nodes take them at the same time. Never returns.
    pub(super) async fn run_sampler(self: Arc<Self>) {
        let router = &self.router;
        let step_ms = millis(STEP);
        loop {
            // Skip the file descriptor count, which is too slow with a million connections.
            let metrics = self.metrics(None);
            locked(&router.inspections.samples).record(router.unix_ms(), &metrics);
            drop(metrics);
            tokio::time::sleep(Duration::from_millis(step_ms - router.unix_ms() % step_ms)).await;
        }
    }

    fn metrics(&self, open_fds: Option<usize>) -> Exposition {
        let router = &self.router;
        let mut exposition = Exposition::new();
        router.counters().expose(&mut exposition);
        router.timings.expose(&mut exposition);
        self.gauges.expose(&mut exposition);
        let archive = self.archive.as_ref();
        let readings = NodeReadings {
            archive_partitions_behind: archive.map_or(0, |archive| archive.partitions_behind()),
            ..read_node(router, &self.readiness)
        };
        readings.expose(&mut exposition);
        read_process(router.generation().0, open_fds).expose(&mut exposition);
        exposition
    }
}

fn count_open_files() -> Option<usize> {
    // Subtract the descriptor that is used to read the directory itself.
    let entries = fs::read_dir("/proc/self/fd").ok()?;
    Some(entries.count().saturating_sub(1))
}

fn read_node(router: &Router, readiness: &Readiness) -> NodeReadings {
    let sessions = router.stats().session_count();
    let guests = router.stats().guest_count();
    let streams = router.stats().stream_counts();
    let topology = router.topology();
    let members =
        |predicate: fn(&&Member) -> bool| topology.view.members.iter().filter(predicate).count();
    let depths = topology.links().map(|link| link.depth());
    let (link_waiting, link_unanswered) = depths.fold((0, 0), |sum, (waiting, unanswered)| {
        (sum.0 + waiting, sum.1 + unanswered)
    });
    let blockers = &topology.map_state.blockers;
    let losses = &topology.map_state.map.losses;
    let hour_ago_ms = router.unix_ms().saturating_sub(3_600_000);
    let cluster_conflicts = router
        .cluster
        .peer_filter()
        .conflicts(router.clock().since_start())
        .count();
    NodeReadings {
        log_lines_dropped: dropped_lines(),
        sessions,
        guests,
        member_listeners: router.stats().member_listener_count(),
        streams_held: streams.held,
        streams_owned: streams.owned,
        removal_marks: streams.tombstones,
        conversations_active: streams.active_conversations,
        conversations_passive: streams.passive_conversations,
        inbox_bytes: router.stats().memory().total(),
        inbox_limit_bytes: router.config.streams.node_bytes_max,
        promised_bytes: router.stats().memory().pinned,
        feed_bytes: router.stats().feed_bytes(),
        feed_lag_seconds: router.feed_lag(Consumer::Webhook).unwrap_or_default(),
        archive_lag_seconds: router.feed_lag(Consumer::Archive).unwrap_or_default(),
        archive_partitions_behind: 0,
        eviction_waits: router.stats().eviction_waits(),
        streams_under_replicated: router.under_replicated(),
        messages_pending: router.stats().pending_sends(),
        ready: readiness.why_not_ready().is_none(),
        members_alive: members(|member| member.state == MemberState::Alive),
        members_suspect: members(|member| member.state == MemberState::Suspect),
        members_draining: members(|member| member.draining && member.state != MemberState::Down),
        members_unsteady: members(|member| {
            member.unstable.is_some() && member.state != MemberState::Down
        }),
        members_absent: topology.placement.absent,
        min_copies: router.cluster.min_copies(),
        has_majority: router.cluster.has_majority(),
        cluster_conflicts,
        awaits_bootstrap: blockers.awaits_bootstrap(),
        missing_directories: topology.missing_directories().len(),
        recent_accepted_losses: losses
            .iter()
            .filter(|loss| loss.unix_ms > hour_ago_ms)
            .count(),
        disk_failed: blockers.has_failed_log
            || router
                .disk_state()
                .is_some_and(|state| state != DiskState::Working),
        is_coordinator: topology.map_state.coordinator.as_ref() == Some(router.me()),
        partitions_unavailable: topology.availability().unavailable,
        links_connected: topology.links().filter(|link| link.is_connected()).count(),
        links_relayed: topology.links().filter(|link| link.is_relayed()).count(),
        link_waiting,
        link_unanswered,
    }
}

/// Reads only from `/proc/self`, because systemd's `ProcSubset=pid` hides the rest of `/proc`.
fn read_process(started_unix_ms: u64, open_fds: Option<usize>) -> ProcessReadings {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let status = read("/proc/self/status");
    ProcessReadings {
        start_time_seconds: Duration::from_millis(started_unix_ms),
        // The kernel always reports 100 ticks per second to user space, whatever its internal
        // frequency.
        cpu_seconds: cpu_ticks(&read("/proc/self/stat"))
            .map(|ticks| Duration::from_millis(10 * ticks)),
        resident_memory_bytes: status_bytes(&status, "VmRSS:"),
        virtual_memory_bytes: status_bytes(&status, "VmSize:"),
        open_fds,
        #[cfg(unix)]
        max_fds: open_fds.and_then(|_| Some(rlimit::Resource::NOFILE.get().ok()?.0)),
        #[cfg(not(unix))]
        max_fds: None,
    }
}

/// Returns user plus system time, which are fields 14 and 15 of `/proc/self/stat`. Field 2 is the
/// process name in parentheses, and may itself contain spaces and parentheses.
fn cpu_ticks(stat: &str) -> Option<u64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut times = after_name.split_ascii_whitespace().skip(11);
    let mut next = || times.next()?.parse::<u64>().ok();
    Some(next()? + next()?)
}

/// Parses a `/proc/self/status` line such as `VmRSS: 1234 kB` into bytes.
fn status_bytes(status: &str, name: &str) -> Option<u64> {
    let value = status.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = value.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAT: &str = "42 (a (b) c) S 1 42 42 0 -1 4194560 1000 0 0 0 150 50 0 0 20 0 9 0 12345 \
                        1000000 500 18446744073709551615 1 1";

    #[test]
    fn parses_cpu_time_regardless_of_the_process_name() {
        assert_eq!(cpu_ticks(STAT), Some(200));
        assert_eq!(cpu_ticks(""), None);
    }

    #[test]
    fn reports_the_start_time_without_system_wide_proc_files() {
        let mut exposition = Exposition::new();
        read_process(1_700_000_123_450, None).expose(&mut exposition);
        let text = exposition.finish();
        let start = "process_start_time_seconds 1700000123.45\n";
        assert!(text.contains(start), "{text}");
    }

    #[test]
    fn memory_is_reported_in_bytes() {
        let status = "Name:\ta\nVmSize:\t  20 kB\nVmRSS:\t    1234 kB\n";
        assert_eq!(status_bytes(status, "VmRSS:"), Some(1234 * 1024));
        assert_eq!(status_bytes(status, "VmHWM:"), None);
    }
}
