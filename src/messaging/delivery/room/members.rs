//! The listeners of a room whose users are its members. They get the room's messages without a `join`.
//!
//! Only the room's owner says who is a member. Whatever suggests that a membership has begun or changed puts it *in doubt*:
//! the listener is paused at its position, and the owner is asked (a *check*). The answer lets the listener go on from there,
//! or ends it. So there is one way in and one way out, and neither loses or repeats a message.
//!
//! An owner that has no record of a member may have lost it. So its answer does not end the member's subscription. A listener that
//! was never confirmed then stays *dormant*: it gets nothing until the next doubt.

use ringpost_base::id::{SessionId, UserId};
use ringpost_chat::{Position, Version};
use ringpost_protocol::link::{MemberCheck, MemberGrant};

use super::{Events, Fetch, Found, Listener, Member, Posted, Room, Stage};

/// The terms on which a session reads a room as a member.
#[derive(Debug, Clone, Copy)]
pub struct Terms {
    /// The session wants no message up to this version.
    pub not_before: Version,
    /// The membership brings the session no messages, although it gives rights and events.
    pub is_muted: bool,
    pub found: Found,
}

/// Why a client is told of its membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum News {
    /// It has begun while the session was open.
    Begun,
    /// It is older, but was [found later](Found::Later). A restore and a repair of the index bring such memberships.
    Older,
}

/// What a check has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checked {
    /// The membership that the session has from now on.
    pub grant: Option<MemberGrant>,
    /// The membership that the session had has ended. A new one may have followed.
    pub has_ended: bool,
    /// Set if the membership is new to the client.
    pub news: Option<News>,
    /// The listener gets the messages after this position. Only the first check that finds a membership has one.
    pub start: Option<Position>,
    /// The listener no longer waits for a membership, and is gone unless it is a subscriber.
    pub is_removed: bool,
    /// The membership continues, but the client may have missed events of the room.
    pub has_missed_events: bool,
}

