//! Records what happens to messages and sessions on this node, for operators to inspect.
//!
//! Rejections and session closes are always retained. Everything else is only reported to *tails*,
//! which are an operator's live views of a user or room. With no tail open, reporting costs one
//! atomic load.
//!
//! *Invariant:* the [`Observer`] acquires no other lock while holding its own, so it is safe to
//! call under any lock.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::metrics::counters::Counters;
use ringpost_protocol::client::{
    CallError, Event, Message, Outgoing, Receipt, Reply, StoredMessage, TransientMessages,
};
use ringpost_protocol::inspect::{
    Activity, ActivityKind, Observation, RecentActivity, TailBatch, TailRequest, Tails,
};

use crate::clock::NodeClock;

/// This node's activity recorder, shared by the router and all sessions.
#[derive(Debug)]
pub struct Observer {
    node: NodeId,
    clock: NodeClock,
    counters: Arc<Counters>,
    tails: Mutex<Tails>,
    /// The users and rooms being tailed, so that unrelated messages can skip the lock.
    subjects: ArcSwap<Vec<StreamKey>>,
    /// Whether `subjects` is non-empty.
    is_tailed: AtomicBool,
    failures: Mutex<RecentActivity>,
    /// Separate from `failures`, which typing indicators sent to offline users would otherwise
    /// flood.
    offline: Mutex<RecentActivity>,
    /// Separate from `failures`, which a wave of reconnects would otherwise flood.
    closes: Mutex<RecentActivity>,
}

impl Observer {
    pub(super) fn new(node: NodeId, clock: NodeClock, counters: Arc<Counters>) -> Self {
        Self {
            node,
            clock,
            counters,
            tails: Mutex::default(),
            subjects: ArcSwap::default(),
            is_tailed: AtomicBool::new(false),
            failures: Mutex::default(),
            offline: Mutex::default(),
            closes: Mutex::default(),
        }
    }

    /// Returns whether any tail is open.
    pub fn is_tailed(&self) -> bool {
        self.is_tailed.load(Ordering::Relaxed)
    }

    /// Reports an observation to the matching tails.
    pub fn report(&self, kind: ActivityKind, observation: &Observation<'_>) {
        if self.is_tailed()
            && self
                .subjects
                .load()
                .iter()
                .any(|subject| observation.concerns(subject))
        {
            let unix_ms = self.clock.unix_ms();
            locked(&self.tails).record(kind, observation, &self.node, unix_ms);
        }
    }

