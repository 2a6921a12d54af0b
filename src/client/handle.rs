//! The public [`Client`] handle.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use serde::Serialize;
use serde_json::value::RawValue;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_util::sync::DropGuard;

use super::address::Target;
use super::conversations::{Conversations, Members, PrefsPatch};
use super::driver::{Shared, now};
use super::error::Error;
use super::machine::{CALL_WAIT_MAX, Caller, Machine, OpenMessage, RequestKind, RequestResult};
use super::messages::{Change, Event, History, Joined, Position, Receipt};
use super::messages::{Recipient, RoomPage, Stats};
use super::options::{ChangeOptions, Options, Qos, SendOptions};
use super::reads::Reads;
use super::requests::{ChangeHead, ID_BYTES, MessageRef, Request, format_id};
use super::send_error::{Failure, SendError};

/// A connection to a cluster on behalf of one user.
///
/// The client reconnects and moves between nodes as needed; see the [module documentation](super)
/// for details.
///
/// `Client` is cheap to clone, and all clones share one connection. Dropping the last clone closes
/// the connection immediately. To wait for outstanding receipts first, call [`Client::close`].
#[derive(Debug, Clone)]
pub struct Client {
    shared: Arc<Shared>,
    reads: Arc<Reads>,
    _stop_on_drop: Arc<DropGuard>,
}

impl Client {
    /// Connects to a cluster through the node at `url`.
    ///
    /// `url` has the form `ws://host:port` or `wss://host:port`, and can point to any node. The
    /// client follows the redirect to the user's owner, and this function returns once that node
    /// has accepted the session. The client's background tasks run on the current Tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns an error if an address or credential is invalid, or if every node rejects the client
    /// permanently. Unless [`Options::keep_trying`] is set, it also returns an error after one
    /// failed attempt per node.
    pub async fn connect(url: &str, options: Options) -> Result<Self, Error> {
        let urls = std::iter::once(url).chain(options.fallback_urls.iter().map(String::as_str));
        let nodes = urls.map(|url| {
            let node = url.parse::<Target>();
            let node = node.map_err(|reason| Error::Invalid(format!("{url}: {reason}")))?;
            Ok(node.with_root_certificates(&options.root_certificates))
        });
        let nodes = nodes.collect::<Result<_, Error>>()?;
        if options.user.is_none() && options.token.is_none() && !options.tokenless {
            let reason = "the options must specify a user or a token, or set `tokenless`";
            return Err(Error::Invalid(reason.to_owned()));
        }
        let shared = Shared::start(nodes, options)?;
        let client = Self {
            _stop_on_drop: Arc::new(shared.stop.clone().drop_guard()),
            reads: Arc::default(),
            shared,
        };
        // Succeed if the client was ever welcomed. If it has stopped since, `next` reports why.
        let welcomed = client.shared.until(|machine| match &machine.end {
            _ if machine.welcomed => Some(Ok(())),
            end => end.clone().map(Err),
        });
        welcomed.await?;
        Ok(client)
    }

    /// Sends a message and waits for its receipt.
    ///
    /// `body` is serialized as JSON, and a [`RawValue`] is sent verbatim. Messages are sent in the
    /// order in which their futures are first polled.
    ///
    /// Do not await this method in the loop that calls [`Client::next`]. The receipt can be stuck
    /// behind messages that only that loop consumes, which would deadlock. Send from another task
    /// instead.
    ///
    /// # Errors
    ///
    /// Returns an error if the message is rejected or its outcome is unknown. Use
    /// [`SendError::is_definite`] to check whether it may still have been delivered.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel a message that has already been queued.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod ringpost { pub(crate) use ringpost_client as client; }
    /// use ringpost::client::{Client, Recipient, SendOptions};
    ///
    /// # async fn run(client: &Client) {
    /// let lobby = Recipient::room("lobby");
    /// match client.send(&lobby, "hello", SendOptions::default()).await {
    ///     Ok(receipt) => println!("stored on {} nodes", receipt.replicas),
    ///     Err(error) if error.is_definite() => println!("not delivered: {error}"),
    ///     Err(error) => println!("outcome unknown: {error}"),
    /// }
    /// # }
    /// ```
    pub async fn send(
        &self,
        to: &Recipient,
        body: &(impl Serialize + ?Sized),
        options: SendOptions,
    ) -> Result<Receipt, SendError> {
        self.start_send(to, body, options).await?.await
    }

