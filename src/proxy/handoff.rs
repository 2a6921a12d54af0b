//! Drives the [handoffs](crate::rules::holds::handoff): makes their calls, and logs their news.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use hyper::body::Incoming;
use ringpost_base::id::NodeId;
use ringpost_net::runtime::log_throttle::LogThrottle;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, error, info, warn};

use crate::forward::Forwarder;
use crate::peers::Call;
use crate::rules::holds::handoff::{KeyState, Message, Name, Notice, Step, Subject, Verdict};
use crate::rules::member::ProcessId;
use crate::upstream::discard;

/// How often to look for idle keys, and for calls to repeat.
const TICK: Duration = Duration::from_millis(250);
/// How long a call without a state may take. Its slot could be used for another owner meanwhile.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a taker keeps a giver's call waiting while its own app says nothing.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the log says how far a stop has got.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the handoffs of a node that has a `--handoff-path`. Never returns.
pub async fn tend(node: &Arc<Forwarder>) {
    let (holder, me) = (&node.cluster.holder, &node.cluster.me);
    let (mut log, mut logged_at) = (Log::default(), Instant::now());
    loop {
        let (steps, pause, left) = holder.with(|holds, now| {
            let steps = holds.take_steps(now);
            let pause = holds.next_step(now).map(|at| at.saturating_sub(now));
            (steps, pause, holds.is_handing_off().then(|| holds.count()))
        });
        for step in steps {
            match step {
                Step::Report(notice) => log.record(node, &notice),
                // This blocks, but a node that is stopping must not exit first.
                Step::Spill(name, state) => spill(me, &name, &state),
                step => node.tasks.spawn(perform(Arc::clone(node), step)),
            }
        }
        if left.is_none() || logged_at.elapsed() >= PROGRESS_INTERVAL {
            logged_at = Instant::now();
            if let Some(keys) = left {
                let slowest = holder.with(|holds, _| holds.slowest_move());
                let slowest = slowest.map(|(name, awaited)| {
                    format!(
                        "{} is waiting for {awaited}",
                        String::from_utf8_lossy(&name)
                    )
                });
                info!(node = %me, keys, slowest, "stopping: keys are still to be handed off");
            }
        }
        let _ = timeout(pause.unwrap_or(TICK), holder.has_steps.notified()).await;
    }
}

async fn perform(node: Arc<Forwarder>, step: Step) {
    let holder = &node.cluster.holder;
    let route = node.handoff.as_ref().expect("only such a node has steps");
    let (ticket, reply) = match step {
        Step::Delete(ticket, name) => (ticket, route.delete(&node.app, name).await),
        Step::Put(ticket, name, state) => (ticket, route.put(&node.app, name, state).await),
        Step::Call { to, message, state } => {
            let verdict = call(&node, to, &message, state).await;
            holder.with(|holds, now| holds.on_verdict(now, &message, verdict));
            return holder.has_steps.notify_one();
        }
        Step::Spill(..) | Step::Report(_) => unreachable!("they need no task"),
    };
    holder.with(|holds, now| holds.on_app_reply(now, ticket, reply));
    holder.has_steps.notify_one();
    holder.has_verdicts.notify_waiters();
}

async fn call(
    node: &Forwarder,
    to: ProcessId,
    message: &Message,
    state: Option<KeyState>,
) -> Option<Verdict> {
    let member = Arc::clone(node.cluster.view().member(to)?);
    let limit = state.as_ref().map_or(CALL_TIMEOUT, |_| Duration::MAX);
    let (content_type, body) = state.map_or_default(|it| (it.content_type, it.body));
    let call = Call::Handoff(Box::new(message.clone()), content_type);
    let result = tokio::select! {
        result = timeout(limit, node.peers.exchange(&member, &call, body)) => result,
        () = node.cluster.until(|view| view.is_unreachable(to)) => return None,
    };
    let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
    result.unwrap_or_else(|error| {
        debug!(node = %node.cluster.me, peer = %member.name, %error, "cannot hand off a key");
        None
    })
}

