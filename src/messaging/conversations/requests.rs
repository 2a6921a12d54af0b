//! The calls of clients. Each counts as a page that the session waits for, which bounds their number.

use std::sync::Arc;
use std::time::Duration;

use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_chat::Position;
use ringpost_protocol::client::conversation::{
    Conversations, MemberPage, MembersQuery, RoomSelection,
};
use ringpost_protocol::client::{Receipt, Reply};

use super::calls::{Asker, Call};
use crate::limits::work;
use crate::subsystem::{Caller, OpenRequest, SessionHandle, Subscriptions};

/// Maximum number of members of a room for which a client may ask who of them is online.
const PRESENCE_MEMBERS_MAX: u32 = 100;

/// Books the work of [`rooms`], and returns the time until its turn. A session books nothing else
/// meanwhile, so the number of the user's sessions bounds that time.
pub fn book_rooms(session: &impl SessionHandle, selection: &RoomSelection) -> Duration {
    let wait = session.book(estimate_list(session, selection), Duration::MAX);
    wait.unwrap_or_default()
}

/// Returns a client's call for the rooms of its user.
pub fn rooms<S: SessionHandle>(session: &Arc<S>, id: &str, selection: RoomSelection) -> Call {
    let estimate = estimate_list(&**session, &selection);
    let request = OpenRequest::begin(session, id, estimate);
    let answer = move |page: Result<Conversations, Rejection>| {
        let mut page = match page {
            Ok(page) => page,
            Err(rejection) => return request.fail(rejection),
        };
        for conversation in &mut page.rooms {
            conversation.start = request.session.member_start(&conversation.room);
        }
        let id = request.id.clone();
        request.answer(Reply::Rooms { id, page });
    };
    Call::ListRooms(
        session.user().clone(),
        selection,
        Some(asker(&**session)),
        Caller::new(answer),
    )
}

/// Returns a client's call for the members of a room.
pub fn members<S: SessionHandle>(
    session: &Arc<S>,
    id: &str,
    room: RoomName,
    query: MembersQuery,
) -> Call {
    let request = OpenRequest::begin(session, id, work::of_stored(query.limit as usize, 0));
    let asked = room.clone();
    let answer = move |page: Result<MemberPage, Rejection>| match page {
        Ok(page) => {
            let id = request.id.clone();
            request.answer(Reply::Members { id, room, page });
        }
        Err(rejection) => request.fail(rejection),
    };
    Call::ListMembers(asked, query, Some(asker(&**session)), Caller::new(answer))
}

/// Returns the call for the members whose presence a client asks for. It is refused like [`members`].
pub fn members_for_presence(
    session: &impl SessionHandle,
    room: RoomName,
    done: impl FnOnce(Result<Vec<UserId>, Rejection>) + Send + Sync + 'static,
) -> Call {
    let query = MembersQuery {
        after: None,
        limit: PRESENCE_MEMBERS_MAX,
    };
    let users = |page: MemberPage| {
        if page.more {
            let message = format!("the room has more than {PRESENCE_MEMBERS_MAX} members");
            return Err(Rejection::new(ErrorCode::TooLarge, message));
        }
        Ok(page.members.into_iter().map(|member| member.user).collect())
    };
    let answer = move |page: Result<MemberPage, Rejection>| done(page.and_then(users));
    Call::ListMembers(room, query, Some(asker(session)), Caller::new(answer))
}

/// Returns a client's call that moves its user's read position in a room. The receipt comes when that is committed.
pub fn mark_read<S: SessionHandle>(
    session: &Arc<S>,
    id: &str,
    room: RoomName,
    position: Option<Position>,
) -> Call {
    let (request, stream) = (
        OpenRequest::begin(session, id, 0),
        StreamKey::Room(room.clone()),
    );
    let answer = move |copies: Result<u8, Rejection>| match copies {
        Ok(copies) => {
            request.session.note_acknowledged(&stream, position);
            let (ids, duplicate) = (smallvec::smallvec![request.id.clone()], false);
            let receipt = Receipt::Accepted { copies, duplicate };
            request.session.send_reply(Reply::Receipts { ids, receipt });
            request.end();
        }
        Err(rejection) => request.fail(rejection),
    };
    Call::MarkRead(room, position, asker(&**session), Caller::new(answer))
}

fn asker(session: &impl SessionHandle) -> Asker {
    Asker {
        user: session.user().clone(),
        claims: session.claims(),
    }
}

/// Estimates a room list by the number of rooms whose owners it consults.
fn estimate_list(session: &impl SessionHandle, selection: &RoomSelection) -> u32 {
    work::of_conversations(match selection {
        RoomSelection::Page(_) => session.subscriptions(Subscriptions::member_room_count),
        RoomSelection::Named(rooms) => rooms.len(),
    })
}