impl<H: Clone, J, R> Room<H, J, R> {
    /// Adds a session whose user may be a member, unless it is there as such. The caller then [doubts](Self::doubt) it.
    pub fn add_member(&mut self, (id, handle, user): (SessionId, H, &UserId), terms: Terms) {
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

    /// Returns whether any listener is here as a member, confirmed or not.
    pub fn has_members(&self) -> bool {
        !self.members.is_empty()
    }

    /// Returns the sessions of a user that are here as those of a member, confirmed or not.
    pub fn sessions_of(&self, user: &UserId) -> &[SessionId] {
        self.members.get(user).map_or(&[], |sessions| sessions)
    }

    /// Returns the membership of a listener, if an owner has confirmed it. It may be in doubt.
    pub fn grant(&self, id: SessionId) -> Option<MemberGrant> {
        self.member(id)?.grant
    }

    /// Returns whether a listener waits for a check.
    pub fn needs_check(&self, id: SessionId) -> bool {
        self.member(id).is_some_and(|member| member.needs_check)
    }

    /// Returns whether the last check has found the listener's membership, and nothing has put it in doubt since.
    pub fn is_confirmed(&self, id: SessionId) -> bool {
        self.member(id)
            .is_some_and(|member| member.is_known && !member.needs_check)
    }

    /// Returns [`Terms::not_before`] of a member.
    pub fn not_before(&self, id: SessionId) -> Option<Version> {
        Some(self.member(id)?.not_before)
    }

    /// Changes [`Terms::is_muted`] of a member.
    pub fn mute(&mut self, id: SessionId, is_muted: bool) {
        if let Some(member) = self
            .listeners
            .get_mut(&id)
            .and_then(|listener| listener.member.as_mut())
        {
            member.is_muted = is_muted;
        }
    }

    /// Gives a live member all that is queued for it, out of turn. Then it is at the position of the node.
    pub fn flush(&mut self, id: SessionId, mut give: impl FnMut(&H, &mut Posted<R>)) {
        let Some(listener) = self
            .listeners
            .get_mut(&id)
            .filter(|listener| listener.member.is_some())
        else {
            return;
        };
        let (is_served, hidden_before) = (listener.is_served(), listener.hidden_before());
        let Stage::Live { after, next } = &mut listener.stage else {
            return;
        };
        for posted in &mut self.queue {
            if posted.is_for(*after, *next) {
                if is_served && !posted.is_before(hidden_before) {
                    give(&listener.handle, posted);
                }
                *after = after.filter(|_| posted.at.is_none());
            }
        }
        *next = self.fan_out.next;
    }

    /// Stops a live member at its position, from which [`Self::advance`] continues. The node has posted all messages up to
    /// `node`. The member misses the transient messages in the queue, unless it was [flushed](Self::flush).
    pub fn pause(&mut self, id: SessionId, node: Option<Position>) {
        let queued = self.had_by(id);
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
        let is_further = |own: &Position| {
            node.is_none_or(|node| own.epoch != node.epoch || own.offset > node.offset)
        };
        // A listener is live only after the node has got a position.
        if let Some(at) = queued.or(after.filter(is_further)).or(node) {
            listener.stage = Stage::CatchingUp { at };
            self.waiting.insert(id);
        }
    }

    /// Pauses a member until the owner has answered a check that begins from now on. `node` is as in [`Self::pause`].
    pub fn doubt(&mut self, id: SessionId, node: Option<Position>) {
        self.pause(id, node);
        if let Some(listener) = self.listeners.get_mut(&id)
            && let Some(member) = &mut listener.member
        {
            member.needs_check = true;
            // A page or a check that is under way may be older than the reason for the doubt.
            listener.fetch = 0;
            self.waiting.insert(id);
        }
    }

    /// Doubts all members, because the node has missed changes.
    pub fn doubt_all(&mut self, node: Option<Position>) {
        let all: Vec<SessionId> = self.members.values().flatten().copied().collect();
        for id in all {
            self.doubt(id, node);
            if let Some(member) = &mut self.listeners[&id].member {
                member.events = Events::Missed;
            }
        }
    }

    /// Returns whether a listener still waits for the answer to this fetch.
    pub fn awaits(&self, fetch: &Fetch) -> bool {
        self.listeners
            .get(&fetch.session)
            .is_some_and(|listener| listener.fetch == fetch.number)
    }

    /// Handles the answer to a check, or `None` if the check has failed and has to be repeated. Returns `None` unless the
    /// listener takes the answer. The caller then advances it.
    ///
    /// `is_welcomed` is false while the client has heard nothing, and so needs only what comes from now on. `has_own_right`
    /// is true if the session has a subscription that does not rest on the membership.
    pub fn checked(
        &mut self,
        fetch: &Fetch,
        answer: Option<MemberCheck>,
        is_welcomed: bool,
        has_own_right: bool,
    ) -> Option<Checked> {
        let id = fetch.session;
        let listener = self
            .listeners
            .get_mut(&id)
            .filter(|listener| listener.fetch == fetch.number)?;
        listener.fetch = 0;
        let (answer, member) = (answer?, listener.member.as_mut()?);
        member.needs_check = false;
        member.is_known = matches!(answer, MemberCheck::Member { .. });
        let before = member.grant;
        let events = std::mem::replace(&mut member.events, Events::Complete);
        let mut checked = Checked {
            grant: before,
            has_ended: false,
            news: None,
            start: None,
            is_removed: false,
            has_missed_events: events == Events::Missed && before.is_some() && member.is_known,
        };
        match answer {
            // A list leaves out a room whose owner does not know the user.
            MemberCheck::Unknown => member.found = Found::Later,
            MemberCheck::Removed => {
                (checked.grant, checked.is_removed) = (None, true);
                checked.has_ended = before.is_some();
                self.remove_member(id);
            }
            MemberCheck::Member {
                grant, start, now, ..
            } => {
                member.grant = Some(grant);
                checked.grant = member.grant;
                checked.has_ended = before.is_some_and(|before| before.since < grant.since);
                if before.is_none() || checked.has_ended {
                    let news = if grant.since > member.not_before {
                        Some(News::Begun)
                    } else {
                        (member.found == Found::Later).then_some(News::Older)
                    };
                    checked.news = news.filter(|_| is_welcomed);
                    let start = if is_welcomed { start } else { now };
                    checked.start = Some(start);
                    listener.begin_at(start, has_own_right);
                }
            }
        }
        Some(checked)
    }

    /// Forgets that a session is that of a member. It stays a listener only if it is a subscriber. Returns false
    /// if it was not there as such.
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
    /// Returns whether the membership brings the listener messages.
    pub(super) fn reads_as_member(&self) -> bool {
        self.member
            .as_ref()
            .is_some_and(|member| member.grant.is_some() && !member.is_muted)
    }

    /// Returns whether the listener gets messages. If not, it only passes over them.
    pub(super) fn is_served(&self) -> bool {
        self.is_subscriber || self.reads_as_member()
    }

    pub(super) fn needs_check(&self) -> bool {
        self.member
            .as_ref()
            .is_some_and(|member| member.needs_check)
    }

    /// Returns whether the listener has a membership that may have ended.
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

    /// Takes the position from which a confirmed member goes on.
    pub(super) fn take_start(&mut self) -> Option<Position> {
        let member = self.member.as_mut().filter(|member| !member.needs_check)?;
        member.start.take()
    }

    /// Remembers where a member is when it joins. It `had` all messages up to there. Returns the position from which the
    /// `join` has to replay, if it names none itself.
    pub(super) fn note_join(&mut self, had: Option<Position>) -> Option<Position> {
        let is_served = self.is_served();
        match &mut self.member {
            Some(member) if self.replay_until.is_none() => {
                member.start = had.or(member.start).filter(|_| is_served);
                None
            }
            _ => had,
        }
    }

    /// Lets the listener begin a membership at a position.
    fn begin_at(&mut self, start: Position, has_own_right: bool) {
        let Some(member) = &mut self.member else {
            return;
        };
        match &mut self.stage {
            Stage::Joining { .. } if has_own_right && member.start.is_some() => {}
            Stage::Joining { .. } => member.start = Some(start),
            // A subscriber goes on as it is, and no listener goes back.
            Stage::CatchingUp { at }
                if !has_own_right && (at.epoch != start.epoch || at.offset < start.offset) =>
            {
                *at = start;
                member.start = None;
            }
            Stage::CatchingUp { .. } | Stage::Live { .. } => {}
        }
    }

    /// Ends the subscription of a member, and with it a replay of what the member has had.
    pub(super) fn end_subscription(&mut self) {
        let start = self.member.as_ref().and_then(|member| member.start);
        let goes_back = match self.stage {
            Stage::Joining { .. } => true,
            Stage::CatchingUp { at } => {
                start.is_some_and(|start| start.epoch == at.epoch && start.offset > at.offset)
            }
            Stage::Live { .. } => false,
        };
        if goes_back {
            self.stage = Stage::Joining { since: None };
            self.fetch = 0;
        }
        self.is_subscriber = false;
        self.is_reported = false;
        self.join = None;
        self.replay_until = None;
    }
}
