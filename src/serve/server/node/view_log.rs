//! Logs the changes in gossip's views that affect where replicas are placed.

use std::sync::Arc;
use std::time::Duration;

use ringpost_cluster::ring::view::View;
use ringpost_map::uneven_zones::UnevenZones;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// How long zones must stay uneven before that is logged. They are briefly uneven whenever a
/// cluster starts.
const UNEVEN_LOG_DELAY: Duration = Duration::from_secs(3);

/// Logs unstable members and uneven zones. Never returns.
pub(super) async fn run(mut views: watch::Receiver<Arc<View>>) {
    let mut view = Arc::clone(&views.borrow_and_update());
    let (mut uneven, mut logged, mut due) = (None, None, Instant::now());
    loop {
        tokio::select! {
            Ok(()) = views.changed() => {
                let before = std::mem::replace(&mut view, Arc::clone(&views.borrow_and_update()));
                log_unstable(&before, &view);
                let current = UnevenZones::check(view.ring_nodes());
                if current != uneven {
                    (uneven, due) = (current, Instant::now() + UNEVEN_LOG_DELAY);
                }
            }
            () = sleep_until(due), if uneven != logged => {
                logged.clone_from(&uneven);
                if let Some(uneven) = &uneven {
                    tracing::warn!(node = %view.me, "{uneven}");
                } else {
                    tracing::info!(node = %view.me, "the zones are even again");
                }
            }
            else => return std::future::pending().await,
        }
    }
}

/// Logs each member, including this node, that has become unstable or stable again, and whether it
/// hands off its partitions.
fn log_unstable(before: &View, now: &View) {
    for member in now.members.iter().filter(|member| member.can_own()) {
        let node = &now.me;
        let id = &member.id;
        // `None` if the member is stable in `view`. Otherwise, the reason that it is unstable and
        // whether it has to hand off its partitions.
        let state = |view: &View| {
            let member = view.member(id)?;
            Some((member.unstable?.name(), view.is_excluded(member)))
        };
        let previous = before.member(id);
        let is_same_process =
            previous.is_some_and(|previous| previous.generation == member.generation);
        if state(now) == state(before) {
            continue;
        }
        match state(now) {
            Some((reason, true)) => {
                tracing::warn!(%node, "{id} is {reason}: other nodes take over its partitions until it is stable");
            }
            Some((reason, false)) => {
                tracing::warn!(%node, "{id} is {reason} but keeps its partitions: too few other nodes are stable");
            }
            None if is_same_process => tracing::info!(%node, "{id} is stable again"),
            None => {}
        }
    }
}