    /// Queues a message and returns a future for its receipt.
    ///
    /// Use this method to pipeline sends: many messages can be in flight at a time, and their order
    /// is preserved.
    ///
    /// If [`Options::outstanding_max`] requests are already awaiting replies, this method waits for
    /// one of them to complete. At that limit, calling it from the loop that calls [`Client::next`]
    /// can deadlock.
    ///
    /// # Errors
    ///
    /// Returns an error if the message could not be queued, in which case nothing was sent.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod ringpost { pub(crate) use ringpost_client as client; }
    /// use ringpost::client::{Client, Recipient, SendError, SendOptions};
    ///
    /// # async fn run(client: &Client) -> Result<(), SendError> {
    /// let bob = Recipient::user("bob");
    /// let mut receipts = Vec::new();
    /// for text in ["one", "two", "three"] {
    ///     receipts.push(client.start_send(&bob, text, SendOptions::default()).await?);
    /// }
    /// for receipt in receipts {
    ///     receipt.await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn start_send(
        &self,
        to: &Recipient,
        body: &(impl Serialize + ?Sized),
        options: SendOptions,
    ) -> Result<PendingReceipt, SendError> {
        let body = to_raw_json(body)?;
        let id = checked_id(options.id)?;
        let stored = options.qos == Qos::AtLeastOnce && *to != Recipient::Everyone;
        let kind = if stored {
            RequestKind::AtLeastOnce
        } else {
            RequestKind::AtMostOnce
        };
        let request = Request::Send {
            id: &id,
            to,
            body: &body,
            qos: u8::from(stored),
            notify: options.notify.then_some(true),
            echo: (!options.echo).then_some(false),
            open: options.open.then_some(true),
            timeout_s: options.timeout_s,
            mentions: &options.mentions,
            silent: options.silent.then_some(true),
        };
        let text = request.encode();
        let send = |machine: &mut Machine, caller| {
            machine.request(now(), &id, text, kind, caller)?;
            if let Recipient::Room(room) = to
                && !options.echo
            {
                machine.sent_without_echo(room, &id);
            }
            Ok(())
        };
        let reply = self.submit(send).await?;
        Ok(PendingReceipt { id, reply })
    }

    /// Replaces the body of one of the user's own messages.
    ///
    /// `target` is the message ID, and `to` is its original recipient. The message keeps its
    /// mentions; to replace them as well, use [`Change::Edit`].
    ///
    /// # Errors
    ///
    /// See [`Client::change`].
    pub async fn edit(
        &self,
        to: &Recipient,
        target: &str,
        body: &(impl Serialize + ?Sized),
    ) -> Result<Receipt, SendError> {
        let body = to_raw_json(body)?;
        let edit = Change::Edit {
            body: &body,
            mentions: None,
        };
        self.change(to, target, edit).await
    }

    /// Deletes one of the user's own messages.
    ///
    /// `target` is the message ID, and `to` is its original recipient.
    ///
    /// # Errors
    ///
    /// See [`Client::change`].
    pub async fn delete(&self, to: &Recipient, target: &str) -> Result<Receipt, SendError> {
        self.change(to, target, Change::Delete).await
    }

    /// Appends text to one of the user's own open messages, and closes it if `done` is `true`.
    ///
    /// `target` is the ID of a message that was sent with [`SendOptions::open()`]. The cluster
    /// closes an open message that receives no append for [`SendOptions::timeout_s`] seconds.
    ///
    /// # Errors
    ///
    /// See [`Client::change`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # mod ringpost { pub(crate) use ringpost_client as client; }
    /// use ringpost::client::{Client, Recipient, SendError, SendOptions};
    ///
    /// # async fn run(client: &Client) -> Result<(), SendError> {
    /// let room = Recipient::room("support");
    /// let options = SendOptions::default().open().id("reply-1");
    /// client.send(&room, "One", options).await?;
    /// client.append(&room, "reply-1", " moment,", false).await?;
    /// client.append(&room, "reply-1", " please.", true).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn append(
        &self,
        to: &Recipient,
        target: &str,
        text: &str,
        done: bool,
    ) -> Result<Receipt, SendError> {
        self.change(to, target, Change::Append { text, done }).await
    }

    /// Cancels the open message that `author` sent with the ID `target`.
    ///
    /// Any user with permission to send to the room can cancel its open messages.
    ///
    /// # Errors
    ///
    /// See [`Client::change`].
    pub async fn cancel(
        &self,
        to: &Recipient,
        target: &str,
        author: &str,
    ) -> Result<Receipt, SendError> {
        self.change(to, target, Change::Cancel { author }).await
    }

    /// Adds the reaction `name` to a message, or removes it if `on` is `false`.
    ///
    /// The message is identified by its ID, `target`, and its sender, `author`. Any user with
    /// permission to send to the room can react.
    ///
    /// # Errors
    ///
    /// See [`Client::change`]. Fails with the code `too_large` if the message already has 20 other
    /// distinct reactions, or 5 reactions from this user.
    pub async fn react(
        &self,
        room: &str,
        target: &str,
        author: &str,
        name: &str,
        on: bool,
    ) -> Result<Receipt, SendError> {
        let reaction = Change::React { author, name, on };
        self.change(&Recipient::room(room), target, reaction).await
    }

    /// Updates the user's preferences for a room.
    ///
    /// All of the user's sessions receive [`Event::Prefs`]. The request is ordered and retried in
    /// the same way as [`Client::change`].
    ///
    /// # Errors
    ///
    /// Fails with the code `not_allowed` if the user is not a member, or `too_large` if the data
    /// would exceed 1 KiB.
    pub async fn prefs(&self, room: &str, patch: PrefsPatch<'_>) -> Result<Receipt, SendError> {
        let reply = self.query(RequestKind::Change, |id| {
            Request::Prefs { id, room, patch }.encode()
        });
        reply.await?.receipt().ok_or_else(unexpected_reply)
    }

    /// Applies a change to the stored message with the ID `target`, and waits for the receipt.
    ///
    /// Changes are ordered with the client's messages. Like messages, they are retried after a
    /// reconnect, but only within the nodes' `--dedupe-window`. Time during which the host is
    /// suspended may not count toward that window.
    ///
    /// As with [`Client::send`], do not await this method in the loop that calls [`Client::next`].
    ///
    /// # Errors
    ///
    /// Fails with the code `not_found` if the message does not exist, `closed` if the change
    /// requires an open message and the target is closed, or `unknown` if the change is too old to
    /// retry.
    pub async fn change(
        &self,
        to: &Recipient,
        target: &str,
        change: Change<'_>,
    ) -> Result<Receipt, SendError> {
        let options = ChangeOptions::default();
        self.start_change(to, target, change, options).await?.await
    }

    /// Queues a change and returns a future for its receipt, like [`Client::start_send`].
    ///
    /// If an append fails, all later appends to the same message also fail, even across reconnects,
    /// until the failed appends are retried in order and with their original IDs. This guarantees
    /// that the text has no gaps.
    ///
    /// # Errors
    ///
    /// Returns an error if the change could not be queued, in which case nothing was sent.
    pub async fn start_change(
        &self,
        to: &Recipient,
        target: &str,
        change: Change<'_>,
        options: ChangeOptions,
    ) -> Result<PendingReceipt, SendError> {
        let id = checked_id(options.id)?;
        let head = ChangeHead {
            id: &id,
            to,
            target,
            echo: (!options.echo).then_some(false),
        };
        let text = Request::change(head, change).encode();
        let kind = match change {
            Change::Append { .. } | Change::AppendParts { .. } => RequestKind::Append {
                target: Box::new(OpenMessage {
                    to: to.clone(),
                    id: target.to_owned(),
                }),
                is_last: matches!(
                    change,
                    Change::Append {
                        text: "",
                        done: true
                    }
                ),
            },
            Change::Edit { .. } | Change::Delete | Change::Cancel { .. } | Change::React { .. } => {
                RequestKind::Change
            }
        };
        let send = |machine: &mut Machine, caller| machine.request(now(), &id, text, kind, caller);
        let reply = self.submit(send).await?;
        Ok(PendingReceipt { id, reply })
    }

    /// Fetches one page of the user's room list, which contains the rooms that the user is a member
    /// of.
    ///
    /// Pass `None` as `after` for the first page, and [`Conversations::next`] for subsequent pages.
    /// `limit` must be between 1 and 1,000, and the node may return fewer rooms.
    ///
    /// # Errors
    ///
    /// Returns an error if the request is rejected or the client stops. A disconnect is not an
    /// error: the request is retried after reconnecting.
    pub async fn rooms(&self, after: Option<&str>, limit: u32) -> Result<Conversations, SendError> {
        let reply = self.query(RequestKind::Other, |id| {
            Request::Rooms { id, after, limit }.encode()
        });
        reply.await?.page().ok_or_else(unexpected_reply)
    }

    /// Fetches one page of a room's member list.
    ///
    /// Pagination works as in [`Client::rooms`].
    ///
    /// # Errors
    ///
    /// Returns an error if the request is rejected or the client stops. A disconnect is not an
    /// error: the request is retried after reconnecting.
    pub async fn members(
        &self,
        room: &str,
        after: Option<&str>,
        limit: u32,
    ) -> Result<Members, SendError> {
        let reply = self.query(RequestKind::Other, |id| {
            Request::Members {
                id,
                room,
                after,
                limit,
            }
            .encode()
        });
        reply.await?.page().ok_or_else(unexpected_reply)
    }

    /// Marks a room as read up to and including the message at `position`.
    ///
    /// The read position only moves forward. Concurrent calls for a room share requests: one is in
    /// flight at a time, with the newest position.
    ///
    /// # Errors
    ///
    /// Returns an error if the request is rejected or the client stops. A disconnect is not an
    /// error: the request is retried after reconnecting.
    pub async fn read(&self, room: &str, position: &Position) -> Result<(), SendError> {
        let send = |position| async move {
            let position = &position;
            let encode = |id: &str| Request::Read { id, room, position }.encode();
            self.query(RequestKind::Other, encode).await.map(drop)
        };
        self.reads.mark(room, position, send).await
    }

    /// Returns whether each of the given users is online.
    ///
    /// # Errors
    ///
    /// Returns an error if the request is rejected or the client stops. A disconnect is not an
    /// error: the request is retried after reconnecting.
    pub async fn presence(&self, users: &[&str]) -> Result<HashMap<String, bool>, SendError> {
        let reply = self.query(RequestKind::Other, |id| {
            Request::UserPresence { id, users }.encode()
        });
        reply.await?.online.ok_or_else(unexpected_reply)
    }

    /// Returns whether each member of a room is online.
    ///
    /// The user must be a member of the room. The request is retried after a reconnect.
    ///
    /// # Errors
    ///
    /// Fails with the code `too_large` if the room has more than 100 members.
    pub async fn member_presence(&self, room: &str) -> Result<HashMap<String, bool>, SendError> {
        let reply = self.query(RequestKind::Other, |id| {
            Request::MemberPresence {
                id,
                room,
                members: true,
            }
            .encode()
        });
        reply.await?.online.ok_or_else(unexpected_reply)
    }

    /// Joins a room.
    ///
    /// From now on, the room's messages arrive as [`Event::Message`], with `stream` set to
    /// `room:NAME`. Joining a room that the client is already in has no effect.
    ///
    /// The client stays in the room until [`Client::leave`] is called. After a reconnect or a move
    /// to another node, it rejoins from its last position, so the application receives each stored
    /// message once. If that is not possible, it emits [`Event::RoomGap`] or
    /// [`Event::NotRejoined`].
    ///
    /// # Errors
    ///
    /// Returns an error if the request is rejected or the client stops. A rejected join is not
    /// retried.
    pub async fn join(&self, room: &str) -> Result<Joined, SendError> {
        self.join_since(room, None).await
    }

    /// Joins a room and replays the messages after `position`.
    ///
    /// The position can come from one of the room's messages, from [`Joined::start_position`] or
    /// from [`Client::room_position`]. [`Joined::recovered`] reports whether the cluster still had
    /// all the messages after it. If the client is already in the room, it restarts from
    /// `position`.
    ///
    /// # Errors
    ///
    /// See [`Client::join`].
    pub async fn join_since(
        &self,
        room: &str,
        position: impl Into<Option<&Position>>,
    ) -> Result<Joined, SendError> {
        let since = position.into();
        let reply = self.round_trip(|machine, id, caller| machine.join(id, room, since, caller));
        reply.await?.joined.ok_or_else(unexpected_reply)
    }

    /// Leaves a room.
    ///
    /// When the future is first polled, the client discards the room's queued messages and stops
    /// delivering new ones.
    ///
    /// A member of the room keeps receiving its messages, and none are discarded. However, if
    /// [`Options::catch_up`] is disabled, the client does not know the user's memberships, so it
    /// discards the room's messages until the reply arrives.
    ///
    /// # Errors
    ///
    /// Returns an error if the request is rejected or the client stops. The room's messages may
    /// then start to arrive again, so retry the call.
    pub async fn leave(&self, room: &str) -> Result<(), SendError> {
        let reply = self.round_trip(|machine, id, caller| machine.leave(id, room, caller));
        reply.await.map(drop)
    }

    /// Returns the position of the last message consumed from a room, or the position of the join
    /// if no message has been consumed.
    ///
    /// Pass it to [`Client::join_since`] to resume later. Returns `None` if the client is not in
    /// the room, or if the room was unavailable at the time of the join and no position has been
    /// received since.
    pub fn room_position(&self, room: &str) -> Option<Position> {
        self.shared
            .with(|machine| machine.room_position(room).cloned())
    }

    /// Returns all users who are currently in a room, fetching as many pages as necessary.
    ///
    /// Users who join or leave during the call may or may not be included.
    ///
    /// # Errors
    ///
    /// See [`Client::room_page`].
    pub async fn room_presence(&self, room: &str) -> Result<Vec<String>, SendError> {
        let mut page = self.room_page(room, None).await?;
        let mut users = page.users;
        while let Some(last) = page.next {
            page = self.room_page(room, Some(&last)).await?;
            users.append(&mut page.users);
        }
        Ok(users)
    }

    /// Fetches one page of the users who are currently in a room, along with the total count.
    ///
    /// Pass `None` as `after` for the first page, and [`RoomPage::next`] for subsequent pages.
    ///
    /// # Errors
    ///
    /// Returns an error if the request is rejected or the client stops. A disconnect is not an
    /// error: the request is retried after reconnecting.
    pub async fn room_page(&self, room: &str, after: Option<&str>) -> Result<RoomPage, SendError> {
        let reply = self.query(RequestKind::Other, |id| {
            Request::RoomPresence { id, room, after }.encode()
        });
        reply.await?.page().ok_or_else(unexpected_reply)
    }

    /// Fetches the most recent stored messages before the position `before`, or the most recent
    /// messages overall if it is `None`.
    ///
    /// `stream` is either `inbox` or `room:NAME`. `limit` must not exceed 1,000, and the node may
    /// return fewer messages.
    ///
    /// # Errors
    ///
    /// Returns an error if the request is rejected or the client stops. A disconnect is not an
    /// error: the request is retried after reconnecting.
    pub async fn history(
        &self,
        stream: &str,
        before: Option<&Position>,
        limit: u32,
    ) -> Result<History, SendError> {
        let reply = self.query(RequestKind::Other, |id| {
            Request::History {
                id,
                stream,
                before,
                since: None,
                changes: None,
                limit,
            }
            .encode()
        });
        reply.await?.history().ok_or_else(unexpected_reply)
    }

    /// Fetches a page of history roughly centered on the message that `author` sent with the ID
    /// `target`.
    ///
    /// If [`History::newer`] is `true`, you can continue forward by fetching the page around the
    /// last message. The request is retried after a reconnect.
    ///
    /// # Errors
    ///
    /// Fails with the code `not_found` if the message does not exist or is not visible to the user.
    pub async fn history_around(
        &self,
        stream: &str,
        target: &str,
        author: &str,
        limit: u32,
    ) -> Result<History, SendError> {
        let around = MessageRef {
            from: author,
            id: target,
        };
        let reply = self.query(RequestKind::Other, |id| {
            Request::HistoryAround {
                id,
                stream,
                around,
                limit,
            }
            .encode()
        });
        reply.await?.history().ok_or_else(unexpected_reply)
    }

    /// Calls a method on the backend, or on the application that embeds the node, and returns the
    /// result as raw JSON.
    ///
    /// `argument` is serialized as JSON, and a [`RawValue`] is sent verbatim.
    ///
    /// # Errors
    ///
    /// Calls are never retried. Use [`SendError::is_definite`] to check whether a failed call may
    /// still have been executed. A call that cannot be sent fails within 30 s with
    /// [`SendError::NotSent`], and is never executed.
    pub async fn call(
        &self,
        method: &str,
        argument: &(impl Serialize + ?Sized),
    ) -> Result<String, SendError> {
        let body = &*to_raw_json(argument)?;
        let id = &*random_id();
        let text = Request::Call { id, method, body }.encode();
        // The wait for a request permit counts toward the call's time limit.
        let called_at = now();
        let submitted = self.submit(|machine, caller| {
            machine.request(called_at, id, text, RequestKind::Call, caller)
        });
        let Ok(reply) = timeout(CALL_WAIT_MAX, submitted).await else {
            return Err(self.shared.with(|machine| machine.call_timeout()));
        };
        flatten_result(reply?.await)?
            .body
            .ok_or_else(unexpected_reply)
    }

    /// Sends the request that `encode` builds from a fresh ID, and waits for the reply.
    async fn query(
        &self,
        kind: RequestKind,
        encode: impl FnOnce(&str) -> Vec<u8>,
    ) -> RequestResult {
        let enqueue = |machine: &mut Machine, id: &str, caller| {
            machine.request(now(), id, encode(id), kind, caller)
        };
        self.round_trip(enqueue).await
    }

    /// Calls `enqueue` with a fresh ID to submit a request, and waits for the reply.
    async fn round_trip(
        &self,
        enqueue: impl FnOnce(&mut Machine, &str, Caller) -> Result<(), SendError>,
    ) -> RequestResult {
        let id = random_id();
        let reply = self.submit(|machine, caller| enqueue(machine, &id, caller));
        flatten_result(reply.await?.await)
    }

    /// Acquires a request permit, then calls `enqueue` to pass the request to the machine.
    async fn submit(
        &self,
        enqueue: impl FnOnce(&mut Machine, Caller) -> Result<(), SendError>,
    ) -> Result<oneshot::Receiver<RequestResult>, SendError> {
        let permit = Arc::clone(&self.shared.permits).acquire_owned().await;
        let permit = permit.expect("the semaphore is never closed");
        let (reply, received) = oneshot::channel();
        self.shared
            .with(|machine| enqueue(machine, (reply, permit)))?;
        Ok(received)
    }

    /// Waits for the next event.
    ///
    /// Returns `None` once the client has stopped and all events have been consumed. If several
    /// tasks call this method concurrently, each event is delivered to only one of them.
    ///
    /// Call this method continuously. While [`Options::queued_events_max`] events are queued, the
    /// client stops reading from the connection, which also holds up receipts.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. If the future is dropped before it completes, no event is lost.
    pub async fn next(&self) -> Option<Event> {
        let take = |machine: &mut Machine| {
            let event = machine.take_event(now());
            (event.is_some() || machine.end.is_some()).then_some(event)
        };
        self.shared.until(take).await
    }

    /// Acknowledges all inbox messages up to and including `position`.
    ///
    /// The ack is sent within 100 ms. Calling this method is only necessary if
    /// [`Options::auto_ack`] is disabled.
    pub fn ack(&self, position: Position) {
        self.shared.with(|machine| machine.ack(now(), position));
    }

    /// Returns the position of the last inbox message that the application has consumed.
    ///
    /// To resume after a restart, save it and pass it to the next client in [`Options::resume`].
    /// Returns `None` if the cluster does not store messages.
    pub fn position(&self) -> Option<Position> {
        self.shared.with(|machine| machine.position().cloned())
    }

    /// Returns a snapshot of the client's counters.
    pub fn stats(&self) -> Stats {
        self.shared.with(|machine| machine.stats)
    }

    /// Closes the client gracefully.
    ///
    /// The client rejects new requests, waits up to [`Options::close_timeout`] for outstanding
    /// receipts, acknowledges the messages that the application has consumed, and closes the
    /// connection. Any remaining requests then fail, with [`SendError::Unknown`] if they had
    /// already been sent.
    ///
    /// Messages that arrive while the client is closing stay in the inbox for the user's next
    /// connection. Events that were already queued remain available from [`Client::next`].
    pub async fn close(&self) {
        let started = now();
        // A read that waits for its turn is not an outstanding request yet.
        let timeout = self.shared.with(|machine| machine.close_timeout());
        _ = tokio::time::timeout(timeout, self.reads.finish()).await;
        self.shared.with(|machine| machine.close(started));
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }
}

