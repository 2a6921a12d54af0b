//! The protobuf form of the calls about conversations.

use super::{message_to_wire, position_to_wire};
use crate::api;
use crate::id::{RoomName, UserId};
use crate::protocol::api::{Fault, bad, user_id};
use crate::protocol::conversation::{
    Conversations, ENTRIES_MAX, MemberOptions, MemberPage, MemberUpdate, MembersQuery,
    NOT_A_CURSOR, RoomCursor, RoomsQuery,
};
use crate::store::Rights;

/// Checks a change of members.
pub(super) fn update_of(request: &api::UpdateMembersRequest) -> Result<MemberUpdate, Fault> {
    let rights = match api::Rights::try_from(request.rights) {
        Ok(api::Rights::Unspecified) => None,
        Ok(api::Rights::Read) => Some(Rights::Read),
        Ok(api::Rights::ReadWrite) => Some(Rights::ReadWrite),
        Err(_) => return Err(bad(format!("unknown `rights`: {}", request.rights))),
    };
    let history = request.history;
    let users = |names: &[String]| -> Result<Vec<UserId>, Fault> {
        names.iter().map(|name| user_id(name)).collect()
    };
    let (add, remove) = (users(&request.add)?, users(&request.remove)?);
    Ok(MemberUpdate::new(
        add,
        remove,
        MemberOptions { rights, history },
    )?)
}

/// Checks the query for a page of members.
pub(super) fn members_of(request: &api::GetMembersRequest) -> Result<MembersQuery, Fault> {
    let after = (!request.after.is_empty()).then(|| user_id(&request.after));
    Ok(MembersQuery {
        after: after.transpose()?,
        limit: limit_of(request.limit, MembersQuery::default().limit)?,
    })
}

/// Checks the query for a page of rooms.
pub(super) fn rooms_of(request: &api::GetUserRoomsRequest) -> Result<RoomsQuery, Fault> {
    let parse = || RoomCursor::parse(&request.after).ok_or_else(|| bad(NOT_A_CURSOR));
    Ok(RoomsQuery {
        after: (!request.after.is_empty()).then(parse).transpose()?,
        limit: limit_of(request.limit, RoomsQuery::default().limit)?,
    })
}

fn limit_of(given: u32, default: u32) -> Result<u32, Fault> {
    match given {
        0 => Ok(default),
        1..=ENTRIES_MAX => Ok(given),
        _ => Err(bad(format!("`limit` must be at most {ENTRIES_MAX}"))),
    }
}

/// Converts a page of members.
pub(super) fn members_to_wire(page: &MemberPage) -> api::Members {
    let members = page.members.iter().map(|it| api::Member {
        user: it.user.to_string(),
        rights: rights_to_wire(it.rights),
        read: Some(position_to_wire(it.read)),
    });
    api::Members {
        count: page.count,
        members: members.collect(),
        next: page.next().map(UserId::to_string).unwrap_or_default(),
    }
}

/// Converts a page of rooms.
pub(super) fn rooms_to_wire(page: &Conversations) -> api::UserRooms {
    let rooms = page.rooms.iter().map(|it| api::UserRoom {
        room: it.room.to_string(),
        rights: rights_to_wire(it.rights),
        unread: it.unread,
        read: Some(position_to_wire(it.read)),
        top: Some(position_to_wire(it.top)),
        last: it.last.as_ref().map(message_to_wire),
    });
    api::UserRooms {
        unread: page.unread,
        rooms: rooms.collect(),
        next: (page.next.as_ref().map(RoomCursor::to_string)).unwrap_or_default(),
        unavailable: page.unavailable.iter().map(RoomName::to_string).collect(),
    }
}

fn rights_to_wire(rights: Rights) -> i32 {
    match rights {
        Rights::Read => api::Rights::Read.into(),
        Rights::ReadWrite => api::Rights::ReadWrite.into(),
    }
}
