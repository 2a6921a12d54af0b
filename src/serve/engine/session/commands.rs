//! Executes backends' session commands on this node's sessions.
//!
//! A *session command* subscribes, unsubscribes, renews or closes sessions. Every node receives the
//! command and applies it to its own matching sessions. A command for one user runs immediately. A
//! command for all anonymous clients has to scan every shard, so it is queued for a background
//! task.
//!
//! Commands that revoke permissions are also replayed to cluster members that were down at the
//! time.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use ringpost_base::util::lock::locked;
use ringpost_common::error::{CloseCode, Outcome};
use ringpost_common::id::{RoomName, UserId};
use ringpost_messaging::auth::access::{Basis, Lease, Leased};
use ringpost_messaging::subsystem::{SessionHandle as _, Subscriptions};
use ringpost_protocol::api::sessions::{
    CustomClose, Selection, SessionAction, SessionCommand, Subscription,
};
use ringpost_protocol::client::{Close, Event, JoinRoom};
use tokio::sync::Notify;

use super::permissions::Permissions;
use crate::router::{CommandReply, JoinReplyTo, ReplyTo, Router, Session, SessionControl};

/// Maximum number of queued commands for anonymous clients. Further commands fail with `Busy`, and
/// their callers retry.
const PENDING_MAX: usize = 256;
/// Tolerated clock skew between nodes when selecting sessions by their start time.
const CLOCK_SKEW_MS: u64 = 1000;
/// Number of anonymous sessions to process before yielding to other tasks.
const SESSIONS_PER_TURN: usize = 64;

/// A cache of authorization decisions.
pub trait AccessCache: Debug + Send + Sync {
    /// Evicts the entries for a user that a backend is disconnecting or unsubscribing. Called
    /// before the user's sessions are changed.
    fn forget(&self, user: &UserId);
}

/// The executor for session commands on this node.
#[derive(Debug)]
pub struct SessionCommands {
    router: Arc<Router>,
    permissions: Arc<Permissions>,
    /// `None` without `--access-url`.
    access_cache: Option<Arc<dyn AccessCache>>,
    /// Pending commands that target all anonymous clients, oldest first.
    for_anonymous: Mutex<VecDeque<(SessionCommand, Arc<CommandReply>)>>,
    has_pending: Notify,
}

impl SessionControl for SessionCommands {
    fn execute_command(&self, command: SessionCommand, reply_to: ReplyTo) {
        // Never reject a replayed command, because it would not be sent again. The sender's queue
        // bounds their number.
        let was_missed = command.sessions.started_by_ms.is_some();
        if command.sessions.user.is_none()
            && !was_missed
            && locked(&self.for_anonymous).len() >= PENDING_MAX
        {
            return reply_to.respond(Outcome::Busy.into());
        }
        let answer = Arc::new(CommandReply::new(reply_to));
        // Retain the command for members that are down. Stop if it is a replay that we have already
        // applied.
        if command.revokes() && !self.router.cluster.retain_command(&command) {
            return;
        }
        let Some(user) = &command.sessions.user else {
            locked(&self.for_anonymous).push_back((command, answer));
            return self.has_pending.notify_one();
        };
        // Evict first, so that a session that the command misses cannot use a stale authorization.
        if let Some(cache) = self.access_cache.as_ref().filter(|_| command.revokes()) {
            cache.forget(user);
        }
        let sessions = started_in_time(&command.sessions, self.router.sessions_of(user));
        self.apply_command(&command, &sessions, &answer);
    }

    fn membership_ended(&self, session: &Arc<Session>, room: &RoomName) {
        self.permissions.after_leaving(session, room);
        self.permissions.review_watched_members(session, room);
    }
}

impl SessionCommands {
    /// Creates the executor and registers it with the router, which forwards commands to it until
    /// it is dropped.
    pub fn start(
        router: &Arc<Router>,
        permissions: Arc<Permissions>,
        access_cache: Option<Arc<dyn AccessCache>>,
    ) -> Arc<Self> {
        let executor = Arc::new(Self {
            router: Arc::clone(router),
            permissions,
            access_cache,
            for_anonymous: Mutex::default(),
            has_pending: Notify::new(),
        });
        router.set_session_control(Arc::<Self>::downgrade(&executor));
        executor
    }

    /// Executes the commands that target all anonymous clients, one at a time, yielding regularly.
    /// Never returns.
    pub async fn run_anonymous_commands(&self) {
        loop {
            let first = locked(&self.for_anonymous).pop_front();
            let Some((command, answer)) = first else {
                self.has_pending.notified().await;
                continue;
            };
            if !self.router.sessions.has_anonymous() {
                continue;
            }
            for mut sessions in self.router.sessions_by_shard() {
                sessions.retain(|(session, _)| session.user().is_anonymous());
                for chunk in started_in_time(&command.sessions, sessions).chunks(SESSIONS_PER_TURN)
                {
                    self.apply_command(&command, chunk, &answer);
                    tokio::task::yield_now().await;
                }
                tokio::task::yield_now().await;
            }
        }
    }

