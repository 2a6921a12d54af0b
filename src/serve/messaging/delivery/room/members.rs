//! Member listeners: sessions that receive a room's messages without a `join`, because their user
//! is a member.
//!
//! For example, when a user is added to a room:
//!
//! 1. `add_member` creates a listener for each of the user's sessions, and `mark_in_doubt` flags
//!    it.
//! 2. `Room::advance` asks the caller to query the room's owner.
//! 3. `apply_check` records the *grant* (the confirmed membership and its permissions) and the
//!    position to start from.
//! 4. The listener catches up from that position and goes live.
//!
//! Only the room's owner decides who is a member. Any other sign that a membership has started or
//! changed merely puts it *in doubt*: the listener is paused at its position while the node sends
//! the owner a *check*. The response either resumes the listener from that position or removes it.
//! This is the only way into or out of a membership, and it neither loses nor duplicates messages.
//!
//! An owner that may have lost the membership responds with `Unknown`, which does not end the
//! member's subscription. A listener that was never confirmed becomes *dormant* instead, and
//! receives nothing until it is next put in doubt.

use ringpost_chat::features::member_check::{MemberCheck, MemberGrant};
use ringpost_chat::{Position, Version};
use ringpost_common::id::{SessionId, UserId};

use super::{Events, Fetch, Found, Listener, Member, Posted, Room, Stage};

/// Parameters for a session that reads a room as a member.
#[derive(Debug, Clone, Copy)]
pub struct Terms {
    /// Messages up to this version are skipped.
    pub not_before: Version,
    /// If set, the membership provides permissions and events, but no messages.
    pub is_muted: bool,
    pub found: Found,
}

/// The reason for notifying a client of its membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Notice {
    /// The membership started during the session.
    Added,
    /// The membership predates the session, but was [found later](Found::Later). This happens after
    /// a restore or an index repair.
    FoundLate,
}

/// The result of a membership check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckResult {
    /// The session's membership from now on.
    pub grant: Option<MemberGrant>,
    /// Whether the session's previous membership has ended. A new one may have replaced it.
    pub has_ended: bool,
    /// Set if the membership is new to the client.
    pub notice: Option<Notice>,
    /// The listener receives the messages after this position. Set only by the first check that
    /// finds a membership.
    pub start: Option<Position>,
    /// Whether the listener's member state was removed. The listener itself remains only if it is a
    /// subscriber.
    pub is_removed: bool,
    /// Whether the client may have missed room events during a membership that continues.
    pub has_missed_events: bool,
}

impl<H: Clone, J, R> Room<H, J, R> {
    /// Adds a member listener for a session whose user may be a member, unless it already has one.
    /// The caller must then [put it in doubt](Self::mark_in_doubt).
    pub fn add_member(&mut self, id: SessionId, handle: H, user: &UserId, terms: Terms) {
        let listener = self
            .listeners
            .entry(id)
            .or_insert_with(|| Listener::new(handle, user));
        if listener.member.is_some() {
            return;
        }
        listener.member = Some(Box::new(Member {
            grant: None,
            needs_check: false,
            is_known: false,
            is_muted: terms.is_muted,
            events: Events::Complete,
            found: terms.found,
            not_before: terms.not_before,
            start: None,
        }));
        if self.members.capacity() == 0 {
            self.members.reserve_exact(1);
        }
        self.members.entry(user.clone()).or_default().push(id);
    }

    fn member(&self, id: SessionId) -> Option<&Member> {
        self.listeners.get(&id)?.member.as_deref()
    }

    /// Returns whether the room has any member listeners, confirmed or not.
    pub fn has_members(&self) -> bool {
        !self.members.is_empty()
    }

    /// Returns a user's member listeners, confirmed or not.
    pub fn sessions_of(&self, user: &UserId) -> &[SessionId] {
        self.members.get(user).map_or(&[], |sessions| sessions)
    }

    /// Returns a listener's last confirmed membership, which may currently be in doubt.
    pub fn grant(&self, id: SessionId) -> Option<MemberGrant> {
        self.member(id)?.grant
    }

    /// Returns whether a listener is waiting for a check.
    pub fn needs_check(&self, id: SessionId) -> bool {
        self.member(id).is_some_and(|member| member.needs_check)
    }

    /// Returns whether the last check found a membership, and nothing has put it in doubt since.
    pub fn is_confirmed(&self, id: SessionId) -> bool {
        self.member(id)
            .is_some_and(|member| member.is_known && !member.needs_check)
    }

    /// Returns a member's [`Terms::not_before`].
    pub fn not_before(&self, id: SessionId) -> Option<Version> {
        Some(self.member(id)?.not_before)
    }