    /// Like [`Self::report`], for each of `messages`.
    pub fn report_each<'a>(
        &self,
        kind: ActivityKind,
        observation: &Observation<'a>,
        messages: impl Iterator<Item = Message<'a>>,
    ) {
        if self.is_tailed() {
            messages.for_each(|message| self.report(kind, &observation.with_message(&message)));
        }
    }

    /// Reports any welcome or messages in an entry that is being written to a client.
    pub fn report_written(&self, client: &Observation<'_>, outgoing: &Outgoing) {
        let kind = ActivityKind::Delivered;
        let report_page = |stream: &StreamKey, page: &[StoredMessage], detail| {
            let observation = Observation { detail, ..*client };
            self.report_each(
                kind,
                &observation,
                page.iter().map(|record| record.view(stream)),
            );
        };
        match outgoing {
            Outgoing::Stored(stored) => report_page(&stored.stream, &stored.messages, None),
            Outgoing::Transient(transient) => self.report_each(kind, client, transient.messages()),
            Outgoing::Event(event) if matches!(**event, Event::Welcome(_)) => {
                self.report(ActivityKind::Connected, client);
            }
            Outgoing::Reply(reply) => match &**reply {
                Reply::History { stream, page, .. } => {
                    report_page(stream, &page.messages, Some("in a page of history"));
                }
                Reply::JoinedAll { rooms, missed, .. } if rooms.len() == 1 => {
                    report_page(&StreamKey::Room(rooms[0].room.clone()), missed, None);
                }
                _ => {}
            },
            _ => {}
        }
    }

    /// Reports and retains the end of a session.
    pub fn closed(&self, observation: &Observation<'_>) {
        self.report(ActivityKind::Closed, observation);
        self.retain(&self.closes, ActivityKind::Closed, observation, 1);
    }

    /// Counts, reports, logs and retains a rejection.
    pub fn rejected(&self, observation: &Observation<'_>, code: ErrorCode, why: &str) {
        self.all_rejected([*observation], code, why);
    }

    /// Like [`Self::rejected`], for several messages with the same sender and recipient. They are
    /// retained as a single entry.
    fn all_rejected<'a>(
        &self,
        messages: impl IntoIterator<Item = Observation<'a>>,
        code: ErrorCode,
        why: &str,
    ) {
        let mut last = None;
        let mut count = 0;
        for message in messages {
            let observation = message.with_rejection(code, why);
            self.report(ActivityKind::Rejected, &observation);
            tracing::debug!(target: "ringpost::rejections", node = %self.node, user = observation.user.map(UserId::as_str),
                from = observation.from, to = observation.to.map(StreamKey::full_name), id = observation.id, %code, why,
                "a message or request failed");
            (last, count) = (Some(observation), count + 1);
        }
        self.counters.rejections(code).inc_by(count);
        if let Some(last) = last {
            let log = if code == ErrorCode::Offline {
                &self.offline
            } else {
                &self.failures
            };
            self.retain(log, ActivityKind::Rejected, &last, count);
        }
    }

    /// Counts and reports the failure of transient messages whose sender did not request a receipt.
    /// These are not retained, because such failures are routine for typing indicators and must not
    /// take a lock.
    pub fn rejected_without_receipt(
        &self,
        messages: &TransientMessages,
        code: ErrorCode,
        why: &str,
    ) {
        self.counters.rejections(code).inc_by(messages.count());
        let observation = Observation::default().with_rejection(code, why);
        self.report_each(ActivityKind::Rejected, &observation, messages.messages());
    }

    /// Retains an observation that occurred `count` times, without the message body.
    fn retain(
        &self,
        log: &Mutex<RecentActivity>,
        kind: ActivityKind,
        observation: &Observation<'_>,
        count: u64,
    ) {
        // Backends send from few names to many recipients, so charge their entries to the
        // recipient.
        let client = observation
            .user
            .map(|user| StreamKey::Inbox(user.account()));
        if let Some(account) = client.or_else(|| observation.to.cloned()) {
            let observation = Observation {
                body: None,
                ..*observation
            };
            let mut activity = observation.to_activity(kind, &self.node, self.clock.unix_ms());
            activity.count = (count > 1).then_some(count);
            let now = self.clock.since_start();
            locked(log).push(account, activity, now);
        }
    }

    /// Records any rejections in an entry bound for a client. Receipts do not name the recipient,
    /// so they go through [`Self::receipt`] instead.
    pub fn record_rejections(&self, client: &Observation<'_>, outgoing: &Outgoing) {
        let rejected = |id: Option<&str>, room: Option<&RoomName>, rejection: &Rejection| {
            let room = room.cloned().map(StreamKey::Room);
            let to = room.as_ref().or(client.to);
            self.rejected(
                &Observation { to, id, ..*client },
                rejection.code,
                &rejection.message,
            );
        };
        match outgoing {
            Outgoing::Reply(reply) => match &**reply {
                Reply::Failed { id, rejection }
                | Reply::CallFailed {
                    id,
                    error: CallError { rejection, .. },
                }
                | Reply::TokenExpired { id, rejection }
                | Reply::OverLimit { id, rejection }
                | Reply::Disabled { id, rejection } => rejected(Some(id), None, rejection),
                Reply::JoinedAll { id, rooms, .. } => {
                    for joined in rooms {
                        if let Err(rejection) = &joined.outcome {
                            rejected(Some(id), Some(&joined.room), rejection);
                        }
                    }
                }
                _ => {}
            },
            Outgoing::Event(event) => match &**event {
                Event::Error(rejection) | Event::PresenceError { rejection, .. } => {
                    rejected(None, None, rejection);
                }
                Event::RoomError { room, rejection } => rejected(None, Some(room), rejection),
                _ => {}
            },
            _ => {}
        }
    }

    /// Reports transient messages that were dropped for a client or room. These are not retained,
    /// because an overloaded node drops millions.
    pub fn dropped(&self, client: &Observation<'_>, messages: &TransientMessages, why: &str) {
        let observation = Observation {
            detail: Some(why),
            ..*client
        };
        self.report_each(ActivityKind::Dropped, &observation, messages.messages());
    }

    /// Records the receipt for `messages`. The iterator is only consumed if they failed or a tail
    /// is open.
    pub fn receipt<'a>(
        &self,
        receipt: &Receipt,
        messages: impl IntoIterator<Item = Observation<'a>>,
    ) {
        let messages = messages.into_iter();
        match receipt {
            Receipt::Failed { code, message, .. } => {
                self.all_rejected(messages, *code, message);
            }
            Receipt::Accepted {
                replicas,
                duplicate,
            } if self.is_tailed() => {
                let duplicate_note = if *duplicate {
                    "; its id was used before, so it is not delivered again"
                } else {
                    ""
                };
                let detail = format!("replicas: {replicas}{duplicate_note}");
                let detail = Some(detail.as_str());
                messages.for_each(|message| {
                    self.report(ActivityKind::Accepted, &Observation { detail, ..message });
                });
            }
            Receipt::Accepted { .. } | Receipt::Sent => {}
        }
    }

    /// See [`Tails::poll`].
    pub(super) fn poll_tail(&self, request: TailRequest) -> Option<TailBatch> {
        let now = self.clock.since_start();
        let unix_ms = self.clock.unix_ms();
        self.change_tails(|tails| tails.poll(request, now, unix_ms))
    }

    /// Returns the recent rejections and session closes for a user or room.
    pub(super) fn recent(&self, subject: &StreamKey) -> Vec<Activity> {
        self.logs()
            .into_iter()
            .flat_map(|log| locked(log).about(subject))
            .collect()
    }

    /// Removes all retained entries about a user who is being erased.
    pub(super) fn forget(&self, subject: &StreamKey) {
        for log in self.logs() {
            locked(log).forget(subject);
        }
    }

    /// Expires abandoned tails and old entries.
    pub(super) fn tick(&self) {
        let now = self.clock.since_start();
        if self.is_tailed() {
            self.change_tails(|tails| tails.expire(now));
        }
        for log in self.logs() {
            locked(log).expire(now);
        }
    }

    fn logs(&self) -> [&Mutex<RecentActivity>; 3] {
        [&self.failures, &self.offline, &self.closes]
    }

    fn change_tails<T>(&self, change: impl FnOnce(&mut Tails) -> T) -> T {
        let mut tails = locked(&self.tails);
        let result = change(&mut tails);
        let subjects = tails.subjects();
        self.is_tailed
            .store(!subjects.is_empty(), Ordering::Relaxed);
        self.subjects.store(Arc::new(subjects));
        result
    }
}
