//! [`Handle`] and [`Room`], the application's interface to the cluster.

use std::pin::Pin;
use std::sync::Arc;

use futures_util::TryFutureExt as _;
use ringpost_base::id::NodeId;
use ringpost_chat::{Addition, Data, OpenTimeout, Prefs, PrefsPatch};
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{RoomName, StreamKey, UserId};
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

/// A handle for sending messages and managing users and rooms from anywhere in an application.
///
/// Obtain one from `Node::handle` or [`Session::handle`](super::Session::handle). Handles are cheap
/// to clone. Message IDs, ordering and limits work as they do in the HTTP API.
///
/// Once the node has stopped, every operation fails with [`ErrorCode::Unreachable`] or
/// [`ErrorCode::Unknown`]. While the last nodes of a cluster without data directories stop, writes
/// already fail with [`ErrorCode::Unreachable`], because the archive might not receive them.
#[derive(Debug, Clone)]
pub struct Handle {
    pub(crate) router: Arc<Router>,
    pub(crate) service: Arc<BackendService>,
    pub(crate) permissions: Arc<Permissions>,
    pub(crate) stop: CancellationToken,
}

/// Options for [`Handle::send_with`] and [`Handle::change_with`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SendOptions {
    /// The message ID, 1-64 bytes long. Defaults to a random ID.
    ///
    /// A message is identified by its sender, recipient and ID. The cluster deduplicates stored
    /// messages on that key, so reuse the ID when you retry.
    pub id: Option<String>,
    /// The delivery guarantee. Defaults to [`Qos::AtMostOnce`] for messages to everyone, and to
    /// [`Qos::AtLeastOnce`] otherwise.
    pub qos: Option<Qos>,
    /// Whether to notify the sender's sessions when the recipient acknowledges the message. Applies
    /// only to messages sent to a user.
    pub notify: bool,
    /// The users that the message mentions, at most 50. For an edit, `None` keeps the existing
    /// mentions.
    pub mentions: Option<Vec<UserId>>,
    /// Whether the message is silent. A silent message never counts as unread, is never shown as a
    /// conversation's last message, and does not trigger a push notification.
    pub silent: bool,
}

/// A change to a stored message, applied with [`Handle::change`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Replaces the body.
    Edit(Body),
    /// Permanently removes the body.
    Delete,
    /// Appends text to an open message.
    Append(String),
    /// Appends parts, given as an array of JSON objects, to an open message whose body is an array.
    /// Text appended afterward extends the last part.
    AppendParts(Body),
    /// Appends the final text to an open message and marks it complete.
    Finish(String),
    /// Closes an open message, keeping the content it has so far.
    Cancel {
        /// The message's sender. Defaults to the user who is canceling it.
        author: Option<UserId>,
    },
    /// Adds or removes a reaction to a room message.
    React {
        /// The message's sender. Defaults to the user who is reacting.
        author: Option<UserId>,
        /// The reaction, such as an emoji: 1-64 bytes with no control characters.
        name: String,
        /// `true` to add the reaction, `false` to remove it.
        on: bool,
    },
}

/// A message or change that has been submitted. Await it to get the [`Receipt`].
///
/// The message is sent whether or not this value is awaited, but only the receipt reports a failure.
#[derive(Debug)]
pub struct Sent {
    handle: Handle,
    /// `Err` if the message was rejected before it could be submitted.
    receipt: Result<oneshot::Receiver<BackendReceipt>, Rejection>,
}

impl IntoFuture for Sent {
    type Output = Receipt;
    type IntoFuture = Pin<Box<dyn Future<Output = Receipt> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let receipt = match self.receipt {
                Ok(receipt) => receipt
                    .map_ok(|reply| reply.receipt)
                    .map_err(|_| ErrorCode::Unknown),
                Err(rejection) => return rejection.into(),
            };
            let receipt = self.handle.unless_stopped(receipt, ErrorCode::Unknown);
            receipt.await.unwrap_or_else(Receipt::from)
        })
    }
}

