//! The handle through which a program uses a client.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use serde::Serialize;
use serde_json::value::RawValue;
use tokio::sync::oneshot;
use tokio_util::sync::DropGuard;

use super::address::Target;
use super::conversations::{Conversations, Members, PrefsPatch};
use super::driver::{Shared, now};
use super::error::{Error, Failure, SendError};
use super::machine::{Caller, Machine, OpenMessage, RequestKind, RequestResult};
use super::messages::{Change, Event, History, Joined, Position, Receipt};
use super::messages::{Recipient, RoomPage, Stats};
use super::options::{ChangeOptions, Options, Qos, SendOptions};
use super::requests::{ChangeHead, ID_BYTES, MessageName, Request, id_from};

/// A client of a cluster: a connection for one user, which moves between nodes as needed.
///
/// Clones share the connection. Dropping the last clone ends it at once; [`Client::close`] waits for receipts first.
/// The [module](super) describes what the client does by itself.
#[derive(Debug, Clone)]
pub struct Client {
    shared: Arc<Shared>,
    _alive: Arc<DropGuard>,
}

impl Client {
    /// Connects to any node of a cluster, `ws://host:port` or `wss://host:port`, and follows its redirect to the user's
    /// owner. Returns when that node has welcomed the client. The client runs in tasks of the current Tokio runtime.
    ///
    /// # Errors
    /// [`Error`] if an address is invalid, if all nodes refuse the client permanently, or, unless
    /// [`Options::keep_trying`] is set, if one attempt per node has failed.
    pub async fn connect(url: &str, options: Options) -> Result<Self, Error> {
        let urls = std::iter::once(url).chain(options.also.iter().map(String::as_str));
        let nodes = urls.map(|url| {
            let node = url.parse::<Target>();
            let node = node.map_err(|reason| Error::Invalid(format!("{url}: {reason}")))?;
            Ok(node.trusting(&options.root_certificates))
        });
        let nodes = nodes.collect::<Result<_, Error>>()?;
        if options.user.is_none() && options.token.is_none() && !options.tokenless {
            let reason = "a client needs a user or a token, unless it is tokenless";
            return Err(Error::Invalid(reason.to_owned()));
        }
        let shared = Shared::start(nodes, options)?;
        let client = Self {
            _alive: Arc::new(shared.stop.clone().drop_guard()),
            shared,
        };
        // A client that was welcomed counts as connected even if it has ended since: `next` reports that end.
        let welcomed = client.shared.until(|machine| match &machine.end {
            _ if machine.welcomed => Some(Ok(())),
            end => end.clone().map(Err),
        });
        welcomed.await?;
        Ok(client)
    }

    /// Sends a message and waits for its receipt. `body` becomes JSON; a [`serde_json::value::RawValue`] is sent as is.
    ///
    /// Messages are sent in the order in which their futures are first polled. Dropping a future does not cancel its
    /// message. Do not await this in the loop that calls [`Client::next`]: the receipt arrives behind messages, which
    /// only that loop takes. Send from another task.
    ///
    /// # Errors
    /// [`SendError`]; [`SendError::is_definite`] tells whether the message may still have been delivered.
    pub async fn send(
        &self,
        to: &Recipient,
        body: &(impl Serialize + ?Sized),
        options: SendOptions,
    ) -> Result<Receipt, SendError> {
        self.start_send(to, body, options).await?.await
    }

