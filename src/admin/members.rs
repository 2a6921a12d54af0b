//! The calls about conversations over HTTP.

use hyper::body::Incoming;
use hyper::{Method, Request};

use super::api::{check_content_type, idempotency_key_of};
use super::{Admin, Answer, json};
use crate::id::{RoomName, StreamKey, UserId};
use crate::protocol::api::reply;
use crate::protocol::api::route::{page_of, rooms_of};
use crate::protocol::api::user::Removal;
use crate::protocol::conversation::{MemberOptions, MemberUpdate, MembersQuery};
use crate::protocol::json::conversations::{parse_member_options, parse_member_update};

impl Admin {
    /// `PUT` and `DELETE /v1/rooms/{room}/members/{user}`: adds or removes one member.
    pub(super) async fn member(
        &self,
        request: &Request<()>,
        body: &mut Incoming,
        room: RoomName,
        user: UserId,
    ) -> Answer {
        let (is_member, users) = (request.method() == Method::PUT, vec![user.clone()]);
        let update = if is_member {
            let body = self.body(body).await?;
            if !body.is_empty() {
                check_content_type(request)?;
            }
            MemberUpdate::new(users, Vec::new(), parse_member_options(&body)?)
        } else {
            MemberUpdate::new(Vec::new(), users, MemberOptions::default())
        };
        self.service.update_members(&room, update?).await?;
        Ok(json(200, reply::member(&room, &user, is_member)))
    }

    /// `GET` and `PATCH /v1/rooms/{room}/members`: lists the members, or adds and removes some.
    pub(super) async fn members(
        &self,
        request: &Request<()>,
        body: &mut Incoming,
        room: RoomName,
    ) -> Answer {
        if request.method() == Method::PATCH {
            check_content_type(request)?;
            let update = parse_member_update(&self.body(body).await?)?;
            let count = self.service.update_members(&room, update).await?;
            return Ok(json(200, reply::member_count(&room, count)));
        }
        let (after, limit) = page_of(request.uri().query().unwrap_or_default())?;
        let page = self.service.members(&room, MembersQuery { after, limit });
        Ok(json(200, reply::members(&room, &page.await?)))
    }

    /// `GET /v1/users/{user}/rooms`: lists the conversations of a user.
    pub(super) async fn conversations(&self, request: &Request<()>, user: UserId) -> Answer {
        let query = rooms_of(request.uri().query().unwrap_or_default())?;
        let page = self.service.conversations(&user, query).await?;
        Ok(json(200, reply::conversations(&page)))
    }

    /// `DELETE /v1/rooms/{room}`: erases the messages and the members of a room.
    pub(super) async fn erase_room(&self, request: &Request<()>, room: RoomName) -> Answer {
        let key = idempotency_key_of(request)?;
        let removed = self.service.erase_room(&room, key.as_ref()).await?;
        let room = Removal::AllIn(StreamKey::Room(room));
        Ok(json(200, reply::removed(&room, removed)))
    }

    /// `DELETE /v1/users/{user}`: erases the inbox, the memberships and the sent messages of a user.
    pub(super) async fn erase_user(&self, request: &Request<()>, user: UserId) -> Answer {
        let key = idempotency_key_of(request)?;
        let removed = self.service.erase_user(&user, key.as_ref()).await?;
        Ok(json(200, reply::removed(&Removal::SentBy(user), removed)))
    }
}