/// A future that resolves to the receipt for a message or change.
///
/// Returned by [`Client::start_send`] and [`Client::start_change`]. Dropping it does not cancel the
/// request.
#[derive(Debug)]
#[must_use = "the message may have been rejected; await the receipt to find out"]
pub struct PendingReceipt {
    id: String,
    reply: oneshot::Receiver<RequestResult>,
}

impl PendingReceipt {
    /// Returns the ID of the message or change.
    pub fn id(&self) -> &str {
        &self.id
    }
}

impl Future for PendingReceipt {
    type Output = Result<Receipt, SendError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let reply = flatten_result(ready!(Pin::new(&mut self.reply).poll(cx)))?;
        Poll::Ready(reply.receipt().ok_or_else(unexpected_reply))
    }
}

/// Converts a closed reply channel into an error. This happens only if the client was dropped.
fn flatten_result(outcome: Result<RequestResult, oneshot::error::RecvError>) -> RequestResult {
    outcome.unwrap_or(Err(SendError::Unknown(Error::ClosedLocally)))
}

/// Returns the error for a reply of the wrong type.
fn unexpected_reply() -> SendError {
    SendError::Failed(Box::new(Failure::new(None, &Arc::default())))
}

fn random_id() -> String {
    format_id(rand::random())
}

/// Validates a caller-supplied ID, or generates a random one.
fn checked_id(id: Option<String>) -> Result<String, SendError> {
    match id {
        Some(id) if ID_BYTES.contains(&id.len()) => Ok(id),
        Some(_) => Err(SendError::InvalidId),
        None => Ok(random_id()),
    }
}

fn to_raw_json(body: &(impl Serialize + ?Sized)) -> Result<Box<RawValue>, SendError> {
    serde_json::value::to_raw_value(body).map_err(|error| SendError::Body(error.to_string()))
}
