//! Access to the cluster from anywhere in a program.

use std::pin::Pin;
use std::sync::Arc;

use futures_util::TryFutureExt as _;
use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::{NodeId, RoomName, StreamKey, UserId};
use ringpost_chat::{Addition, Data, OpenTimeout, Prefs, PrefsPatch};
use ringpost_protocol::api::query::ROOM_USERS_MAX;
use ringpost_protocol::api::user::{Removal, UserSession};
use ringpost_protocol::client::conversation::{
    Conversations, MemberOptions, MemberPage, MemberUpdate, MembersQuery, RoomsQuery,
};
use ringpost_protocol::client::room::RosterPage;
use ringpost_protocol::client::{
    MentionList, Messages, Page, Qos, Receipt, Recipient, SendKind, SendMeta, SendRequest,
    check_qos, checked_reaction, checked_target, checked_timeout, is_request_id,
};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::Body;
use crate::router::{BackendReceipt, Router};
use crate::service::BackendService;
use crate::session::Permissions;

/// Sends messages and asks for users and rooms. Cheap to clone. After the end of its node, every call fails with
/// `unreachable` or `unknown`.
#[derive(Debug, Clone)]
pub struct Handle {
    pub(crate) router: Arc<Router>,
    pub(crate) service: Arc<BackendService>,
    pub(crate) permissions: Arc<Permissions>,
    pub(crate) stop: CancellationToken,
}

/// Options of a message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SendOptions {
    /// Identifies the message together with its sender and its recipient, 1 to 64 bytes. The cluster recognises repeats
    /// of stored messages by it. `None`: a new id.
    pub id: Option<String>,
    /// Delivery guarantee. `None`: [`Qos::AtMostOnce`] to everyone, otherwise [`Qos::AtLeastOnce`].
    pub qos: Option<Qos>,
    /// Notify the sender's sessions when the recipient, a user, has acknowledged the message.
    pub notify: bool,
    /// The users that a message or an edit mentions, at most 50. With `None` an edit keeps those of its message.
    pub mentions: Option<Vec<UserId>>,
    /// The message is never unread, never the last one in a list of conversations, and causes no push.
    pub silent: bool,
}

/// A change of a stored message; see [`Handle::change`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Replaces the body.
    Edit(Body),
    /// Takes the body away for good.
    Delete,
    /// Adds text to an open message.
    Append(String),
    /// Adds parts, a list of JSON objects, to an open message whose body is a list. Text then extends the last one.
    AppendParts(Body),
    /// Adds the last text to an open message, which completes it.
    Finish(String),
    /// Closes an open message as it is.
    Cancel {
        /// The sender of the message. `None`: the user who cancels it.
        author: Option<UserId>,
    },
    /// Turns a reaction to a message in a room on or off.
    React {
        /// The sender of the message. `None`: the user who reacts.
        author: Option<UserId>,
        /// 1 to 64 bytes without control characters, such as an emoji.
        name: String,
        /// False takes the reaction off.
        on: bool,
    },
}

/// A sent message or change. `.await` returns its receipt; the message is sent even without that.
#[derive(Debug)]
pub struct Sent {
    handle: Handle,
    /// `Err` if the message was refused at once.
    receipt: Result<oneshot::Receiver<BackendReceipt>, Rejection>,
}

impl IntoFuture for Sent {
    type Output = Receipt;
    type IntoFuture = Pin<Box<dyn Future<Output = Receipt> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let receipt = match self.receipt {
                Ok(receipt) => receipt
                    .map_ok(|answer| answer.receipt)
                    .map_err(|_| ErrorCode::Unknown),
                Err(rejection) => return rejection.into(),
            };
            let receipt = self.handle.unless_stopped(receipt, ErrorCode::Unknown);
            receipt.await.unwrap_or_else(Receipt::from)
        })
    }
}