impl Handle {
    /// Creates a handle that works until `stop` is canceled.
    #[doc(hidden)]
    pub fn new(
        router: Arc<Router>,
        service: Arc<BackendService>,
        permissions: Arc<Permissions>,
        stop: CancellationToken,
    ) -> Self {
        Self {
            router,
            service,
            permissions,
            stop,
        }
    }

    /// Sends a message on behalf of `from` to a user, a room or everyone.
    ///
    /// The sender does not have to be connected, or ever connect. Messages to users and rooms are
    /// stored (QoS 1), while messages to everyone are transient. Messages sent through one node
    /// with the same sender and recipient arrive in order.
    ///
    /// As with messages from a backend, client permissions are not checked, but client limits still
    /// apply.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod ringpost { pub use ringpost_engine::handler::*; pub mod id { pub use {ringpost_base::id::*, ringpost_common::id::*}; } }
    /// use ringpost::Handle;
    /// use ringpost::id::{InvalidId, UserId};
    ///
    /// async fn notify_bob(handle: &Handle) -> Result<(), InvalidId> {
    ///     let (shop, bob) = (UserId::new("shop")?, UserId::new("bob")?);
    ///     let receipt = handle.send(&shop, &bob, "your order has shipped").await;
    ///     println!("{receipt:?}");
    ///     Ok(())
    /// }
    /// ```
    pub fn send(&self, from: &UserId, to: impl Into<Recipient>, body: impl Into<Body>) -> Sent {
        self.send_with(from, to, body, SendOptions::default())
    }

    /// Like [`Self::send`], but with explicit options.
    pub fn send_with(
        &self,
        from: &UserId,
        to: impl Into<Recipient>,
        body: impl Into<Body>,
        options: SendOptions,
    ) -> Sent {
        self.sent(self.try_send(SendKind::Message, from, to.into(), &body.into(), options))
    }

    /// Starts an *open message*: a stored message that can still be appended to, such as an AI
    /// model's streaming response.
    ///
    /// To append to the message or finish it, pass `id` to [`Self::change`]. The message times out
    /// after 60 seconds without an append.
    pub fn open(&self, from: &UserId, to: impl Into<Recipient>, id: &str, text: &str) -> Sent {
        self.open_with(from, to, id, text, OpenTimeout::default().seconds())
    }

    /// Like [`Self::open`], but with an explicit timeout and a body that can be either a string or
    /// an array of parts.
    ///
    /// The message times out after `timeout_s` seconds (1-3,600) without an append.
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

    /// Applies `change` to the message with the ID `target` that `from` sent to a user or room.
    ///
    /// Changes are stored, ordered and acknowledged like messages. The receipt reports
    /// [`ErrorCode::NotFound`] if the message does not exist, and [`ErrorCode::Closed`] if the
    /// change requires an open message and the target is not open.
    pub fn change(
        &self,
        from: &UserId,
        to: impl Into<Recipient>,
        target: &str,
        change: Change,
    ) -> Sent {
        self.change_with(from, to, target, change, SendOptions::default())
    }

    /// Like [`Self::change`], but with explicit options.
    ///
    /// To retry an append safely, give it its own [`SendOptions::id`].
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
            Change::Delete => (SendKind::Delete { target }, Body::from_validated("null")),
            Change::Append(text) | Change::Finish(text) => {
                (SendKind::Append { target, done }, text.into())
            }
            Change::AppendParts(parts) => {
                let addition = Addition {
                    parts: Some(parts.as_str()),
                    text: None,
                };
                (
                    SendKind::Append { target, done },
                    Body::from_validated(&addition.body()),
                )
            }
            Change::Cancel { author } => (
                SendKind::Cancel { target, author },
                Body::from_validated("null"),
            ),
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
                    Body::from_validated(&name),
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
        let bad_request = |reason: &'static str| Rejection::new(ErrorCode::BadRequest, reason);
        if self.stop.is_cancelled() {
            return Err(ErrorCode::Unreachable.into());
        }
        if body.as_str().len() > self.router.config.node.limits.message_bytes_max {
            return Err(ErrorCode::TooLarge.into());
        }
        let qos = options.qos.unwrap_or_else(|| Qos::default_for(&to));
        check_qos(&to, qos, options.notify).map_err(bad_request)?;
        let id = options.id.unwrap_or_else(new_message_id);
        if !is_request_id(&id) {
            return Err(bad_request("the id must be 1 to 64 bytes long"));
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
        send.prepare().map_err(bad_request)?;
        Ok(self.service.send_for_application(from, &send))
    }

