//! Collects the node and process readings for the metrics declared in [`ringpost_common::metrics`].

use std::sync::Arc;
use std::time::Duration;

use ringpost_base::config::millis;
use ringpost_base::metrics::exposition::Exposition;
use ringpost_base::util::lock::locked;
use ringpost_chat::Consumer;
use ringpost_cluster::ring::view::{Member, MemberState};
use ringpost_common::metrics::history::STEP;
use ringpost_common::metrics::readings::NodeReadings;
use ringpost_engine::router::Router;
use ringpost_engine::service::Readiness;
use ringpost_map::advertised::DiskState;
use ringpost_net::runtime::log_queue::dropped_lines;
use ringpost_net::runtime::process::{count_open_files, read_process};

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

fn read_node(router: &Router, readiness: &Readiness) -> NodeReadings {
    let sessions = router.stats().session_count();
    let guests = router.stats().guest_count();
    let streams = router.stats().stream_counts();
    let topology = router.topology();
    let members =
        |predicate: fn(&&Member) -> bool| topology.view.members.iter().filter(predicate).count();
    let depths = topology.links().map(|link| link.depth());
    let (link_waiting, link_awaiting_response) = depths
        .fold((0, 0), |sum, (waiting, unanswered)| {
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
        tombstones: streams.tombstones,
        conversations_active: streams.active_conversations,
        conversations_passive: streams.passive_conversations,
        inbox_bytes: router.stats().memory().total(),
        inbox_limit_bytes: router.config.streams.node_bytes_max,
        pinned_bytes: router.stats().memory().pinned,
        feed_bytes: router.stats().feed_bytes(),
        feed_lag_seconds: router.feed_lag(Consumer::Webhook).unwrap_or_default(),
        archive_lag_seconds: router.feed_lag(Consumer::Archive).unwrap_or_default(),
        archive_partitions_behind: 0,
        users_near_quota: router.stats().users_near_quota(),
        eviction_waits: router.stats().eviction_waits(),
        streams_under_replicated: router.under_replicated(),
        messages_pending: router.stats().pending_sends(),
        ready: readiness.why_not_ready().is_none(),
        members_alive: members(|member| member.state == MemberState::Alive),
        members_suspect: members(|member| member.state == MemberState::Suspect),
        members_draining: members(|member| member.draining && member.state != MemberState::Down),
        members_slow_or_flapping: members(|member| {
            member.unstable.is_some() && member.state != MemberState::Down
        }),
        members_absent: topology.placement.absent,
        min_replicas: router.cluster.min_replicas(),
        has_quorum: router.cluster.has_quorum(),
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
        link_awaiting_response,
    }
}