/// Answers a giver's call. An offer gets its verdict once the app has taken the state, or refused it.
pub async fn answer(
    node: &Forwarder,
    message: &Message,
    content_type: Option<Bytes>,
    body: Incoming,
) -> Option<Verdict> {
    let (cluster, holder) = (&node.cluster, &node.cluster.holder);
    let is_offer = matches!(message.subject, Subject::Offer { .. });
    let deciding = async {
        let mut verdict = None;
        if is_offer && holder.with(|holds, _| holds.is_repeat(message)) {
            discard(body).await;
        } else {
            // The giver tries again, or gives up if it is stopping.
            let body = node
                .arriving
                .read(body, || sleep(VERDICT_TIMEOUT).map(|()| false));
            let body = body.await.ok()??;
            let state = KeyState { content_type, body };
            verdict = holder.with(|holds, now| holds.on_message(now, message, state));
        }
        holder.has_steps.notify_one();
        holder.has_questions.notify_one();
        while verdict.is_none() {
            let changed = pin!(holder.has_verdicts.notified());
            verdict = holder.with(|holds, _| holds.verdict(message));
            if verdict.is_none() {
                // The giver then asks again, which also covers a verdict that no reply has caused.
                timeout(VERDICT_TIMEOUT, changed).await.ok()?;
            }
        }
        verdict
    };
    tokio::select! {
        biased;
        () = cluster.until(|view| view.is_unreachable(message.from)), if is_offer => None,
        verdict = deciding => verdict,
    }
}

/// Saves what it can of the moves that the node's exit has cut short.
pub fn on_exit(node: &Forwarder) {
    let (unanswered, states) = node.cluster.holder.take_moves();
    for name in unanswered {
        log_unanswered(&node.cluster.me, &name, "this node is exiting");
    }
    for (name, state) in states {
        spill(&node.cluster.me, &name, &state);
    }
}

fn log_unanswered(node: &NodeId, name: &Name, reason: &str) {
    error!(%node, key = %String::from_utf8_lossy(name), reason,
        "the app's answer to DELETE has not arrived: if it has unloaded the key, its state is lost");
}

/// Writes a state that would be lost to a file, for the operator to `PUT`.
fn spill(node: &NodeId, name: &Name, state: &KeyState) {
    let file = format!("ringpost-state-{:016x}", rand::random::<u64>());
    let path = std::env::temp_dir().join(file);
    let write = || -> io::Result<()> {
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        file.write_all(&state.body)?;
        file.sync_all()
    };
    let (key, path_text) = (String::from_utf8_lossy(name), path.display());
    let content_type = state.content_type.as_deref().map(String::from_utf8_lossy);
    let content_type = content_type.as_deref();
    match write() {
        Ok(()) => error!(%node, %key, path = %path_text, content_type,
            "a key's state has not reached another app, so it has been written to a file"),
        Err(error) => error!(%node, %key, path = %path_text, %error,
            "a key's state is lost, because it cannot be written to a file; see TMPDIR"),
    }
}

/// An app that refuses one key usually refuses them all.
#[derive(Default)]
struct Log {
    refusals: LogThrottle,
    declines: LogThrottle,
    strandings: LogThrottle,
    duplicates: LogThrottle,
}

impl Log {
    fn record(&mut self, node: &Forwarder, notice: &Notice) {
        let (metrics, node) = (&node.cluster.metrics, &node.cluster.me);
        let text = |name| String::from_utf8_lossy(name).into_owned();
        match notice {
            Notice::Moved(duration) => metrics.handoff_durations.record(*duration),
            Notice::Arrived => metrics.counts.handoffs_received.inc(),
            Notice::Refused(name, reason) => {
                metrics.counts.handoffs_refused.inc();
                if let Some(count) = self.refusals.allow() {
                    warn!(%node, key = text(name), reason, count,
                        "a key stays, because the app has not let go of it");
                }
            }
            Notice::Unanswered(name, reason) => {
                metrics.counts.handoffs_refused.inc();
                log_unanswered(node, name, reason);
            }
            Notice::Declined(name, reason) => {
                metrics.counts.handoffs_declined.inc();
                if let Some(count) = self.declines.allow() {
                    warn!(%node, key = text(name), reason, count,
                        "a key stays, because no other app takes it");
                }
            }
            Notice::Stranded(name, reason) => {
                if self.strandings.allow().is_some() {
                    error!(%node, key = text(name), reason,
                        "the app does not take back a key's state: keeping it, and moving no others");
                }
            }
            Notice::Duplicate(name) => {
                metrics.counts.split_keys.inc();
                if let Some(count) = self.duplicates.allow() {
                    warn!(%node, key = text(name), count,
                        "a key was on two instances, because there were two rings: closing this copy");
                }
            }
        }
    }
}
