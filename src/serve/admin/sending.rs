//! The send path of the HTTP API.
//!
//! A request's messages are divided into *lanes*: one per recipient if the request is `ordered`,
//! and otherwise one per message. In each round, every lane sends the messages at its front as a
//! run, and waits for their receipts. A lane of stored messages normally takes one round.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::util::trace::TraceContext;
use ringpost_engine::router::BackendReceipt;
use ringpost_protocol::api::submission::{Item, Rejected};
use ringpost_protocol::client::Receipt;
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use super::Admin;

/// How long an ordered request keeps starting messages. It is less than the 2 s after which a
/// backend may retry on another node, so that a slow batch advances instead of starting over.
const ORDERED_TIME_MAX: Duration = Duration::from_secs(1);
/// Maximum length of a run with `as_user`. If it fails, it has still used up that much of the user's
/// rate, which its retry needs.
const USER_RUN_MAX: usize = 64;
const HELD_BACK: &str = "not sent, because an earlier message to this recipient must be retried";
const OUT_OF_TIME: &str = "not sent, because the request took too long; send the rest again";

/// A message's ID, if it had a valid one, and its receipt.
pub(super) type IdAndReceipt = (Option<String>, Receipt);

/// Messages that must not overtake each other.
#[derive(Default)]
struct Lane<'a> {
    /// The unsent messages, each with its index in the request.
    waiting: VecDeque<(usize, Item<'a>)>,
    /// Whether the first waiting message may be sent, once that has been checked.
    verdict: Option<Result<(), Rejection>>,
    /// The index, `as_user` and receipt of each message of this round.
    sent: Vec<(usize, bool, oneshot::Receiver<BackendReceipt>)>,
}

impl Lane<'_> {
    fn fail_waiting(&mut self, rejection: &Rejection, receipts: &mut [IdAndReceipt]) {
        for (index, _) in self.waiting.drain(..) {
            receipts[index].1 = rejection.clone().into();
        }
    }
}

impl Admin {
    /// Sends a request's valid messages in order, and returns a receipt for every item. If
    /// `is_ordered`, none overtakes a message to the same recipient that the backend should retry.
    ///
    /// Load shedding is all or nothing: if the node is overloaded, none of the messages is sent.
    pub(super) async fn send_all(
        &self,
        items: Vec<Result<Item<'_>, Rejected>>,
        is_ordered: bool,
        trace: Option<TraceContext>,
    ) -> Vec<IdAndReceipt> {
        let valid = items.iter().flatten().map(|item| (&item.from, &item.send));
        let overload = self.service.admit(valid).err();
        let (mut lanes, mut receipts) = into_lanes(items, is_ordered);
        if let Some(rejection) = overload {
            for lane in &mut lanes {
                lane.fail_waiting(&rejection, &mut receipts);
            }
            return receipts;
        }
        let deadline = self.router.deadline();
        let ends_at = self.router.now() + ORDERED_TIME_MAX;
        let is_late = || is_ordered && self.router.now() >= ends_at;
        // No pause is needed, but the delay tells a library that this is not a user's rate limit.
        let out_of_time = Rejection::new(ErrorCode::RateLimited, OUT_OF_TIME)
            .with_retry_after(Duration::from_millis(1));
        while !lanes.is_empty() {
            for lane in &mut lanes {
                self.start_run(lane, deadline, is_late, trace).await;
                if is_late() {
                    break;
                }
            }
            for lane in &mut lanes {
                for (index, as_user, receipt) in std::mem::take(&mut lane.sent) {
                    let receipt = receipt.await.unwrap_or_else(|_| ErrorCode::Unknown.into());
                    if let Some(rejection) = held_back_by(&receipt.receipt, as_user) {
                        lane.fail_waiting(&rejection, &mut receipts);
                    }
                    receipts[index].1 = receipt.receipt;
                }
            }
            if is_late() {
                for lane in &mut lanes {
                    lane.fail_waiting(&out_of_time, &mut receipts);
                }
            }
            lanes.retain(|lane| !lane.waiting.is_empty());
        }
        receipts
    }