    /// Sets a member's [`Terms::is_muted`].
    pub fn mute(&mut self, id: SessionId, is_muted: bool) {
        if let Some(member) = self
            .listeners
            .get_mut(&id)
            .and_then(|listener| listener.member.as_mut())
        {
            member.is_muted = is_muted;
        }
    }

    /// Delivers everything queued for a live member ahead of its turn, which brings it up to the
    /// node's position.
    pub fn flush(&mut self, id: SessionId, mut deliver: impl FnMut(&H, &mut Posted<R>)) {
        let Some(listener) = self
            .listeners
            .get_mut(&id)
            .filter(|listener| listener.member.is_some())
        else {
            return;
        };
        let is_served = listener.is_served();
        let hidden_before = listener.hidden_before();
        let Stage::Live { after, next } = &mut listener.stage else {
            return;
        };
        for posted in &mut self.queue {
            if posted.is_for(*after, *next) {
                if is_served && !posted.is_before(hidden_before) {
                    deliver(&listener.handle, posted);
                }
                if posted.at.is_some() {
                    *after = None;
                }
            }
        }
        *next = self.fan_out.next;
    }

    /// Pauses a live member at its current position, from which [`Self::advance`] later resumes it.
    ///
    /// `node` is the position up to which this node has posted messages. The member misses any
    /// queued transient messages unless it was [flushed](Self::flush) first.
    pub fn pause(&mut self, id: SessionId, node: Option<Position>) {
        let queued = self.position_of(id);
        let Some(listener) = self
            .listeners
            .get_mut(&id)
            .filter(|listener| listener.member.is_some())
        else {
            return;
        };
        let Stage::Live { after, .. } = listener.stage else {
            return;
        };
        let is_ahead = |own: &Position| {
            node.is_none_or(|node| own.epoch != node.epoch || own.offset > node.offset)
        };
        // Pause before the first queued message that the listener lacks. If there is none, use its
        // own position if that is ahead of the node's, and the node's otherwise. One of these is
        // always set, because no listener goes live before the node has a position.
        if let Some(at) = queued.or(after.filter(is_ahead)).or(node) {
            listener.stage = Stage::CatchingUp { at };
            self.waiting.insert(id);
        }
    }

    /// Pauses a member until the owner responds to a new check. `node` is as in [`Self::pause`].
    pub fn mark_in_doubt(&mut self, id: SessionId, node: Option<Position>) {
        self.pause(id, node);
        if let Some(listener) = self.listeners.get_mut(&id)
            && let Some(member) = &mut listener.member
        {
            member.needs_check = true;
            // Ignore any page or check in flight, since it may predate the reason for the doubt.
            listener.fetch = 0;
            self.waiting.insert(id);
        }
    }

    /// Puts every member in doubt, because the node has missed membership changes.
    pub fn mark_all_in_doubt(&mut self, node: Option<Position>) {
        let all: Vec<SessionId> = self.members.values().flatten().copied().collect();
        for id in all {
            self.mark_in_doubt(id, node);
            if let Some(member) = &mut self.listeners[&id].member {
                member.events = Events::Missed;
            }
        }
    }

    /// Returns whether the listener is still waiting for the response to `fetch`.
    pub fn awaits(&self, fetch: &Fetch) -> bool {
        self.listeners
            .get(&fetch.session)
            .is_some_and(|listener| listener.fetch == fetch.number)
    }

    /// Applies the response to a check. `member_check` is `None` if the check failed and must be
    /// retried.
    ///
    /// Returns `None` if the check failed or is stale. Otherwise the caller must advance the
    /// listener.
    ///
    /// `is_welcomed` is `false` if the client has not received anything yet, and so only needs
    /// messages from now on. `has_independent_access` is `true` if the session has a subscription
    /// that does not depend on the membership.
    pub fn apply_check(
        &mut self,
        fetch: &Fetch,
        member_check: Option<MemberCheck>,
        is_welcomed: bool,
        has_independent_access: bool,
    ) -> Option<CheckResult> {
        let id = fetch.session;
        let listener = self
            .listeners
            .get_mut(&id)
            .filter(|listener| listener.fetch == fetch.number)?;
        listener.fetch = 0;
        let member_check = member_check?;
        let member = listener.member.as_mut()?;
        member.needs_check = false;
        member.is_known = matches!(member_check, MemberCheck::Member { .. });
        let before = member.grant;
        let events = std::mem::replace(&mut member.events, Events::Complete);
        let mut result = CheckResult {
            grant: before,
            has_ended: false,
            notice: None,
            start: None,
            is_removed: false,
            has_missed_events: events == Events::Missed && before.is_some() && member.is_known,
        };
        match member_check {
            // Room lists omit a room whose owner has no record of the user.
            MemberCheck::Unknown => member.found = Found::Later,
            MemberCheck::Removed => {
                result.grant = None;
                result.is_removed = true;
                result.has_ended = before.is_some();
                self.remove_member(id);
            }
            MemberCheck::Member {
                grant, start, now, ..
            } => {
                member.grant = Some(grant);
                result.grant = member.grant;
                // A later `since` means that the user was removed and added again.
                result.has_ended = before.is_some_and(|before| before.since < grant.since);
                // The membership is new to this listener. Decide whether to notify the client, and
                // where its messages start.
                if before.is_none() || result.has_ended {
                    let notice = if grant.since > member.not_before {
                        Some(Notice::Added)
                    } else {
                        (member.found == Found::Later).then_some(Notice::FoundLate)
                    };
                    result.notice = notice.filter(|_| is_welcomed);
                    let start = if is_welcomed { start } else { now };
                    result.start = Some(start);
                    listener.begin_at(start, has_independent_access);
                }
            }
        }
        Some(result)
    }

