//! Activates the passive rooms that a client catches up on, many at a time.
//!
//! A session learns of a membership in a passive room only by activating it, and is not read in the
//! meantime. One room after another, a thousand would take a thousand queries and commits. The
//! catch-up requests of one read are therefore *held*, and their rooms are activated together. They
//! then run before any further input, under the usual limits.

use futures_util::FutureExt as _;
use ringpost_common::id::RoomName;
use ringpost_messaging::auth::access::Action;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::Request;

use super::requests::PendingRequest;
use super::state::ClientSession;
use crate::router::MemberStatus;

/// Maximum number of held requests, which is how many the client libraries have in flight. When it
/// is reached, their rooms are activated at once.
const HELD_MAX: usize = 32;

/// Returns the room in which a request asks for everything after a position.
pub(super) fn room_to_catch_up<'r>(request: &'r Request<'_>) -> Option<&'r RoomName> {
    match request {
        Request::History { room, page, .. } if page.with_changes && page.latest().is_none() => {
            room.as_ref()
        }
        _ => None,
    }
}

impl ClientSession<'_> {
    /// Executes a request, unless it catches up on a room that may have to be activated first.
    pub(super) fn execute_or_hold<'s>(
        &'s mut self,
        request: Request<'s>,
    ) -> Option<PendingRequest<'s>> {
        let may_be_passive = room_to_catch_up(&request).is_some_and(|room| {
            let is_subscriber = self.session.is_in(room);
            !self.has_released_request()
                && self.session.member_status(room) == MemberStatus::NoMember
                && self.needs_activation(Action::History {
                    room,
                    is_subscriber,
                })
        });
        match request {
            Request::History {
                id,
                room: Some(room),
                page,
            } if may_be_passive => {
                let held = &mut self.held.get_or_insert_default().requests;
                held.push_back((id.into_owned(), room, page));
                let is_full = held.len() == HELD_MAX;
                is_full.then(|| self.release_held()).flatten()
            }
            request => self.execute(request),
        }
    }

    /// Returns a future that activates the rooms of any held requests. See [`Self::handle`].
    #[must_use]
    pub fn release_held(&mut self) -> Option<PendingRequest<'_>> {
        let held = self.held.as_mut().filter(|held| !held.is_released)?;
        held.is_released = true;
        let rooms = held.requests.iter().map(|(_, room, _)| room.clone());
        let rooms = rooms.collect();
        // Earlier messages must not wait for the archive.
        self.flush();
        Some(self.activate(rooms).map(drop).boxed())
    }

    /// Returns whether [`Self::execute_released`] must be called before the next input.
    pub fn has_released_request(&self) -> bool {
        self.held.as_ref().is_some_and(|held| held.is_released)
    }

    /// Executes the oldest released request. Returns a future like [`Self::handle`] does.
    #[must_use]
    pub fn execute_released(&mut self) -> Option<PendingRequest<'_>> {
        let (id, room, page) = self.held.as_mut()?.requests.pop_front()?;
        self.held.take_if(|held| held.requests.is_empty());
        if self.session.outbox().is_closing() {
            return None;
        }
        let (id, room) = (id.into(), Some(room));
        let request = Request::History { id, room, page };
        // It was counted because the session did not know of the membership.
        if self.is_catching_up(&request) {
            let rate = &self.context.message_rate;
            rate.refund(&mut self.usage.messages, 1);
        }
        self.execute(request)
    }
}
