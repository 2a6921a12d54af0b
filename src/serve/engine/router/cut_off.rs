//! Turns clients away from a node that has no quorum, so that they try their other URLs.
//!
//! The node cannot tell whether any other node is better off. It therefore closes each session
//! after a short time, and lets a user who comes straight back stay much longer.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use ringpost_common::id::{SessionId, UserId};

use super::session::Session;

/// How long a session stays. If the other nodes are merely restarting or paused, reconnecting every
/// client would be pointless.
const GRACE: Duration = Duration::from_secs(7);
/// A user who reconnects within this time has found no better node. It is the longest backoff of
/// the official clients.
const RETURN_WINDOW: Duration = Duration::from_secs(30);
/// How long the session of such a user stays. It can still exchange transient messages.
const RETURNED_GRACE: Duration = Duration::from_secs(300);

/// The timers of one period without a quorum. It has at most two entries for each session that was
/// open during the last [`RETURNED_GRACE`].
#[derive(Debug, Default)]
pub struct CutOff {
    timers: BTreeMap<(Duration, SessionId), Timer>,
    /// The accounts whose sessions were closed within [`RETURN_WINDOW`].
    turned_away: HashSet<UserId>,
}

#[derive(Debug)]
enum Timer {
    Close(Weak<Session>),
    Forget(UserId),
}

impl CutOff {
    /// Schedules the closing of a session that is open at `now`.
    pub fn add(&mut self, now: Duration, session: &Arc<Session>) {
        let has_returned = self.turned_away.contains(&session.user().account());
        let due = now + if has_returned { RETURNED_GRACE } else { GRACE };
        self.timers
            .insert((due, session.id()), Timer::Close(Arc::downgrade(session)));
    }

    /// Removes and returns the sessions that are due to be closed.
    pub fn take_due(&mut self, now: Duration) -> Vec<Arc<Session>> {
        let mut due = Vec::new();
        while let Some(timer) = self.timers.first_entry().filter(|it| it.key().0 <= now) {
            match timer.remove() {
                Timer::Close(session) => due.extend(session.upgrade().filter(|it| !it.is_gone())),
                Timer::Forget(account) => _ = self.turned_away.remove(&account),
            }
        }
        for session in &due {
            let account = session.user().account();
            self.turned_away.insert(account.clone());
            self.timers
                .insert((now + RETURN_WINDOW, session.id()), Timer::Forget(account));
        }
        due
    }
}
