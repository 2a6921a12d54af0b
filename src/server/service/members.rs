//! The calls of backends about conversations. The router does the work; this bounds how much of it is under way.

use std::sync::Arc;

use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_chat::{Data, Prefs, PrefsPatch};
use ringpost_messaging::conversations::Call;
use ringpost_messaging::subsystem::Caller;
use ringpost_protocol::api::user::{IdempotencyKey, Removal};
use ringpost_protocol::client::conversation::{
    Conversations, ENTRIES_MAX, MemberPage, MemberUpdate, MembersQuery, RoomsQuery,
};
use ringpost_protocol::client::{Receipt, SendKind, SendRequest};
use tokio::sync::oneshot;

use super::backend::BackendService;

/// The capacity, counted in users, that a call takes if it may involve any number of rooms or members.
const LARGE_CALL_WEIGHT: usize = ENTRIES_MAX as usize / 4;
/// The capacity that each call takes in addition to that for its users.
const BASE_WEIGHT: usize = 8;

impl BackendService {
    /// Adds and removes members, and returns their number; see [`Call::UpdateMembers`].
    pub async fn update_members(
        &self,
        room: &RoomName,
        update: MemberUpdate,
    ) -> Result<u64, Rejection> {
        let users = update.added().len() + update.removed().len();
        let begin = |done| Call::UpdateMembers(room.clone(), update, done);
        self.call(users, begin).await
    }

    /// Returns a page of the members of a room.
    pub async fn members(
        &self,
        room: &RoomName,
        query: MembersQuery,
    ) -> Result<MemberPage, Rejection> {
        check_limit(query.limit)?;
        let begin = |done| Call::ListMembers(room.clone(), query, None, done);
        self.call(LARGE_CALL_WEIGHT, begin).await
    }

    /// Returns a page of the rooms of a user.
    pub async fn conversations(
        &self,
        user: &UserId,
        query: RoomsQuery,
    ) -> Result<Conversations, Rejection> {
        check_limit(query.limit)?;
        let begin = |done| Call::ListRooms(user.clone(), query.into(), None, done);
        self.call(LARGE_CALL_WEIGHT, begin).await
    }

    /// Returns the data of a room.
    pub async fn room_data(&self, room: &RoomName) -> Result<Data, Rejection> {
        self.call(0, |done| Call::ReadData(room.clone(), done))
            .await
    }

    /// Patches the data of a room, and returns all of it. A repeat with the same `key` changes nothing.
    pub async fn patch_room_data(
        &self,
        room: &RoomName,
        patch: &Data,
        key: Option<&IdempotencyKey>,
    ) -> Result<Data, Rejection> {
        let patch = (SendKind::RoomData, patch.as_str().to_owned());
        self.send_patch(room, &UserId::backend(), patch, key)
            .await?;
        self.room_data(room).await
    }

    /// Patches the settings of a member, and returns all of them. A repeat with the same `key` changes nothing.
    pub async fn patch_prefs(
        &self,
        room: &RoomName,
        user: &UserId,
        patch: &PrefsPatch,
        key: Option<&IdempotencyKey>,
    ) -> Result<Prefs, Rejection> {
        self.send_patch(room, user, (SendKind::Prefs, patch.body()), key)
            .await?;
        self.call(0, |done| Call::ReadPrefs(room.clone(), user.clone(), done))
            .await
    }

    /// Sends a patch like any other change, and waits for its receipt.
    async fn send_patch(
        &self,
        room: &RoomName,
        from: &UserId,
        (kind, body): (SendKind, String),
        key: Option<&IdempotencyKey>,
    ) -> Result<(), Rejection> {
        let id = key.map_or_else(
            || format!("{:x}", rand::random::<u128>()),
            |key| key.id_of_patch(&StreamKey::Room(room.clone())),
        );
        let send = SendRequest::patch(id.into(), room, kind, body);
        self.admit([(from, &send)].into_iter())?;
        let answer = self.send(from, &send, None).await;
        match answer.map_err(|_| ErrorCode::Unknown)?.receipt {
            Receipt::Failed {
                code,
                message,
                retry_after,
                ..
            } => Err(Rejection {
                retry_after,
                ..Rejection::new(code, message)
            }),
            Receipt::Accepted { .. } | Receipt::Sent => Ok(()),
        }
    }

    /// Erases the messages and the members of a room, and returns the number of the messages. A repeat with the same `key`
    /// erases nothing.
    pub async fn erase_room(
        &self,
        room: &RoomName,
        key: Option<&IdempotencyKey>,
    ) -> Result<u64, Rejection> {
        let id = key.map(|key| key.id(&StreamKey::Room(room.clone()), "erase room"));
        let begin = |done| Call::EraseRoom(room.clone(), id, done);
        self.call(LARGE_CALL_WEIGHT, begin).await
    }

    /// Erases the memberships, the inbox and the sent messages of a user, and returns the number of these messages. The
    /// memberships go first, because they are rights to send more. After an error a repeat does the rest. With the same `key`
    /// it does no part twice.
    pub async fn erase_user(
        &self,
        user: &UserId,
        key: Option<&IdempotencyKey>,
    ) -> Result<u64, Rejection> {
        let id = |part| key.map(|key| key.id(&user.into(), part));
        let begin = |done| Call::EraseMemberships(user.clone(), id("erase memberships"), done);
        self.call(LARGE_CALL_WEIGHT, begin).await?;
        let mut removed = 0;
        for (removal, part) in [
            (Removal::AllIn(user.into()), "erase inbox"),
            (Removal::SentBy(user.clone()), "erase sent"),
        ] {
            let message = "a node has not answered; the memberships have ended, but messages may still be there";
            let result = self.remove_once(&removal, id(part)).await;
            removed += result.map_err(|code| Rejection::new(code, message))?;
        }
        Ok(removed)
    }

    /// Waits for capacity for up to `--request-timeout`, begins a call, and waits for its result. The call keeps its
    /// capacity until it ends, also if the backend hangs up.
    async fn call<T: Send + 'static>(
        &self,
        weight: usize,
        begin: impl FnOnce(Caller<Result<T, Rejection>>) -> Call,
    ) -> Result<T, Rejection> {
        let weight = u32::try_from(BASE_WEIGHT + weight).unwrap_or(u32::MAX);
        let permit = Arc::clone(&self.member_calls).acquire_many_owned(weight);
        let permit = tokio::time::timeout_at(self.router.deadline().into(), permit).await;
        let Ok(Ok(permit)) = permit else {
            self.router.counters().members_over_limit.inc();
            let message = "this node has too many calls about members; nothing has changed";
            return Err(Rejection::new(ErrorCode::RateLimited, message));
        };
        let (sender, result) = oneshot::channel();
        self.router.call_conversations(
            begin(Caller::new(move |result| {
                drop(permit);
                // The caller may have stopped waiting.
                let _ = sender.send(result);
            })),
            None,
        );
        result
            .await
            .unwrap_or_else(|_| Err(ErrorCode::Unknown.into()))
    }
}

/// Checks the size of a page, which a program can set to anything.
fn check_limit(limit: u32) -> Result<(), Rejection> {
    if (1..=ENTRIES_MAX).contains(&limit) {
        return Ok(());
    }
    let message = format!("`limit` must be 1 to {ENTRIES_MAX}");
    Err(Rejection::new(ErrorCode::BadRequest, message))
}
