//! Takes note of what happens to messages and sessions on this node, for operators.
//!
//! Refusals and closes are always kept. All else costs one read of a flag, unless somebody follows a user or a room.
//!
//! *Invariant:* no other lock is taken under those of the [`Observer`], so it may be called under any.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::{NodeId, RoomName, StreamKey, UserId};
use ringpost_base::metrics::counters::Counters;
use ringpost_base::util::lock::locked;
use ringpost_protocol::client::{
    Event, Message, Outgoing, Receipt, Reply, StoredMessage, TransientMessages,
};
use ringpost_protocol::inspect::{
    Activity, ActivityKind, Observation, RecentActivity, TailBatch, TailRequest, Tails,
};

use crate::runtime::clock::NodeClock;

/// The activity of one node. The router and all its sessions share it.
#[derive(Debug)]
pub(crate) struct Observer {
    node: NodeId,
    clock: NodeClock,
    counters: Arc<Counters>,
    tails: Mutex<Tails>,
    /// The subjects of `tails`, so that the messages of others need no lock.
    subjects: ArcSwap<Vec<StreamKey>>,
    /// There are `subjects`.
    is_tailed: AtomicBool,
    failures: Mutex<RecentActivity>,
    /// Apart from `failures`, which typing to users who are away would push out.
    offline: Mutex<RecentActivity>,
    /// Apart from `failures`, which a wave of reconnects would push out.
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

    /// Returns whether somebody follows any user or room.
    pub fn is_tailed(&self) -> bool {
        self.is_tailed.load(Ordering::Relaxed)
    }

    /// Gives an observation to the tails that it concerns.
    pub fn show(&self, kind: ActivityKind, seen: &Observation<'_>) {
        if self.is_tailed()
            && self
                .subjects
                .load()
                .iter()
                .any(|subject| seen.concerns(subject))
        {
            let unix_ms = self.clock.unix_ms();
            locked(&self.tails).record(kind, seen, &self.node, unix_ms);
        }
    }