impl Handle {
    /// Sends a message from a user to a user, a room or everyone. The sender need not be connected, nor ever connect.
    /// The message is stored (qos 1), except to everyone.
    ///
    /// Messages from one node with the same sender and recipient arrive in order. As for backends, the rights of
    /// clients do not apply, but their limits do.
    pub fn send(&self, from: &UserId, to: impl Into<Recipient>, body: impl Into<Body>) -> Sent {
        self.send_with(from, to, body, SendOptions::default())
    }

    /// See [`Self::send`]; with options.
    pub fn send_with(
        &self,
        from: &UserId,
        to: impl Into<Recipient>,
        body: impl Into<Body>,
        options: SendOptions,
    ) -> Sent {
        self.sent(self.try_send(SendKind::Message, from, to.into(), &body.into(), options))
    }

    /// Sends a stored message whose text will grow, such as a model's answer. [`Self::change`] names it by its `id`. Without
    /// an append for 60 s it times out.
    pub fn open(&self, from: &UserId, to: impl Into<Recipient>, id: &str, text: &str) -> Sent {
        self.open_with(from, to, id, text, OpenTimeout::default().seconds())
    }

    /// See [`Self::open`]. The body is a string or a list of parts, and the message may be without an append for `timeout_s`
    /// seconds, 1 to 3,600.
    pub fn open_with(
        &self,
        from: &UserId,
        to: impl Into<Recipient>,
        id: &str,
        body: impl Into<Body>,
        timeout_s: u16,
    ) -> Sent {
        let options = SendOptions {
            id: Some(id.to_owned()),
            ..SendOptions::default()
        };
        let kind = checked_timeout(timeout_s.into()).map(SendKind::Open);
        self.sent(kind.and_then(|kind| self.try_send(kind, from, to.into(), &body.into(), options)))
    }

    /// Changes the message that `from` has sent to a user or a room with the id `target`. A change is stored, ordered and
    /// answered like a message. Its receipt has [`ErrorCode::NotFound`] if there is no such message, and
    /// [`ErrorCode::Closed`] if it has to be open and is not.
    pub fn change(
        &self,
        from: &UserId,
        to: impl Into<Recipient>,
        target: &str,
        change: Change,
    ) -> Sent {
        self.change_with(from, to, target, change, SendOptions::default())
    }

    /// See [`Self::change`]; with options. An append needs an id of its own to be repeated safely.
    pub fn change_with(
        &self,
        from: &UserId,
        to: impl Into<Recipient>,
        target: &str,
        change: Change,
        options: SendOptions,
    ) -> Sent {
        let target = match checked_target(target) {
            Ok(target) => target,
            Err(rejection) => return self.sent(Err(rejection)),
        };
        let done = matches!(change, Change::Finish(_));
        let (kind, body) = match change {
            Change::Edit(body) => (SendKind::Edit { target }, body),
            Change::Delete => (SendKind::Delete { target }, Body::checked("null")),
            Change::Append(text) | Change::Finish(text) => {
                (SendKind::Append { target, done }, text.into())
            }
            Change::AppendParts(parts) => {
                let (parts, text) = (Some(parts.as_str()), None);
                (
                    SendKind::Append { target, done },
                    Body::checked(&Addition { parts, text }.body()),
                )
            }
            Change::Cancel { author } => {
                (SendKind::Cancel { target, author }, Body::checked("null"))
            }
            Change::React {
                author,
                name,
                on: is_on,
            } => match checked_reaction(&name) {
                Ok(name) => (
                    SendKind::React {
                        target,
                        author,
                        is_on,
                    },
                    Body::checked(&name),
                ),
                Err(rejection) => return self.sent(Err(rejection)),
            },
        };
        self.sent(self.try_send(kind, from, to.into(), &body, options))
    }

    fn sent(&self, receipt: Result<oneshot::Receiver<BackendReceipt>, Rejection>) -> Sent {
        let handle = self.clone();
        Sent { handle, receipt }
    }