    /// Sends a message and returns a future for its receipt, so that many can be in flight, in order.
    ///
    /// Waits while [`Options::outstanding_max`] requests have no receipt. At that limit, do not call this in the loop
    /// that calls [`Client::next`]: it would wait forever.
    ///
    /// # Errors
    /// [`SendError`]: nothing was sent.
    pub async fn start_send(
        &self,
        to: &Recipient,
        body: &(impl Serialize + ?Sized),
        options: SendOptions,
    ) -> Result<PendingReceipt, SendError> {
        let body = json_of(body)?;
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
            qos: stored.into(),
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
            if let (Recipient::Room(room), false) = (to, options.echo) {
                machine.sent_without_echo(room, &id);
            }
            Ok(())
        };
        let reply = self.request(send).await?;
        Ok(PendingReceipt { id, reply })
    }

    /// Replaces the body of the user's own message `target`, which was sent to `to`. It keeps its mentions;
    /// [`Change::Edit`] can replace them.
    ///
    /// # Errors
    /// See [`Client::change`].
    pub async fn edit(
        &self,
        to: &Recipient,
        target: &str,
        body: &(impl Serialize + ?Sized),
    ) -> Result<Receipt, SendError> {
        let (body, mentions) = (&*json_of(body)?, None);
        self.change(to, target, Change::Edit { body, mentions })
            .await
    }

    /// Deletes the user's own message `target`, which was sent to `to`.
    ///
    /// # Errors
    /// See [`Client::change`].
    pub async fn delete(&self, to: &Recipient, target: &str) -> Result<Receipt, SendError> {
        self.change(to, target, Change::Delete).await
    }

    /// Extends the user's own message `target`, which was sent with [`SendOptions::open`]. `done` closes it. The cluster
    /// closes an open message after [`SendOptions::timeout_s`] without an append.
    ///
    /// # Errors
    /// See [`Client::change`].
    pub async fn append(
        &self,
        to: &Recipient,
        target: &str,
        text: &str,
        done: bool,
    ) -> Result<Receipt, SendError> {
        self.change(to, target, Change::Append { text, done }).await
    }

    /// Stops the open message `target` of `author`. Whoever may send to the room may do so.
    ///
    /// # Errors
    /// See [`Client::change`].
    pub async fn cancel(
        &self,
        to: &Recipient,
        target: &str,
        author: &str,
    ) -> Result<Receipt, SendError> {
        self.change(to, target, Change::Cancel { author }).await
    }

    /// Puts the reaction `name` on the message `target` of `author`, or takes it off. Whoever may send to the room may do so.
    ///
    /// # Errors
    /// See [`Client::change`]. The code is `too_large` if the message has 20 other names, or 5 reactions of this user.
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

    /// Changes the user's own settings for a room. All its devices get [`Event::Prefs`]. The request is ordered and repeated
    /// like a [`Client::change`].
    ///
    /// # Errors
    /// [`SendError`]. The code is `not_allowed` if the user is no member, and `too_large` if the data would exceed 1 KiB.
    pub async fn prefs(&self, room: &str, patch: PrefsPatch<'_>) -> Result<Receipt, SendError> {
        let reply = self.query(RequestKind::Change, |id| {
            Request::Prefs { id, room, patch }.encode()
        });
        reply.await?.receipt().ok_or_else(unexpected_reply)
    }

    /// Changes the stored message with the id `target`, and waits for the receipt. A change is ordered with the client's
    /// messages, and is repeated after a reconnect as they are, but only within the nodes' `--dedupe-window`. After that it fails
    /// with `unknown`. The time in which the machine is suspended may not count. The advice of [`Client::send`] holds here, too.
    ///
    /// # Errors
    /// [`SendError`]. The code is `not_found` if there is no such message, and `closed` if it had to be open and is not.
    pub async fn change(
        &self,
        to: &Recipient,
        target: &str,
        change: Change<'_>,
    ) -> Result<Receipt, SendError> {
        let options = ChangeOptions::default();
        self.start_change(to, target, change, options).await?.await
    }

    /// Sends a change and returns a future for its receipt, like [`Client::start_send`].
    ///
    /// After an append has failed, the later ones to that message fail, too, also on later connections, until the failed
    /// ones are repeated with their ids and in their order. So the text has no holes.
    ///
    /// # Errors
    /// [`SendError`]: nothing was sent.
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
        let reply = self.request(send).await?;
        Ok(PendingReceipt { id, reply })
    }

    /// Returns a page of the rooms of which the user is a member: the first, or the one after `after`, the
    /// [`Conversations::next`] of the previous page. `limit` is 1 to 1,000, and the node may return fewer.
    ///
    /// # Errors
    /// [`SendError`]. The request is repeated after a reconnect.
    pub async fn rooms(&self, after: Option<&str>, limit: u32) -> Result<Conversations, SendError> {
        let reply = self.query(RequestKind::Other, |id| {
            Request::Rooms { id, after, limit }.encode()
        });
        reply.await?.page().ok_or_else(unexpected_reply)
    }

    /// Returns a page of the members of a room, like [`Client::rooms`].
    ///
    /// # Errors
    /// [`SendError`]. The request is repeated after a reconnect.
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

    /// Moves the member's read position in a room forward, to the position of a message.
    ///
    /// # Errors
    /// [`SendError`]. The request is repeated after a reconnect.
    pub async fn read(&self, room: &str, position: &Position) -> Result<(), SendError> {
        let reply = self.query(RequestKind::Other, |id| {
            Request::Read { id, room, position }.encode()
        });
        reply.await.map(drop)
    }

    /// Asks which of these users are online.
    ///
    /// # Errors
    /// [`SendError`]. The request is repeated after a reconnect.
    pub async fn presence(&self, users: &[&str]) -> Result<HashMap<String, bool>, SendError> {
        let reply = self.query(RequestKind::Other, |id| {
            Request::UserPresence { id, users }.encode()
        });
        reply.await?.online.ok_or_else(unexpected_reply)
    }

    /// Asks which members of a room are online. The user has to be one.
    ///
    /// # Errors
    /// [`SendError`]. The code is `too_large` for a room of more than 100 members. The request is repeated after a reconnect.
    pub async fn presence_of_members(
        &self,
        room: &str,
    ) -> Result<HashMap<String, bool>, SendError> {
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

    /// Joins a room. Messages sent to it from now on arrive as [`Event::Message`], with the `stream` `room:NAME`.
    ///
    /// The client stays in the room until [`Client::leave`]. After reconnects and moves it rejoins at its last
    /// position, so the program gets each stored message once. [`Event::RoomGap`] and [`Event::NotRejoined`] report when
    /// that is not possible. Joining a room that the client is already in has no effect.
    ///
    /// # Errors
    /// [`SendError`]. A failed join is not retried.
    pub async fn join(&self, room: &str) -> Result<Joined, SendError> {
        self.join_since(room, None).await
    }

    /// Joins a room and asks for the messages after `position`, as far as the cluster still has them
    /// ([`Joined::recovered`]). A position comes from a message of the room, from [`Joined::beginning`] or from
    /// [`Client::room_position`]. A client that is already in the room continues from `position`.
    ///
    /// # Errors
    /// See [`Client::join`].
    pub async fn join_since(
        &self,
        room: &str,
        position: impl Into<Option<&Position>>,
    ) -> Result<Joined, SendError> {
        let since = position.into();
        let reply = self.ask(|machine, id, caller| machine.join(id, room, since, caller));
        reply.await?.joined.ok_or_else(unexpected_reply)
    }

    /// Leaves a room. Queued messages of the room are dropped, and none arrive after the first poll of this future. If
    /// the request fails, messages may arrive again; repeat it.
    ///
    /// A member goes on getting the messages of its room, and none are dropped. Without [`Options::catch_up`] the client
    /// does not know its memberships, and drops them until the reply.
    ///
    /// # Errors
    /// [`SendError`].
    pub async fn leave(&self, room: &str) -> Result<(), SendError> {
        let reply = self.ask(|machine, id, caller| machine.leave(id, room, caller));
        reply.await.map(drop)
    }

    /// Returns the position of the last message of a room that the program has taken, or of the join, for
    /// [`Client::join_since`]. `None` if the client is not in the room, or has had no position since it joined one that was unavailable.
    pub fn room_position(&self, room: &str) -> Option<Position> {
        self.shared
            .with(|machine| machine.room_position(room).cloned())
    }

    /// Returns all users in a room, page by page. Those who join or leave meanwhile may or may not be included.
    ///
    /// # Errors
    /// [`SendError`].
    pub async fn presence_of_room(&self, room: &str) -> Result<Vec<String>, SendError> {
        let mut page = self.room_page(room, None).await?;
        let mut users = page.users;
        while let Some(last) = page.next {
            page = self.room_page(room, Some(&last)).await?;
            users.append(&mut page.users);
        }
        Ok(users)
    }

    /// Returns the number of users in a room and one page of them: the first, or the one after `after`, the
    /// [`RoomPage::next`] of the previous page.
    ///
    /// # Errors
    /// [`SendError`]. The request is repeated after a reconnect.
    pub async fn room_page(&self, room: &str, after: Option<&str>) -> Result<RoomPage, SendError> {
        let reply = self.query(RequestKind::Other, |id| {
            Request::RoomPresence { id, room, after }.encode()
        });
        reply.await?.page().ok_or_else(unexpected_reply)
    }

    /// Returns stored messages of a stream, `inbox` or `room:NAME`: the last ones before a position, or of all. `limit` is
    /// at most 1,000, and the node may return fewer.
    ///
    /// # Errors
    /// [`SendError`]. The request is repeated after a reconnect.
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

    /// Returns the page of a stream that has the message `target` of `author` in about its middle. If [`History::newer`] is
    /// true, read on with the page around its last message.
    ///
    /// # Errors
    /// [`SendError`]. The code is `not_found` if the user may see no such message. The request is repeated after a reconnect.
    pub async fn history_around(
        &self,
        stream: &str,
        target: &str,
        author: &str,
        limit: u32,
    ) -> Result<History, SendError> {
        let around = MessageName {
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

    /// Calls a method of the backend, or of the program that the node runs in. `argument` is serialized as JSON; a
    /// [`serde_json::value::RawValue`] is sent unchanged. Returns the result as JSON text.
    ///
    /// # Errors
    /// [`SendError`]. A call is never repeated; [`SendError::is_definite`] tells whether it may have been carried out.
    pub async fn call(
        &self,
        method: &str,
        argument: &(impl Serialize + ?Sized),
    ) -> Result<String, SendError> {
        let body = &*json_of(argument)?;
        let reply = self.query(RequestKind::AtMostOnce, |id| {
            Request::Call { id, method, body }.encode()
        });
        reply.await?.body.ok_or_else(unexpected_reply)
    }

    /// Sends the request that `encode` writes for a new id, and waits for its reply.
    async fn query(
        &self,
        kind: RequestKind,
        encode: impl FnOnce(&str) -> Vec<u8>,
    ) -> RequestResult {
        let ask = |machine: &mut Machine, id: &str, caller| {
            machine.request(now(), id, encode(id), kind, caller)
        };
        self.ask(ask).await
    }

    /// Lets `make` submit a request under a new id, and waits for its reply.
    async fn ask(
        &self,
        make: impl FnOnce(&mut Machine, &str, Caller) -> Result<(), SendError>,
    ) -> RequestResult {
        let id = random_id();
        let reply = self.request(|machine, caller| make(machine, &id, caller));
        settled(reply.await?.await)
    }

    /// Waits until another request is allowed, then passes it to the machine.
    async fn request(
        &self,
        make: impl FnOnce(&mut Machine, Caller) -> Result<(), SendError>,
    ) -> Result<oneshot::Receiver<RequestResult>, SendError> {
        let permit = Arc::clone(&self.shared.permits).acquire_owned().await;
        let permit = permit.expect("the semaphore is never closed");
        let (reply, received) = oneshot::channel();
        self.shared.with(|machine| make(machine, (reply, permit)))?;
        Ok(received)
    }

    /// Returns the next event, or `None` after the last one. If several tasks call this, each event goes to one of them.
    ///
    /// Call this continually: while [`Options::events_ahead`] events are waiting the client reads nothing, not even
    /// receipts. Dropping the future loses no event.
    pub async fn next(&self) -> Option<Event> {
        let take = |machine: &mut Machine| {
            let event = machine.take_event(now());
            (event.is_some() || machine.end.is_some()).then_some(event)
        };
        self.shared.until(take).await
    }

    /// Acknowledges the inbox up to this position, within 100 ms. Needed only if [`Options::auto_ack`] is off.
    pub fn ack(&self, position: Position) {
        self.shared.with(|machine| machine.ack(now(), position));
    }

    /// Returns the position of the last message that the program has taken. Store it, and pass it to the next client in
    /// [`Options::resume`]. `None` if the nodes keep no messages.
    pub fn position(&self) -> Option<Position> {
        self.shared.with(|machine| machine.position().cloned())
    }

    /// The counters of the client.
    pub fn stats(&self) -> Stats {
        self.shared.with(|machine| machine.stats)
    }

    /// Closes the client: rejects new requests, waits up to [`Options::close_timeout`] for receipts, acknowledges the
    /// messages that the program has taken, and closes the connection.
    ///
    /// Requests without a receipt then fail, with [`SendError::Unknown`] if they were written. Messages that arrive
    /// meanwhile stay in the inbox for the user's next connection. Events that were already queued can still be taken.
    pub async fn close(&self) {
        self.shared.with(|machine| machine.close(now()));
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }
}

/// Future for a receipt.
#[derive(Debug)]
#[must_use = "only the receipt tells whether the message was accepted"]
pub struct PendingReceipt {
    id: String,
    reply: oneshot::Receiver<RequestResult>,
}

impl PendingReceipt {
    /// Returns the message's id.
    pub fn id(&self) -> &str {
        &self.id
    }
}

impl Future for PendingReceipt {
    type Output = Result<Receipt, SendError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let reply = settled(ready!(Pin::new(&mut self.reply).poll(cx)))?;
        Poll::Ready(reply.receipt().ok_or_else(unexpected_reply))
    }
}

/// Unwraps the result of a request. The channel closes without a result only if the client was dropped.
fn settled(outcome: Result<RequestResult, oneshot::error::RecvError>) -> RequestResult {
    outcome.unwrap_or(Err(SendError::Unknown(Error::ByProgram)))
}

/// Error for a reply of the wrong type.
fn unexpected_reply() -> SendError {
    SendError::Failed(Box::new(Failure::new(None, &Arc::default())))
}

fn random_id() -> String {
    id_from(rand::random())
}

/// Returns the id that the program has chosen, or a random one.
fn checked_id(id: Option<String>) -> Result<String, SendError> {
    let id = Some(id.unwrap_or_else(random_id)).filter(|id| ID_BYTES.contains(&id.len()));
    id.ok_or(SendError::InvalidId)
}

fn json_of(body: &(impl Serialize + ?Sized)) -> Result<Box<RawValue>, SendError> {
    serde_json::value::to_raw_value(body).map_err(|error| SendError::Body(error.to_string()))
}
