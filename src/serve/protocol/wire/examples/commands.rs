//! Test fixtures for the commands of the chat crate, and for the batch that carries them.

use ringpost_chat::features::activation::ActivateRoom;
use ringpost_chat::features::erasure::{ConfirmRemovals, EraseRoom, EraseUser};
use ringpost_chat::features::member_check::{ChangedData, CheckMember, MemberCheck, MemberGrant};
use ringpost_chat::features::members::{
    Expel, ListMembers, Member, MemberPage, MembersQuery, UpdateMembers,
};
use ringpost_chat::features::passivation::RequestPassivation;
use ringpost_chat::features::passive_list::{ListUserRooms, UserRooms};
use ringpost_chat::features::read_positions::MarkRead;
use ringpost_chat::features::room_data::ReadRoomData;
use ringpost_chat::features::room_index::{
    IndexPage, ListIndex, Release, Reserve, Unindex, WriteIndex,
};
use ringpost_chat::features::summary::{Recency, Summarize, Summary};
use ringpost_chat::{Grant, ListKey, ListSelection, Sequence};
use ringpost_common::id::StreamKey;
use ringpost_common::rpc;
use ringpost_common::rpc::{Call, Rpc};

use super::*;
use crate::link::commands::RunCommands;

fn lobby() -> RoomName {
    RoomName::new("lobby").unwrap()
}

fn request<R: Rpc>(request: R) -> (&'static str, Request) {
    (R::NAME, Request::call(request))
}

fn reply<R: Rpc>(reply: R::Reply) -> (&'static str, ReplyBody) {
    (R::NAME, ReplyBody::of::<R>(reply))
}

fn list_key() -> ListKey {
    ListKey {
        recency_ms: 1_732_350_000_123,
        recency_version: VERSION,
        room: lobby(),
    }
}

fn summary() -> Summary {
    Summary {
        permissions: Permissions::ReadWrite,
        unread: 300,
        mentions: 2,
        data: data(),
        prefs: prefs(),
        data_bytes: 18,
        data_digest: 0,
        read: position(4),
        top: position(21),
        since: VERSION,
        recency: Some(Recency {
            ts_ms: 1_732_350_000_123,
            version: VERSION,
        }),
        last_bytes: 300,
        last: Some((position(20), message())),
    }
}

pub fn requests() -> Vec<(&'static str, Request)> {
    let erase_room = EraseRoom {
        room: lobby(),
        id: Some(MessageKey([3; 16])),
    };
    let erase_user = EraseUser {
        user: user("bob"),
        id: None,
    };
    // A batch is compared before its commands are decoded.
    let commands =
        [Call::new(erase_room.clone()), Call::new(erase_user.clone())].map(|call| Call {
            request: Payload::from_bytes(&call.request.to_bytes()),
            ..call
        });
    vec![
        request(RunCommands {
            commands: commands.into(),
            not_after_ms: 1_732_350_002_123,
        }),
        request(erase_room),
        request(erase_user),
        request(UpdateMembers {
            room: lobby(),
            add: vec![user("alice")],
            grant: Grant {
                permissions: Some(Permissions::Read),
                hides_history: Some(true),
                data: Some(data()),
            },
            remove: vec![user("bob")],
            above: VERSION,
        }),
        request(Expel {
            room: lobby(),
            user: user("bob"),
            through: VERSION,
        }),
        request(MarkRead {
            room: lobby(),
            user: user("bob"),
            position: Some(position(20)),
        }),
        request(ListMembers {
            room: lobby(),
            requester: Some(user("bob")),
            query: MembersQuery {
                after: Some(user("alice")),
                limit: 300,
            },
        }),
        request(CheckMember {
            is_stranger: true,
            room: lobby(),
            user: user("bob"),
            not_before: VERSION,
            watched: Vec::new(),
        }),
        request(Summarize {
            room: lobby(),
            user: user("bob"),
            wants_last: true,
            wants_data: true,
        }),
        request(ReadRoomData { room: lobby() }),
        request(Reserve {
            user: user("bob"),
            room: lobby(),
        }),
        request(Release {
            user: user("bob"),
            room: lobby(),
        }),
        request(ListIndex {
            user: user("bob"),
            after: Some(lobby()),
            limit: 300,
        }),
        request(WriteIndex {
            user: user("bob"),
            room: lobby(),
            permissions: Some(Permissions::ReadWrite),
            version: VERSION,
            active_at: 300,
            activated: Some(VERSION),
        }),
    ]
}

/// Returns the commands that only a cluster with an archive uses.
pub fn archive_requests() -> Vec<(&'static str, Request)> {
    vec![
        request(Unindex {
            user: user("bob"),
            room: lobby(),
            passivated_at: 300,
            sequence: Sequence {
                generation: 2,
                writes: 7,
            },
        }),
        request(RequestPassivation { room: lobby() }),
        request(crate::link::GiveUpRooms),
        request(ActivateRoom {
            room: lobby(),
            member: Some(user("bob")),
        }),
        request(ConfirmRemovals {
            stream: StreamKey::Room(lobby()),
        }),
        request(ListUserRooms {
            user: user("bob"),
            selection: ListSelection::Page {
                after: Some(list_key()),
                limit: 300,
            },
            is_brief: false,
        }),
        request(ListUserRooms {
            user: user("bob"),
            selection: ListSelection::Named(vec![lobby()]),
            is_brief: false,
        }),
    ]
}

pub fn replies() -> Vec<(&'static str, ReplyBody)> {
    let permissions = Permissions::ReadWrite;
    let read = position(4);
    vec![
        reply::<RunCommands>(vec![
            Err(Outcome::TooMany),
            Ok(Payload::from_bytes(&rpc::encode(&300))),
        ]),
        reply::<EraseRoom>(300),
        reply::<EraseUser>(()),
        reply::<ConfirmRemovals>(()),
        reply::<UpdateMembers>(300),
        reply::<Expel>(()),
        reply::<MarkRead>(2),
        reply::<ListMembers>(MemberPage {
            count: 300,
            members: vec![Member {
                user: user("bob"),
                permissions,
                read,
                hidden_through_ts: None,
                data: data(),
            }],
            more: true,
        }),
        reply::<crate::link::GiveUpRooms>(crate::link::LostRooms {
            count: 2,
            names: vec![lobby()],
        }),
        reply::<CheckMember>(MemberCheck::Unknown),
        reply::<CheckMember>(MemberCheck::Removed),
        reply::<CheckMember>(MemberCheck::Member {
            grant: MemberGrant {
                permissions,
                since: VERSION,
                hides_history: true,
            },
            start: position(17),
            has_gap: true,
            now: position(20),
            changed: ChangedData {
                room: Some(data()),
                prefs: Some(prefs()),
                removed: Vec::new(),
            },
        }),
        reply::<Summarize>(summary()),
        reply::<ListUserRooms>(UserRooms {
            active: vec![lobby()],
            passive: vec![(lobby(), summary())],
            end: Some(list_key()),
            passive_unread: 300,
            is_partial: true,
        }),
        reply::<ReadRoomData>(data()),
        reply::<Reserve>(VERSION),
        reply::<Release>(()),
        reply::<WriteIndex>(()),
        reply::<ListIndex>(IndexPage {
            rooms: vec![lobby()],
            more: true,
        }),
    ]
}