    /// Like [`Self::show`], for each of some messages.
    pub fn show_each<'a>(
        &self,
        kind: ActivityKind,
        seen: &Observation<'a>,
        messages: impl Iterator<Item = Message<'a>>,
    ) {
        if self.is_tailed() {
            messages.for_each(|message| self.show(kind, &seen.with_message(&message)));
        }
    }

    /// Shows the welcome or the messages in something that is being written to a client.
    pub fn show_written(&self, client: &Observation<'_>, outgoing: &Outgoing) {
        let kind = ActivityKind::Delivered;
        let show_page = |stream: &StreamKey, page: &[StoredMessage], detail| {
            let seen = Observation { detail, ..*client };
            self.show_each(kind, &seen, page.iter().map(|record| record.view(stream)));
        };
        match outgoing {
            Outgoing::Stored(stored) => show_page(&stored.stream, &stored.messages, None),
            Outgoing::Transient(transient) => self.show_each(kind, client, transient.messages()),
            Outgoing::Event(event) if matches!(**event, Event::Welcome(_)) => {
                self.show(ActivityKind::Connected, client);
            }
            Outgoing::Reply(reply) => match &**reply {
                Reply::History { stream, page, .. } => {
                    show_page(stream, &page.messages, Some("in a page of history"));
                }
                Reply::JoinedAll { rooms, missed, .. } if rooms.len() == 1 => {
                    show_page(&StreamKey::Room(rooms[0].room.clone()), missed, None);
                }
                _ => {}
            },
            _ => {}
        }
    }

    /// Shows and keeps the end of a session.
    pub fn closed(&self, seen: &Observation<'_>) {
        self.show(ActivityKind::Closed, seen);
        self.keep(&self.closes, ActivityKind::Closed, seen, 1);
    }

    /// Counts, shows, logs and keeps a refusal.
    pub fn rejected(&self, seen: &Observation<'_>, code: ErrorCode, why: &str) {
        self.all_rejected([*seen], code, why);
    }

    /// Like [`Self::rejected`], for messages of one sender to one recipient. They are kept as one entry.
    fn all_rejected<'a>(
        &self,
        messages: impl IntoIterator<Item = Observation<'a>>,
        code: ErrorCode,
        why: &str,
    ) {
        let (mut last, mut count) = (None, 0);
        for message in messages {
            let seen = message.with_rejection(code, why);
            self.show(ActivityKind::Rejected, &seen);
            tracing::debug!(target: "ringpost::refusals", node = %self.node, user = seen.user.map(UserId::as_str),
                from = seen.from, to = seen.to.map(StreamKey::full_name), id = seen.id, %code, why,
                "a message or request has failed");
            (last, count) = (Some(seen), count + 1);
        }
        self.counters.rejections(code).inc_by(count);
        if let Some(last) = last {
            let kept = if code == ErrorCode::Offline {
                &self.offline
            } else {
                &self.failures
            };
            self.keep(kept, ActivityKind::Rejected, &last, count);
        }
    }

    /// Counts and shows the failure of transient messages whose sender wants no receipt. They are not kept: for a notice
    /// of typing that is routine, and must take no lock.
    pub fn rejected_without_receipt(
        &self,
        messages: &TransientMessages,
        code: ErrorCode,
        why: &str,
    ) {
        self.counters.rejections(code).inc_by(messages.count());
        let seen = Observation::default().with_rejection(code, why);
        self.show_each(ActivityKind::Rejected, &seen, messages.messages());
    }

    /// Keeps something that has happened `count` times, without its body.
    fn keep(
        &self,
        kept: &Mutex<RecentActivity>,
        kind: ActivityKind,
        seen: &Observation<'_>,
        count: u64,
    ) {
        // Backends send in few names to many, so their entries count for the recipient.
        let client = seen.user.map(|user| StreamKey::Inbox(user.account()));
        if let Some(account) = client.or_else(|| seen.to.cloned()) {
            let seen = Observation {
                body: None,
                ..*seen
            };
            let mut activity = seen.to_activity(kind, &self.node, self.clock.unix_ms());
            activity.count = (count > 1).then_some(count);
            let now = self.clock.since_start();
            locked(kept).push(account, activity, now);
        }
    }

    /// Takes note of the refusals in something for a client. Receipts do not name the recipient, so they have [`Self::receipt`].
    pub fn rejections_in(&self, client: &Observation<'_>, outgoing: &Outgoing) {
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
                | Reply::CallFailed { id, rejection }
                | Reply::TokenExpired { id, rejection }
                | Reply::OverLimit { id, rejection }
                | Reply::TurnedOff { id, rejection } => rejected(Some(id), None, rejection),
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

    /// Shows transient messages that a client or a room has missed. They are not kept: an overloaded node drops millions.
    pub fn dropped(&self, client: &Observation<'_>, messages: &TransientMessages, why: &str) {
        let seen = Observation {
            detail: Some(why),
            ..*client
        };
        self.show_each(ActivityKind::Dropped, &seen, messages.messages());
    }

    /// Takes note of the receipt of some messages. The iterator runs only if they have failed or somebody looks.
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
            Receipt::Accepted { copies, duplicate } if self.is_tailed() => {
                let repeat = if *duplicate {
                    "; its id was used before, so it is not delivered again"
                } else {
                    ""
                };
                let detail = format!("copies: {copies}{repeat}");
                let detail = Some(detail.as_str());
                messages.for_each(|message| {
                    self.show(ActivityKind::Accepted, &Observation { detail, ..message });
                });
            }
            Receipt::Accepted { .. } | Receipt::Sent => {}
        }
    }

    /// See [`Tails::poll`].
    pub(super) fn poll_tail(&self, request: TailRequest) -> Option<TailBatch> {
        let (now, unix_ms) = (self.clock.since_start(), self.clock.unix_ms());
        self.change_tails(|tails| tails.poll(request, now, unix_ms))
    }

    /// Returns the last refusals and closes of a user or room.
    pub(super) fn recent(&self, subject: &StreamKey) -> Vec<Activity> {
        let kept = self.all_kept().into_iter();
        kept.flat_map(|log| locked(log).about(subject)).collect()
    }

    /// Removes what is kept about a user who is erased.
    pub(super) fn forget(&self, subject: &StreamKey) {
        for kept in self.all_kept() {
            locked(kept).forget(subject);
        }
    }

    /// Removes abandoned tails and old entries.
    pub(super) fn tick(&self) {
        let now = self.clock.since_start();
        if self.is_tailed() {
            self.change_tails(|tails| tails.expire(now));
        }
        for kept in self.all_kept() {
            locked(kept).expire(now);
        }
    }

    fn all_kept(&self) -> [&Mutex<RecentActivity>; 3] {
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