    fn try_send(
        &self,
        kind: SendKind,
        from: &UserId,
        to: Recipient,
        body: &Body,
        options: SendOptions,
    ) -> Result<oneshot::Receiver<BackendReceipt>, Rejection> {
        let bad = |why: &'static str| Rejection::new(ErrorCode::BadRequest, why);
        if self.stop.is_cancelled() {
            return Err(ErrorCode::Unreachable.into());
        }
        if body.as_str().len() > self.router.config.node.limits.message_bytes_max {
            return Err(ErrorCode::TooLarge.into());
        }
        let qos = options.qos.unwrap_or_else(|| Qos::default_for(&to));
        check_qos(&to, qos, options.notify).map_err(bad)?;
        let id = options.id.unwrap_or_else(new_id);
        if !is_request_id(&id) {
            return Err(bad("an id has 1 to 64 bytes"));
        }
        let mut send = SendRequest {
            id: id.into(),
            to,
            body: body.as_str().into(),
            qos,
            notify: options.notify,
            echo: true,
            meta: SendMeta {
                kind,
                mentions: options
                    .mentions
                    .as_deref()
                    .map(MentionList::new)
                    .transpose()?,
                is_silent: options.silent,
                ..SendMeta::default()
            },
        };
        send.prepare().map_err(bad)?;
        Ok(self.service.send_for_program(from, &send))
    }

    /// Returns the sessions of a user on all nodes, as known to the user's owner.
    ///
    /// # Errors
    /// [`ErrorCode::Unreachable`] if no owner has answered in time.
    pub async fn sessions_of(&self, user: &UserId) -> Result<Vec<UserSession>, ErrorCode> {
        let known = self.unless_stopped(self.service.user(user), ErrorCode::Unreachable);
        known.await.map(|known| known.sessions)
    }

    /// Closes all sessions of a user with 4510, on all nodes, and returns their number.
    ///
    /// # Errors
    /// [`ErrorCode::Unknown`] if a node has not answered in time. The sessions on the other nodes are closed.
    pub async fn disconnect(&self, user: &UserId) -> Result<u64, ErrorCode> {
        let closed = self.service.disconnect(user);
        self.unless_stopped(closed, ErrorCode::Unknown).await
    }

    /// Erases what was removed or has expired from the data directories of all live nodes, like `POST /v1/compact`.
    /// Returns the ids of these nodes when they are done.
    ///
    /// # Errors
    /// [`ErrorCode::Unknown`] if a node has not answered in time, or its disk has failed. The other nodes are done.
    pub async fn compact(&self) -> Result<Vec<NodeId>, ErrorCode> {
        let nodes = self.service.compact();
        self.unless_stopped(nodes, ErrorCode::Unknown).await
    }

    /// Returns a page of the messages that are stored for a user.
    ///
    /// # Errors
    /// [`ErrorCode::Unreachable`] if no owner has answered in time. [`ErrorCode::NotFound`] if the message in
    /// [`Page::around`] is not stored.
    pub async fn messages_for(&self, user: &UserId, page: Page) -> Result<Messages, ErrorCode> {
        self.messages(&user.into(), page).await
    }

    async fn messages(&self, stream: &StreamKey, page: Page) -> Result<Messages, ErrorCode> {
        let messages = self.service.messages(stream, page);
        self.unless_stopped(messages, ErrorCode::Unreachable).await
    }

    /// Removes all stored messages from a user's inbox, and returns their number. Clients that have not received them are
    /// told that messages may be missing. A node that is away loses them when its copy catches up.
    ///
    /// # Errors
    /// [`ErrorCode::Unreachable`] if too few nodes have stored the removal in time. It may have happened all the same.
    pub async fn clear_inbox(&self, user: &UserId) -> Result<u64, ErrorCode> {
        self.remove(&Removal::AllIn(user.into())).await
    }