    /// Sends the run at the front of a lane, or rejects the first message. Each message is
    /// authorized only in its turn, so that a failed append blocks just the later ones.
    async fn start_run(
        &self,
        lane: &mut Lane<'_>,
        deadline: Instant,
        is_late: impl Fn() -> bool,
        trace: Option<TraceContext>,
    ) {
        let (mut indexes, mut run) = (Vec::new(), Vec::new());
        while let Some((_, item)) = lane.waiting.front_mut() {
            let verdict = match lane.verdict.take() {
                Some(verdict) => verdict,
                None => self.authorize(item, deadline).await,
            };
            if let Some(first) = run.first()
                && (verdict.is_err() || !item.may_follow(first))
            {
                lane.verdict = Some(verdict);
                break;
            }
            let (index, item) = lane.waiting.pop_front().expect("it has a front");
            if let Err(rejection) = verdict {
                if rejection.code.retry() {
                    // Otherwise, a later part of an open message could overtake the retry.
                    self.router
                        .record_rate_limited(&item.from, None, &item.send);
                }
                let (sender, receiver) = oneshot::channel();
                let (receipt, position) = (rejection.into(), None);
                // This cannot fail, because the receiver is still alive.
                let _ = sender.send(BackendReceipt { receipt, position });
                return lane.sent.push((index, item.as_user, receiver));
            }
            let is_full = item.as_user && run.len() + 1 >= USER_RUN_MAX;
            indexes.push(index);
            run.push(item);
            if is_full || is_late() {
                break;
            }
        }
        let receipts = self.service.send_run(&run, trace);
        for ((index, item), receipt) in indexes.into_iter().zip(&run).zip(receipts) {
            lane.sent.push((index, item.as_user, receipt));
        }
    }

    /// Checks that the sender may send a message that has `as_user`.
    async fn authorize(&self, item: &mut Item<'_>, deadline: Instant) -> Result<(), Rejection> {
        if !item.as_user {
            return Ok(());
        }
        let authorized = self
            .impersonation
            .authorize_send(&item.from, &mut item.send);
        let verdict = timeout_at(deadline.into(), authorized).await;
        verdict.unwrap_or_else(|_| Err(ErrorCode::Unreachable.into()))
    }
}

/// Returns the lanes of the valid messages, and the receipts. Those of valid ones are placeholders.
fn into_lanes(
    items: Vec<Result<Item<'_>, Rejected>>,
    is_ordered: bool,
) -> (Vec<Lane<'_>>, Vec<IdAndReceipt>) {
    let (mut lanes, mut receipts) = (Vec::<Lane<'_>>::new(), Vec::new());
    let mut by_recipient = HashMap::new();
    for (index, item) in items.into_iter().enumerate() {
        let item = match item {
            Ok(item) => item,
            Err((id, rejection)) => {
                receipts.push((id, rejection.into()));
                continue;
            }
        };
        receipts.push((Some(item.send.id.to_string()), ErrorCode::Unknown.into()));
        let mut lane = lanes.len();
        if is_ordered {
            lane = *by_recipient
                .entry(item.send.to.key().cloned())
                .or_insert(lane);
        }
        match lanes.get_mut(lane) {
            Some(lane) => lane.waiting.push_back((index, item)),
            None => lanes.push(Lane {
                waiting: VecDeque::from([(index, item)]),
                ..Lane::default()
            }),
        }
    }
    (lanes, receipts)
}

/// Returns the rejection for the later messages of a lane, if they must wait for a retry.
///
/// A backend does not retry for an offline recipient or a user's own rate limit, and one user must
/// not be able to hold back the others.
fn held_back_by(receipt: &Receipt, as_user: bool) -> Option<Rejection> {
    let Receipt::Failed {
        code, retry_after, ..
    } = *receipt
    else {
        return None;
    };
    let code = match code {
        ErrorCode::Offline => return None,
        ErrorCode::RateLimited if as_user && retry_after.is_none() => return None,
        ErrorCode::Unknown => ErrorCode::Unreachable,
        code => code,
    };
    code.retry().then(|| Rejection {
        retry_after,
        ..Rejection::new(code, HELD_BACK)
    })
}
