//! Backend operations on conversations: members, room data, preferences and erasure.
//!
//! The router does the work. This module limits how much of it is in progress at once.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use ringpost_chat::{Data, Prefs, PrefsPatch};
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_messaging::conversations::calls::Requester;
use ringpost_messaging::conversations::workflow::Workflow;
use ringpost_messaging::conversations::{calls, lists};
use ringpost_messaging::subsystem::Caller;
use ringpost_protocol::api::user::{IdempotencyKey, Removal};
use ringpost_protocol::client::conversation::{
    Conversations, ENTRIES_MAX, MemberPage, MemberUpdate, MembersQuery, RoomsQuery,
};
use ringpost_protocol::client::{Receipt, SendKind, SendRequest};
use tokio::sync::oneshot;

use super::backend::BackendService;

/// The capacity, in users, charged to an operation that can involve any number of rooms or members.
const LARGE_CALL_WEIGHT: usize = ENTRIES_MAX as usize / 4;
/// The fixed capacity charged to every operation, on top of its users.
const BASE_WEIGHT: usize = 8;
/// How long erasing a user waits for the memberships before it starts to remove the messages.
const MEMBERSHIPS_WAIT: Duration = Duration::from_millis(500);

impl BackendService {
    /// Adds and removes members, and returns the new member count. See [`calls::update_members`].
    pub async fn update_members(
        &self,
        room: &RoomName,
        update: MemberUpdate,
    ) -> Result<u64, Rejection> {
        self.check_writable()?;
        let users = update.added().len() + update.removed().len();
        let workflow = |done| calls::update_members(room.clone(), update, done);
        self.call(users, workflow).await
    }

    /// Returns a page of a room's members.
    pub async fn members(
        &self,
        room: &RoomName,
        query: MembersQuery,
    ) -> Result<MemberPage, Rejection> {
        self.members_for(None, room, query).await
    }

    /// Like [`Self::members`], but fails unless `requester` may list them.
    pub async fn members_for(
        &self,
        requester: Option<Requester>,
        room: &RoomName,
        query: MembersQuery,
    ) -> Result<MemberPage, Rejection> {
        check_limit(query.limit)?;
        let workflow = |done| calls::list_members(room.clone(), query, requester, done);
        self.call(LARGE_CALL_WEIGHT, workflow).await
    }

    /// Returns a page of a user's room list.
    pub async fn conversations(
        &self,
        user: &UserId,
        query: RoomsQuery,
    ) -> Result<Conversations, Rejection> {
        self.conversations_for(None, user, query).await
    }

    /// Like [`Self::conversations`], but omits what the access rules hide from `requester`.
    pub async fn conversations_for(
        &self,
        requester: Option<Requester>,
        user: &UserId,
        query: RoomsQuery,
    ) -> Result<Conversations, Rejection> {
        check_limit(query.limit)?;
        let orders = self.router.room_orders();
        let workflow =
            |done| lists::list_rooms(user.clone(), query.into(), requester, orders, done);
        self.call(LARGE_CALL_WEIGHT, workflow).await
    }

    /// Returns a room's data.
    pub async fn room_data(&self, room: &RoomName) -> Result<Data, Rejection> {
        self.call(0, |done| calls::read_data(room.clone(), done))
            .await
    }

    /// Patches a room's data and returns the full result. A retry with the same `key` has no
    /// effect.
    pub async fn patch_room_data(
        &self,
        room: &RoomName,
        patch: &Data,
        key: Option<&IdempotencyKey>,
    ) -> Result<Data, Rejection> {
        let body = patch.as_str().to_owned();
        self.send_patch(room, &UserId::backend(), SendKind::RoomData, body, key)
            .await?;
        self.room_data(room).await
    }

    /// Patches a member's preferences and returns the full result. A retry with the same `key` has
    /// no effect.
    pub async fn patch_prefs(
        &self,
        room: &RoomName,
        user: &UserId,
        patch: &PrefsPatch,
        key: Option<&IdempotencyKey>,
    ) -> Result<Prefs, Rejection> {
        self.send_patch(room, user, SendKind::Prefs, patch.body(), key)
            .await?;
        self.call(0, |done| {
            calls::read_prefs(room.clone(), user.clone(), done)
        })
        .await
    }