    /// Removes a session's member state, and the listener too unless it is a subscriber. Returns
    /// `false` if the session was not a member listener.
    pub fn remove_member(&mut self, id: SessionId) -> bool {
        let Some(listener) = self.listeners.get_mut(&id) else {
            return false;
        };
        if listener.member.take().is_none() {
            return false;
        }
        if let Some(sessions) = self.members.get_mut(&listener.user) {
            sessions.retain(|other| *other != id);
            if sessions.is_empty() {
                self.members.swap_remove(&listener.user);
            }
        }
        if !listener.is_subscriber {
            self.listeners.swap_remove(&id);
            self.waiting.swap_remove(&id);
        }
        true
    }
}

impl<H, J> Listener<H, J> {
    /// Returns whether the listener receives messages through its membership.
    pub(super) fn reads_as_member(&self) -> bool {
        self.member
            .as_ref()
            .is_some_and(|member| member.grant.is_some() && !member.is_muted)
    }

    /// Returns whether the listener receives messages at all. If not, fan-out only advances its
    /// position.
    pub(super) fn is_served(&self) -> bool {
        self.is_subscriber || self.reads_as_member()
    }

    pub(super) fn needs_check(&self) -> bool {
        self.member
            .as_ref()
            .is_some_and(|member| member.needs_check)
    }

    /// Returns whether the listener has a previously confirmed membership that may have ended.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.member
            .as_ref()
            .is_some_and(|member| member.needs_check && member.grant.is_some())
    }

    pub(super) fn is_dormant(&self) -> bool {
        let is_unknown = |member: &Member| member.grant.is_none() && !member.needs_check;
        !self.is_subscriber && self.member.as_deref().is_some_and(is_unknown)
    }

    /// Returns the version before which messages are hidden from the listener.
    pub(super) fn hidden_before(&self) -> Version {
        let grant = self.member.as_ref().and_then(|member| member.grant);
        grant.map_or(Version::default(), |grant| grant.hidden_before())
    }

    /// Takes the position from which a confirmed member resumes.
    pub(super) fn take_start(&mut self) -> Option<Position> {
        let member = self.member.as_mut().filter(|member| !member.needs_check)?;
        member.start.take()
    }

    /// Saves the position that a member has `reached` when it joins. Returns the position to replay
    /// from if the `join` does not specify one.
    pub(super) fn note_join(&mut self, reached: Option<Position>) -> Option<Position> {
        let is_served = self.is_served();
        match &mut self.member {
            Some(member) if self.replay_until.is_none() => {
                member.start = reached.or(member.start).filter(|_| is_served);
                None
            }
            _ => reached,
        }
    }

    /// Starts a membership at `start`.
    fn begin_at(&mut self, start: Position, has_independent_access: bool) {
        let Some(member) = &mut self.member else {
            return;
        };
        match &mut self.stage {
            Stage::Joining { .. } if has_independent_access && member.start.is_some() => {}
            Stage::Joining { .. } => member.start = Some(start),
            // A subscriber with its own permission keeps its position, and no listener moves
            // backward.
            Stage::CatchingUp { at }
                if !has_independent_access
                    && (at.epoch != start.epoch || at.offset < start.offset) =>
            {
                *at = start;
                member.start = None;
            }
            Stage::CatchingUp { .. } | Stage::Live { .. } => {}
        }
    }

    /// Ends a member's subscription, and cancels any replay of messages that it has already
    /// received.
    pub(super) fn end_subscription(&mut self) {
        let start = self.member.as_ref().and_then(|member| member.start);
        let is_replaying = match self.stage {
            Stage::Joining { .. } => true,
            Stage::CatchingUp { at } => {
                start.is_some_and(|start| start.epoch == at.epoch && start.offset > at.offset)
            }
            Stage::Live { .. } => false,
        };
        if is_replaying {
            self.stage = Stage::Joining { since: None };
            self.fetch = 0;
        }
        self.is_subscriber = false;
        self.is_reported = false;
        self.join = None;
        self.replay_until = None;
    }
}