    /// Applies a command to those of `sessions` that it selects.
    fn apply_command(
        &self,
        command: &SessionCommand,
        sessions: &[Arc<Session>],
        answer: &Arc<CommandReply>,
    ) {
        let sessions = sessions
            .iter()
            .filter(|session| command.sessions.includes(session.id()));
        let mut closed = 0;
        match &command.action {
            SessionAction::Subscribe(terms) => {
                let terms = Arc::new(Subscription::clone(terms));
                sessions.for_each(|session| self.subscribe(session, &terms, answer));
            }
            SessionAction::Unsubscribe { room, .. } => {
                sessions.for_each(|session| self.unsubscribe(session, room.as_ref()));
            }
            SessionAction::Renew { expires_at, info } => {
                for session in sessions {
                    self.set_expiry(session, *expires_at);
                    if let Some(info) = info {
                        session.set_info(Arc::clone(info));
                        self.router.renew_session_info(session);
                    }
                }
            }
            SessionAction::Close(custom) => {
                let close = close_message(custom.as_ref());
                closed = sessions
                    .filter(|session| session.outbox().close(close.clone()))
                    .count() as u64;
            }
            SessionAction::Expire => {
                closed = sessions.filter(|session| session.expire()).count() as u64;
            }
        }
        self.router.counters().disconnected.inc_by(closed);
        answer.add_closed(closed);
    }

    /// Adds a session to a room. If it is already there, only its lease and info are updated.
    fn subscribe(
        &self,
        session: &Arc<Session>,
        terms: &Arc<Subscription>,
        answer: &Arc<CommandReply>,
    ) {
        if session.outbox().is_closing() {
            return;
        }
        let mut joining = None;
        if self.router.has_joined(session, &terms.room) {
            if let Some(info) = &terms.presence.room_info {
                self.router
                    .renew_room_info(session, &terms.room, Some(Arc::clone(info)));
            }
        } else {
            let rooms = vec![JoinRoom {
                presence: terms.presence.clone(),
                ..JoinRoom::new(terms.room.clone(), terms.since)
            }];
            let to_backend = JoinReplyTo::Backend {
                terms: Arc::clone(terms),
                answer: Arc::clone(answer),
            };
            let Ok(entered) = self.router.enter(session, rooms, to_backend) else {
                return answer.fail(Outcome::TooMany);
            };
            joining = Some(entered);
        }
        let ends_at = terms
            .expires_at
            .and_then(|at| self.permissions.instant_of(at));
        let lease = Lease::new(Basis::Backend, ends_at);
        self.permissions
            .set_lease(session, &Leased::Room(terms.room.clone()), lease);
        if let Some(joining) = &mut joining {
            self.router.join_next(joining);
        }
    }

    /// Removes a session from one room or all rooms, and notifies the client.
    fn unsubscribe(&self, session: &Arc<Session>, room: Option<&RoomName>) {
        // From this point, in-flight joins of these rooms cannot succeed on an earlier
        // authorization.
        session.note_unsubscribe(room);
        let rooms = room.map_or_else(
            || session.subscriptions(Subscriptions::rooms),
            |room| vec![room.clone()],
        );
        for room in &rooms {
            if !self.router.leave(session, room) {
                continue;
            }
            session.push(Event::Unsubscribed {
                room: room.clone(),
                user: session.user().clone(),
            });
            self.permissions.after_leaving(session, room);
        }
    }

    /// Replaces the expiry of a session's token, and warns the client immediately if it moved
    /// earlier.
    fn set_expiry(&self, session: &Arc<Session>, expires_at: Option<u64>) {
        let before = session.replace_expiry(expires_at);
        self.permissions.check_token(session);
        let expires_at = session.renews_at();
        session.push(Event::ExpiryChanged { expires_at });
        if let Some(at) = expires_at.filter(|at| before.is_none_or(|before| *at < before)) {
            let in_ms = at.saturating_sub(self.router.unix_ms());
            session.push(Event::TokenExpiring { in_ms });
        }
    }
}

/// Filters sessions, each paired with its start time, to those that started early enough for the
/// command to apply.
fn started_in_time(selection: &Selection, sessions: Vec<(Arc<Session>, u64)>) -> Vec<Arc<Session>> {
    let latest = selection
        .started_by_ms
        .map_or(u64::MAX, |at| at.saturating_add(CLOCK_SKEW_MS));
    sessions
        .into_iter()
        .filter(|(_, since_ms)| *since_ms <= latest)
        .map(|(session, _)| session)
        .collect()
}

/// Returns the close message for a session that a backend disconnects.
fn close_message(custom: Option<&CustomClose>) -> Close {
    match custom {
        None => Close::new(
            CloseCode::Disconnected.number(),
            "disconnected by a backend",
        ),
        Some(custom) => Close {
            other_code: Some(custom.other_code),
            ..Close::new(custom.code, &custom.reason)
        },
    }
}