    /// Sends a patch through the normal send path, and waits for its receipt.
    async fn send_patch(
        &self,
        room: &RoomName,
        from: &UserId,
        kind: SendKind,
        body: String,
        key: Option<&IdempotencyKey>,
    ) -> Result<(), Rejection> {
        let id = key.map_or_else(
            || format!("{:x}", rand::random::<u128>()),
            |key| key.patch_id(&StreamKey::Room(room.clone())),
        );
        let send = SendRequest::patch(id.into(), room, kind, body);
        self.admit([(from, &send)].into_iter())?;
        let response = self.send(from, &send, None).await;
        match response.map_err(|_| ErrorCode::Unknown)?.receipt {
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

    /// Erases a room's messages and members, and returns the number of messages removed. A retry
    /// with the same `key` erases nothing more.
    pub async fn erase_room(
        &self,
        room: &RoomName,
        key: Option<&IdempotencyKey>,
    ) -> Result<u64, Rejection> {
        self.check_writable()?;
        let id = key.map(|key| key.id(&StreamKey::Room(room.clone()), "erase room"));
        let workflow = |done| calls::erase_room(room.clone(), id, done);
        self.call(LARGE_CALL_WEIGHT, workflow).await
    }

    /// Erases a user's memberships, inbox and sent messages, and returns the number of messages
    /// removed.
    ///
    /// Memberships are erased first, because they allow the user to send more messages. After an
    /// error, a retry completes the remaining steps. With the same `key`, no step runs twice.
    pub async fn erase_user(
        &self,
        user: &UserId,
        key: Option<&IdempotencyKey>,
    ) -> Result<u64, Rejection> {
        self.check_writable()?;
        let id = key.map(|key| key.id(&user.into(), "erase memberships"));
        let workflow = |done| calls::erase_user(user.clone(), id, done);
        let mut memberships = pin!(self.call(LARGE_CALL_WEIGHT, workflow));
        let mut removed = 0;
        match tokio::time::timeout(MEMBERSHIPS_WAIT, &mut memberships).await {
            Ok(result) => result?,
            // The memberships may be waiting for the archive, which must not keep the messages
            // readable. The second pass below removes what the user has sent in the meantime.
            Err(_) if self.router.config.has_archive() => {
                let early =
                    self.erase_messages(user, key, ["erase inbox early", "erase sent early"]);
                let (result, early) = tokio::join!(memberships, early);
                result?;
                removed = early?;
            }
            Err(_) => memberships.await?,
        }
        Ok(removed
            + self
                .erase_messages(user, key, ["erase inbox", "erase sent"])
                .await?)
    }

    /// Removes a user's inbox and sent messages. `parts` distinguish the two removals under `key`.
    async fn erase_messages(
        &self,
        user: &UserId,
        key: Option<&IdempotencyKey>,
        parts: [&str; 2],
    ) -> Result<u64, Rejection> {
        let [inbox_id, sent_id] = parts.map(|part| key.map(|key| key.id(&user.into(), part)));
        let inbox = Removal::AllIn(user.into());
        let sent = Removal::SentBy(user.clone());
        let (inbox, sent) = tokio::join!(
            self.remove_with_id(&inbox, inbox_id),
            self.remove_with_id(&sent, sent_id)
        );
        let message =
            "a node did not respond; the memberships were removed, but messages may remain";
        let rejection = |code| Rejection::new(code, message);
        Ok(inbox.map_err(rejection)? + sent.map_err(rejection)?)
    }

    /// Waits up to `--request-timeout` for capacity, starts an operation, and waits for its result.
    /// The operation holds its capacity until it completes, even if the backend disconnects.
    async fn call<T: Send + 'static>(
        &self,
        weight: usize,
        workflow: impl FnOnce(Caller<Result<T, Rejection>>) -> Workflow,
    ) -> Result<T, Rejection> {
        let weight = u32::try_from(BASE_WEIGHT + weight).unwrap_or(u32::MAX);
        let permit = Arc::clone(&self.member_calls).acquire_many_owned(weight);
        let permit = tokio::time::timeout_at(self.router.deadline().into(), permit).await;
        let Ok(Ok(permit)) = permit else {
            self.router.counters().members_over_limit.inc();
            let message = "too many membership requests on this node; nothing has changed";
            return Err(Rejection::new(ErrorCode::RateLimited, message));
        };
        let (sender, result) = oneshot::channel();
        self.router.run_workflow(
            workflow(Caller::new(move |result| {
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

/// Validates a page size, which an embedding application can set to any value.
fn check_limit(limit: u32) -> Result<(), Rejection> {
    if (1..=ENTRIES_MAX).contains(&limit) {
        return Ok(());
    }
    let message = format!("`limit` must be 1 to {ENTRIES_MAX}");
    Err(Rejection::new(ErrorCode::BadRequest, message))
}