    /// Returns the user's sessions on all nodes, as tracked by the user's owner.
    ///
    /// # Errors
    /// Returns [`ErrorCode::Unreachable`] if the owner does not respond in time.
    pub async fn sessions_of(&self, user: &UserId) -> Result<Vec<UserSession>, ErrorCode> {
        let info = self.unless_stopped(self.service.user(user), ErrorCode::Unreachable);
        info.await.map(|info| info.sessions)
    }

    /// Closes the user's sessions on all nodes with close code 4510, and returns how many were
    /// closed.
    ///
    /// # Errors
    /// Returns [`ErrorCode::Unknown`] if a node does not respond in time. Sessions on the other
    /// nodes are still closed.
    pub async fn disconnect(&self, user: &UserId) -> Result<u64, ErrorCode> {
        let closed = self.service.disconnect(user);
        self.unless_stopped(closed, ErrorCode::Unknown).await
    }

    /// Erases removed and expired data from the data directories of all live nodes, like
    /// `POST /v1/compact`. Returns the IDs of those nodes once they have finished.
    ///
    /// # Errors
    /// Returns [`ErrorCode::Unknown`] if a node does not respond in time or its disk has failed.
    /// The other nodes are still compacted.
    pub async fn compact(&self) -> Result<Vec<NodeId>, ErrorCode> {
        let nodes = self.service.compact();
        self.unless_stopped(nodes, ErrorCode::Unknown).await
    }

    /// Returns a page of the messages stored in the user's inbox.
    ///
    /// # Errors
    /// - [`ErrorCode::Unreachable`] if the owner does not respond in time.
    /// - [`ErrorCode::NotFound`] if the message specified by [`Page::around`] is not stored.
    pub async fn messages_for(&self, user: &UserId, page: Page) -> Result<Messages, ErrorCode> {
        self.messages(&user.into(), page).await
    }

    async fn messages(&self, stream: &StreamKey, page: Page) -> Result<Messages, ErrorCode> {
        let messages = self.service.messages(stream, page);
        self.unless_stopped(messages, ErrorCode::Unreachable).await
    }

    /// Removes all stored messages from the user's inbox, and returns how many were removed.
    ///
    /// Clients that have not received those messages are notified of a possible gap. A node that is
    /// currently down drops them when its replica catches up.
    ///
    /// # Errors
    /// Returns [`ErrorCode::Unreachable`] if too few nodes store the removal in time. The removal
    /// may still have taken effect.
    pub async fn clear_inbox(&self, user: &UserId) -> Result<u64, ErrorCode> {
        self.remove(&Removal::AllIn(user.into())).await
    }

    /// Removes all stored messages sent by the user from every inbox and room, and returns how many
    /// were removed.
    ///
    /// This includes messages that backends sent on the user's behalf. Removal works as described
    /// for [`Self::clear_inbox`].
    ///
    /// # Errors
    /// Returns the same errors as [`Self::clear_inbox`], or [`ErrorCode::Unknown`] if a node does
    /// not finish searching in time.
    pub async fn remove_sent_by(&self, user: &UserId) -> Result<u64, ErrorCode> {
        self.remove(&Removal::SentBy(user.clone())).await
    }