    /// Removes all stored messages from a user, from all inboxes and rooms, as [`Self::clear_inbox`] does. This includes
    /// messages that backends sent in the user's name.
    ///
    /// # Errors
    /// See [`Self::clear_inbox`]. [`ErrorCode::Unknown`] if a node has not finished its search in time.
    pub async fn remove_sent_by(&self, user: &UserId) -> Result<u64, ErrorCode> {
        self.remove(&Removal::SentBy(user.clone())).await
    }

    async fn remove(&self, removal: &Removal) -> Result<u64, ErrorCode> {
        let removed = self.service.remove(removal, None);
        self.unless_stopped(removed, ErrorCode::Unknown).await
    }

    /// Returns a page of the rooms of which a user is a member, with their unread counts and last messages.
    ///
    /// # Errors
    /// [`ErrorCode::Unreachable`] if the user's owner has not answered in time. [`ErrorCode::RateLimited`] if the node has
    /// too many such calls.
    pub async fn rooms_of(
        &self,
        user: &UserId,
        query: RoomsQuery,
    ) -> Result<Conversations, Rejection> {
        let page = self.service.conversations(user, query);
        self.unless_stopped(page, ErrorCode::Unreachable).await
    }

    /// Erases the inbox, the memberships and the sent messages of a user, and returns the number of these messages.
    ///
    /// # Errors
    /// [`ErrorCode::Unreachable`] or [`ErrorCode::Unknown`] if a part has not finished in time. A repeat does the rest.
    pub async fn erase_user(&self, user: &UserId) -> Result<u64, Rejection> {
        let removed = self.service.erase_user(user, None);
        self.unless_stopped(removed, ErrorCode::Unknown).await
    }

    /// Returns a room, even if nobody is in it.
    pub fn room(&self, name: &RoomName) -> Room {
        let (handle, name) = (self.clone(), name.clone());
        Room { handle, name }
    }

    /// Waits for an answer. If the node stops first, no answer will come, so this returns the error `or`.
    pub(super) async fn unless_stopped<T, E: From<ErrorCode>>(
        &self,
        answer: impl Future<Output = Result<T, E>>,
        or: ErrorCode,
    ) -> Result<T, E> {
        tokio::select! {
            biased;
            answer = answer => answer,
            () = self.stop.cancelled() => Err(or.into()),
        }
    }
}

pub(super) fn new_id() -> String {
    format!("{:x}", rand::random::<u128>())
}

/// Access to a room.
#[derive(Debug, Clone)]
pub struct Room {
    handle: Handle,
    name: RoomName,
}

impl Room {
    /// Sends a message to the room; see [`Handle::send`].
    pub fn send(&self, from: &UserId, body: impl Into<Body>) -> Sent {
        self.handle.send(from, &self.name, body)
    }

    /// Returns a page of the messages that are stored for the room.
    ///
    /// # Errors
    /// [`ErrorCode::Unreachable`] if no owner has answered in time. [`ErrorCode::NotFound`] if the message in
    /// [`Page::around`] is not stored.
    pub async fn messages(&self, page: Page) -> Result<Messages, ErrorCode> {
        let room = StreamKey::Room(self.name.clone());
        self.handle.messages(&room, page).await
    }

    /// Removes all stored messages of the room, as [`Handle::clear_inbox`] does.
    ///
    /// # Errors
    /// See [`Handle::clear_inbox`].
    pub async fn clear(&self) -> Result<u64, ErrorCode> {
        let room = StreamKey::Room(self.name.clone());
        self.handle.remove(&Removal::AllIn(room)).await
    }

    /// Makes a user a lasting member of the room; see [`Self::update_members`].
    ///
    /// # Errors
    /// See [`MemberUpdate::new`] and [`Self::update_members`].
    pub async fn add_member(
        &self,
        user: &UserId,
        options: MemberOptions,
    ) -> Result<u64, Rejection> {
        let update = MemberUpdate::new(vec![user.clone()], Vec::new(), options)?;
        self.update_members(update).await
    }

