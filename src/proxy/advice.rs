//! Tells the operator when keys are waiting for a node, and how to end the wait.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::forward::Forwarder;
use crate::rules::member::Link;
use crate::rules::view::{Member, View};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the log repeats that the node is waiting.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);
/// How long a node may be joining before it logs why. It can take 10 s to start a ring.
const JOIN_WARNING_DELAY: Duration = Duration::from_secs(12);

/// Explains the wait for a member, if it does not answer.
pub fn waiting_for(member: &Member) -> Option<String> {
    let (name, address) = (&member.name, &member.profile.address);
    (member.link >= Link::Late).then(|| {
        format!(
            "keys are waiting for {name}, which does not answer this node. If its machine is gone \
             for good, and not merely cut off from this one, run `ringpost remove {address}`"
        )
    })
}

/// Explains each of this node's waits.
pub fn waits(view: &View) -> impl Iterator<Item = String> {
    view.others().filter_map(|member| waiting_for(member))
}

/// Logs what the node is waiting for, and what its cluster cannot survive. Never returns.
pub async fn log(node: &Forwarder) {
    let (config, me) = (&node.config, &node.cluster.me);
    let (mut logged, mut remind_at) = (Vec::new(), Instant::now());
    let (mut may_warn_of_pair, mut may_warn_of_seeds) =
        (!config.is_stateless, config.node.seeds.is_empty());
    loop {
        sleep(CHECK_INTERVAL).await;
        let view = node.cluster.view();
        let is_late = node.membership.origin.elapsed() >= JOIN_WARNING_DELAY;
        let lines: Vec<_> = match node.membership.obstacle() {
            Some(obstacle) => {
                Vec::from_iter(is_late.then(|| format!("not serving yet: {obstacle}")))
            }
            None => waits(&view).collect(),
        };
        if lines != logged || Instant::now() >= remind_at {
            for line in &lines {
                warn!(node = %me, "{line}");
            }
            (logged, remind_at) = (lines, Instant::now() + REMINDER_INTERVAL);
        }
        // A larger cluster is a pair only for a moment, while it starts.
        let seeds = || node.membership.seeds.latest().addresses.into_values();
        let is_pair =
            view.members.len() == 2 && view.members.iter().all(|it| it.profile.has_joined());
        if may_warn_of_pair && is_pair && seeds().filter(|counts| *counts).count() <= 2 {
            may_warn_of_pair = false;
            warn!(node = %me,
                "two nodes cannot survive the loss of a machine: its keys wait until it returns, or \
                 for `ringpost remove`. Add a third node, which can be a --witness");
        }
        if may_warn_of_seeds && view.members.len() > 1 {
            may_warn_of_seeds = false;
            warn!(node = %me, "this node has peers but no --seeds, so a restart would split their keys");
        }
    }
}