    async fn remove(&self, removal: &Removal) -> Result<u64, ErrorCode> {
        let removed = self.service.remove(removal, None);
        self.unless_stopped(removed, ErrorCode::Unknown).await
    }

    /// Returns a page of the user's conversations, each with its unread count and last message.
    ///
    /// # Errors
    /// - [`ErrorCode::Unreachable`] if the user's owner does not respond in time.
    /// - [`ErrorCode::RateLimited`] if the node is handling too many of these requests.
    pub async fn rooms_of(
        &self,
        user: &UserId,
        query: RoomsQuery,
    ) -> Result<Conversations, Rejection> {
        let page = self.service.conversations(user, query);
        self.unless_stopped(page, ErrorCode::Unreachable).await
    }

    /// Erases the user's inbox, memberships and sent messages, and returns the number of messages
    /// removed.
    ///
    /// # Errors
    /// Returns [`ErrorCode::Unreachable`] or [`ErrorCode::Unknown`] if one of the steps does not
    /// finish in time. Retry to complete the remaining steps.
    pub async fn erase_user(&self, user: &UserId) -> Result<u64, Rejection> {
        let removed = self.service.erase_user(user, None);
        self.unless_stopped(removed, ErrorCode::Unknown).await
    }

    /// Returns a handle to the named room. The room does not have to be in use.
    pub fn room(&self, name: &RoomName) -> Room {
        Room {
            handle: self.clone(),
            name: name.clone(),
        }
    }

    /// Awaits `response`, or fails with `if_stopped` if the node stops first, since the response
    /// would then never arrive.
    pub(super) async fn unless_stopped<T, E: From<ErrorCode>>(
        &self,
        response: impl Future<Output = Result<T, E>>,
        if_stopped: ErrorCode,
    ) -> Result<T, E> {
        tokio::select! {
            biased;
            result = response => result,
            () = self.stop.cancelled() => Err(if_stopped.into()),
        }
    }
}

pub(super) fn new_message_id() -> String {
    format!("{:x}", rand::random::<u128>())
}

/// A handle to a single room, returned by [`Handle::room`].
#[derive(Debug, Clone)]
pub struct Room {
    handle: Handle,
    name: RoomName,
}

impl Room {
    /// Sends a message to the room. See [`Handle::send`] for details.
    pub fn send(&self, from: &UserId, body: impl Into<Body>) -> Sent {
        self.handle.send(from, &self.name, body)
    }

    /// Returns a page of the room's stored messages.
    ///
    /// # Errors
    /// - [`ErrorCode::Unreachable`] if the owner does not respond in time.
    /// - [`ErrorCode::NotFound`] if the message specified by [`Page::around`] is not stored.
    pub async fn messages(&self, page: Page) -> Result<Messages, ErrorCode> {
        let room = StreamKey::Room(self.name.clone());
        self.handle.messages(&room, page).await
    }

    /// Removes all of the room's stored messages, and returns how many were removed. This is the
    /// room equivalent of [`Handle::clear_inbox`].
    ///
    /// # Errors
    /// See [`Handle::clear_inbox`].
    pub async fn clear(&self) -> Result<u64, ErrorCode> {
        let room = StreamKey::Room(self.name.clone());
        self.handle.remove(&Removal::AllIn(room)).await
    }

    /// Adds the user as a member, and returns the new member count. This is a shorthand for
    /// [`Self::update_members`].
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

    /// Removes the user's membership, if any, and returns the new member count. This is a shorthand
    /// for [`Self::update_members`].
    ///
    /// # Errors
    /// See [`Self::update_members`].
    pub async fn remove_member(&self, user: &UserId) -> Result<u64, Rejection> {
        let update = MemberUpdate::new(Vec::new(), vec![user.clone()], MemberOptions::default())?;
        self.update_members(update).await
    }