    /// Ends the membership of a user, if there is one; see [`Self::update_members`].
    ///
    /// # Errors
    /// See [`Self::update_members`].
    pub async fn remove_member(&self, user: &UserId) -> Result<u64, Rejection> {
        let update = MemberUpdate::new(Vec::new(), vec![user.clone()], MemberOptions::default())?;
        self.update_members(update).await
    }

    /// Adds and removes members, and returns the number of members. When it returns, the open sessions of these
    /// users have the change. A user who is already a member gets the given options, and keeps the read position.
    ///
    /// # Errors
    /// Nothing has changed after [`ErrorCode::TooLarge`] (too many members, or too many rooms for a user),
    /// [`ErrorCode::InboxFull`] (no memory) and [`ErrorCode::RateLimited`]. After [`ErrorCode::Unreachable`] and
    /// [`ErrorCode::Unknown`] the call should be repeated.
    pub async fn update_members(&self, update: MemberUpdate) -> Result<u64, Rejection> {
        let count = self.handle.service.update_members(&self.name, update);
        self.handle.unless_stopped(count, ErrorCode::Unknown).await
    }

    /// Returns the data of the room, such as its title.
    ///
    /// # Errors
    /// [`ErrorCode::NotFound`] if the room has no members, and those of [`Self::memberships`].
    pub async fn data(&self) -> Result<Data, Rejection> {
        let data = self.handle.service.room_data(&self.name);
        self.handle
            .unless_stopped(data, ErrorCode::Unreachable)
            .await
    }

    /// Changes the data of the room, and returns all of it. Each key of `patch` replaces the old one, and `null` removes it.
    ///
    /// # Errors
    /// [`ErrorCode::NotFound`] if the room has no members, [`ErrorCode::TooLarge`] above 8 KiB, and those of a message.
    pub async fn patch_data(&self, patch: &Data) -> Result<Data, Rejection> {
        let data = self.handle.service.patch_room_data(&self.name, patch, None);
        self.handle.unless_stopped(data, ErrorCode::Unknown).await
    }

    /// Changes the own settings of a member, and returns all of them.
    ///
    /// # Errors
    /// [`ErrorCode::NotFound`] if the user is no member, [`ErrorCode::TooLarge`] above 1 KiB, and those of a message.
    pub async fn patch_prefs(&self, user: &UserId, patch: &PrefsPatch) -> Result<Prefs, Rejection> {
        let prefs = self
            .handle
            .service
            .patch_prefs(&self.name, user, patch, None);
        self.handle.unless_stopped(prefs, ErrorCode::Unknown).await
    }

    /// Returns a page of the lasting members of the room, with their read positions.
    ///
    /// # Errors
    /// [`ErrorCode::Unreachable`] if no owner has answered in time. [`ErrorCode::RateLimited`] if the node has too many such
    /// calls.
    pub async fn memberships(&self, query: MembersQuery) -> Result<MemberPage, Rejection> {
        let page = self.handle.service.members(&self.name, query);
        self.handle
            .unless_stopped(page, ErrorCode::Unreachable)
            .await
    }

    /// Erases the messages and the members of the room, and returns the number of the messages.
    ///
    /// # Errors
    /// See [`Handle::clear_inbox`].
    pub async fn erase(&self) -> Result<u64, Rejection> {
        let removed = self.handle.service.erase_room(&self.name, None);
        self.handle
            .unless_stopped(removed, ErrorCode::Unknown)
            .await
    }

    /// Returns the number of users who have joined the room, and up to 1,000 of them in order, starting after `after`.
    /// [`Self::memberships`] has the lasting members.
    ///
    /// # Errors
    /// [`ErrorCode::Unreachable`] if no owner has answered in time.
    pub async fn members(&self, after: Option<&UserId>) -> Result<RosterPage, ErrorCode> {
        let handle = &self.handle;
        let users = handle.service.room(&self.name, after, ROOM_USERS_MAX);
        handle.unless_stopped(users, ErrorCode::Unreachable).await
    }
}