    /// Adds and removes members, and returns the new member count.
    ///
    /// By the time this method returns, the change applies to the affected users' open sessions.
    /// Adding an existing member updates their options and preserves their read position.
    ///
    /// # Errors
    /// The following errors leave the room unchanged:
    ///
    /// - [`ErrorCode::TooLarge`] if the room would have too many members, or a user too many rooms.
    /// - [`ErrorCode::InboxFull`] if there is not enough memory.
    /// - [`ErrorCode::RateLimited`].
    ///
    /// After [`ErrorCode::Unreachable`] or [`ErrorCode::Unknown`], retry the call.
    pub async fn update_members(&self, update: MemberUpdate) -> Result<u64, Rejection> {
        let count = self.handle.service.update_members(&self.name, update);
        self.handle.unless_stopped(count, ErrorCode::Unknown).await
    }

    /// Returns the room's application data, such as its title.
    ///
    /// # Errors
    /// Returns [`ErrorCode::NotFound`] if the room is not a conversation, or any error listed for
    /// [`Self::memberships`].
    pub async fn data(&self) -> Result<Data, Rejection> {
        let data = self.handle.service.room_data(&self.name);
        self.handle
            .unless_stopped(data, ErrorCode::Unreachable)
            .await
    }

    /// Merges `patch` into the room's data, and returns the result.
    ///
    /// Each key in `patch` replaces the existing value, and a `null` value removes the key.
    ///
    /// # Errors
    /// - [`ErrorCode::NotFound`] if the room is not a conversation.
    /// - [`ErrorCode::TooLarge`] if the data would exceed 8 KiB.
    /// - Any error that sending a message can produce.
    pub async fn patch_data(&self, patch: &Data) -> Result<Data, Rejection> {
        let data = self.handle.service.patch_room_data(&self.name, patch, None);
        self.handle.unless_stopped(data, ErrorCode::Unknown).await
    }

    /// Updates a member's personal settings for the room, and returns the complete settings.
    ///
    /// # Errors
    /// - [`ErrorCode::NotFound`] if the user is not a member.
    /// - [`ErrorCode::TooLarge`] if the settings would exceed 1 KiB.
    /// - Any error that sending a message can produce.
    pub async fn patch_prefs(&self, user: &UserId, patch: &PrefsPatch) -> Result<Prefs, Rejection> {
        let prefs = self
            .handle
            .service
            .patch_prefs(&self.name, user, patch, None);
        self.handle.unless_stopped(prefs, ErrorCode::Unknown).await
    }

    /// Returns a page of the room's members, with their read positions.
    ///
    /// # Errors
    /// - [`ErrorCode::Unreachable`] if the owner does not respond in time.
    /// - [`ErrorCode::RateLimited`] if the node is handling too many of these requests.
    pub async fn memberships(&self, query: MembersQuery) -> Result<MemberPage, Rejection> {
        let page = self.handle.service.members(&self.name, query);
        self.handle
            .unless_stopped(page, ErrorCode::Unreachable)
            .await
    }

    /// Erases the room's messages and memberships, and returns the number of messages removed.
    ///
    /// # Errors
    /// See [`Handle::clear_inbox`].
    pub async fn erase(&self) -> Result<u64, Rejection> {
        let removed = self.handle.service.erase_room(&self.name, None);
        self.handle
            .unless_stopped(removed, ErrorCode::Unknown)
            .await
    }

    /// Returns the number of users who are currently joined to the room, along with a sorted page
    /// of up to 1,000 of them that starts after `after`.
    ///
    /// This reports presence. For the room's persistent members, use [`Self::memberships`].
    ///
    /// # Errors
    /// Returns [`ErrorCode::Unreachable`] if the owner does not respond in time.
    pub async fn members(&self, after: Option<&UserId>) -> Result<RosterPage, ErrorCode> {
        let handle = &self.handle;
        let users = handle.service.room(&self.name, after, ROOM_USERS_MAX);
        handle.unless_stopped(users, ErrorCode::Unreachable).await
    }
}
