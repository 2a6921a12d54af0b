//! Executes Centrifugo commands by translating them into [`BackendService`] calls.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{BACKEND_USER, StreamKey, UserId};
use ringpost_common::util::trace::TraceContext;
use ringpost_engine::service::{BackendService, ROOMS_MAX};
use ringpost_protocol::api::sessions::{NamePattern, Selection, SessionAction, SessionCommand};
use ringpost_protocol::api::user::Removal;
use ringpost_protocol::client::centrifugo::{HistoryReader, parse_channel};
use ringpost_protocol::client::presence::LIST_BYTES_MAX;
use ringpost_protocol::client::{Receipt, Recipient, SendRequest};
use serde::Serialize;

use super::error::ApiError;
use super::requests::{
    self, ChannelParams, Command, Publish, StreamPosition, Subscribe, Target, non_empty,
};
use super::results::{self, Empty, MethodResult, Published, Response, encoded};
use crate::Admin;

/// Maximum number of channels in a broadcast.
const CHANNELS_MAX: usize = 100_000;
/// Maximum number of a broadcast's messages that can be awaiting a receipt at once.
const BROADCAST_WINDOW: usize = 1024;
/// Approximate limit on the total size of one request's results. Further queries in the request
/// fail once it is exceeded.
const RESULT_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Approximate encoded size of a publication, excluding its variable-length fields.
const PUBLICATION_BYTES: usize = 64;

/// The state shared by all the commands in one HTTP request.
pub(super) struct Call<'a> {
    admin: &'a Admin,
    service: &'a BackendService,
    sender: UserId,
    trace: Option<TraceContext>,
    /// When the node read the request headers, measured from node startup.
    read_at: Duration,
    /// Total size of the query results so far, checked against [`RESULT_BYTES_MAX`].
    result_bytes: AtomicUsize,
    /// Set once the load shedder has rejected one of this request's messages.
    is_shed: AtomicBool,
}

impl<'a> Call<'a> {
    /// Creates the state for a request whose messages belong to `trace`.
    pub fn new(admin: &'a Admin, trace: Option<TraceContext>, read_at: Duration) -> Self {
        Self {
            admin,
            service: &admin.service,
            sender: UserId::new(BACKEND_USER).expect("the name is valid"),
            trace,
            read_at,
            result_bytes: AtomicUsize::new(0),
            is_shed: AtomicBool::new(false),
        }
    }

    /// Executes a command and waits for it to take effect.
    pub async fn execute(&self, command: Command<'_>) -> MethodResult {
        // Commands that are handled locally never block, so a large batch of them would otherwise
        // starve other tasks.
        tokio::task::coop::consume_budget().await;
        if command.is_query() {
            self.count_result_bytes(0)?;
        }
        let is_write = !command.is_query()
            && !matches!(command, Command::PresenceStats(_) | Command::Rejected(_));
        let result = self.dispatch(command);
        if is_write {
            self.service.unless_stale(self.read_at, result).await?
        } else {
            result.await
        }
    }

    /// Runs the method that `command` names. The future is boxed to keep a batch's queued commands
    /// small.
    fn dispatch<'c>(&'c self, command: Command<'c>) -> BoxFuture<'c, MethodResult> {
        let now_ms = self.admin.router.unix_ms();
        async move {
            match command {
                Command::Publish(params) => self.publish(&params).await,
                Command::Broadcast(params) => self.broadcast(&params).await,
                Command::Subscribe(target, params) => {
                    self.subscribe(&target, &params, now_ms).await
                }
                Command::Unsubscribe(target, params) => self.unsubscribe(&target, &params).await,
                Command::Disconnect(target, params) => {
                    let spared = params.spared()?;
                    let close = params.close()?;
                    let sessions = target.selection()?.map(|all| Selection { spared, ..all });
                    self.apply_to_sessions(sessions, SessionAction::Close(Some(close)))
                        .await
                }
                Command::Refresh(target, params) => {
                    self.apply_to_sessions(target.selection()?, params.action(now_ms)?)
                        .await
                }
                Command::Presence(params) => self.presence(&params).await,
                Command::PresenceStats(params) => self.presence_stats(&params).await,
                Command::History(params) => self.history(&params).await,
                Command::HistoryRemove(params) => {
                    let removal = Removal::AllIn(self.stream(params.channel.as_deref())?);
                    self.service
                        .remove(&removal, None)
                        .await
                        .map_err(no_response)?;
                    Ok(encoded(&Empty {}))
                }
                Command::Channels(params) => {
                    self.channels(non_empty(params.pattern.as_deref())).await
                }
                Command::Info => {
                    let reports = self.service.node_reports().await.map_err(no_response)?;
                    let nodes = reports
                        .iter()
                        .map(|(id, report)| results::Node::new(id, report))
                        .collect();
                    self.encode_and_count(&results::Info { nodes })
                }
                Command::Rejected(error) => Err(error),
            }
        }
        .boxed()
    }

    /// Checks a message with the load shedder.
    ///
    /// Once one message has been shed, so are all later messages in the batch. Otherwise they would
    /// be delivered ahead of its retry.
    fn admit(&self, message: &SendRequest<'_>, to: &[StreamKey]) -> Result<(), Rejection> {
        if self.is_shed.load(Ordering::Relaxed) {
            return Err(self.service.shed(to.len()));
        }
        self.service
            .admit_to_each(message, to)
            .inspect_err(|_| self.is_shed.store(true, Ordering::Relaxed))
    }

    async fn publish(&self, params: &Publish<'_>) -> MethodResult {
        let stream = self.stream(params.channel.as_deref())?;
        let message = params.message(self.admin.message_bytes_max)?;
        self.admit(&message, std::slice::from_ref(&stream))?;
        Ok(encoded(&self.send(stream, &message).await?))
    }

    async fn broadcast(&self, params: &Publish<'_>) -> MethodResult {
        let channels = params.channels.as_deref().unwrap_or_default();
        if channels.is_empty() {
            return Err(ApiError::BAD_REQUEST);
        }
        if channels.len() > CHANNELS_MAX {
            return Err(ApiError::LIMIT_EXCEEDED
                .because(format!("a broadcast is limited to {CHANNELS_MAX} channels")));
        }
        let message = &params.message(self.admin.message_bytes_max)?;
        let streams = channels
            .iter()
            .flat_map(|channel| self.stream(Some(channel)));
        self.admit(message, &streams.collect::<Vec<_>>())?;
        let responses = stream::iter(0..channels.len()).map(|index| async move {
            self.send(self.stream(Some(&channels[index]))?, message)
                .await
        });
        let responses = responses
            .buffered(BROADCAST_WINDOW)
            .map(Response::from)
            .collect()
            .await;
        Ok(encoded(&results::Broadcast { responses }))
    }

    /// Sends a message to a stream. Succeeds even if the stream has no subscribers.
    async fn send(&self, to: StreamKey, message: &SendRequest<'_>) -> Result<Published, ApiError> {
        let message = SendRequest {
            id: (&*message.id).into(),
            to: Recipient::Stream(to),
            body: (&*message.body).into(),
            meta: message.meta.clone(),
            ..*message
        };
        let sent = self
            .service
            .send_paced(&self.sender, &message, self.trace)
            .await;
        match sent.receipt {
            Receipt::Failed { code, message, .. } if code != ErrorCode::Offline => {
                Err(Rejection::new(code, message).into())
            }
            _ => Ok(sent.position.map_or_default(Published::from)),
        }
    }

    async fn subscribe(
        &self,
        target: &Target,
        params: &Subscribe<'_>,
        now_ms: u64,
    ) -> MethodResult {
        let sessions = target.selection()?;
        let room = match self.stream(params.channel.as_deref())? {
            StreamKey::Room(room) => room,
            StreamKey::Inbox(user) => {
                let is_own = sessions.is_none_or(|all| all.user == Some(user));
                // A session is always subscribed to its own inbox, so a plain subscribe is a no-op.
                if is_own && !params.has_options() {
                    return Ok(encoded(&Empty {}));
                }
                return Err(inbox_subscription_error());
            }
        };
        let subscription = params.subscription(room, now_ms, self.admin.message_bytes_max)?;
        self.apply_to_sessions(sessions, SessionAction::Subscribe(Box::new(subscription)))
            .await
    }

    async fn unsubscribe(&self, target: &Target, params: &ChannelParams) -> MethodResult {
        let stream = non_empty(params.channel.as_deref()).map(|name| self.stream(Some(name)));
        let room = match stream.transpose()? {
            None => None,
            Some(StreamKey::Room(room)) => Some(room),
            Some(StreamKey::Inbox(_)) => return Err(inbox_subscription_error()),
        };
        let nonce = rand::random();
        self.apply_to_sessions(
            target.selection()?,
            SessionAction::Unsubscribe { room, nonce },
        )
        .await
    }

    /// Applies `action` to the selected sessions. Succeeds even if no session matches.
    async fn apply_to_sessions(
        &self,
        sessions: Option<Selection>,
        action: SessionAction,
    ) -> MethodResult {
        if let Some(sessions) = sessions {
            let command = SessionCommand { sessions, action };
            match self.service.run_session_command(&command).await {
                Ok(_) => {}
                Err(ErrorCode::TooLarge) => {
                    let cause = "a connection is at its channel limit; all others were subscribed";
                    return Err(ApiError::LIMIT_EXCEEDED.because(cause));
                }
                Err(code) => return Err(no_response(code)),
            }
        }
        Ok(encoded(&Empty {}))
    }

    async fn presence(&self, params: &ChannelParams) -> MethodResult {
        let stream = self.stream(params.channel.as_deref())?;
        let found = self
            .service
            .clients(&stream, true)
            .await
            .map_err(no_response)?;
        if (found.entries.len() as u64) < found.clients {
            let cause =
                format!("the list exceeds {LIST_BYTES_MAX} bytes; use `presence_stats` for counts");
            return Err(ApiError::LIMIT_EXCEEDED.because(cause));
        }
        let clients = found.entries.iter().map(results::ClientInfo::from);
        let presence = clients.map(|info| (info.client.clone(), info)).collect();
        self.encode_and_count(&results::Presence { presence })
    }

    async fn presence_stats(&self, params: &ChannelParams) -> MethodResult {
        let stream = self.stream(params.channel.as_deref())?;
        let found = self
            .service
            .clients(&stream, false)
            .await
            .map_err(no_response)?;
        Ok(encoded(&results::PresenceStats {
            num_clients: found.clients,
            num_users: found.users,
        }))
    }

    /// Reads pages until it reaches the requested limit or the end of the stream.
    async fn history(&self, params: &requests::History) -> MethodResult {
        let stream = self.stream(params.channel.as_deref())?;
        let since = params.since.as_ref().map(StreamPosition::epoch_and_offset);
        let limit = u32::try_from(params.limit.unwrap_or_default()).unwrap_or(u32::MAX);
        let mut reader = HistoryReader::new(since, params.reverse == Some(true), limit)?;
        loop {
            let page = self.service.messages(&stream, reader.next_page());
            let page = page.await.map_err(no_response)?;
            let before = reader.bytes();
            let needs_more = reader.add(&page)?;
            self.count_result_bytes(
                reader.bytes() - before + PUBLICATION_BYTES * page.messages.len(),
            )?;
            if !needs_more {
                break;
            }
            tokio::task::yield_now().await;
        }
        let messages = reader.messages();
        let top = reader.top();
        Ok(encoded(&results::History {
            publications: messages
                .iter()
                .map(|stored| stored.view(&stream).into())
                .collect(),
            epoch: top.epoch.to_string(),
            offset: top.offset,
        }))
    }

    async fn channels(&self, pattern: Option<&str>) -> MethodResult {
        let pattern = pattern.map(NamePattern::new).transpose();
        let pattern = pattern.map_err(|error| ApiError::BAD_REQUEST.because(error))?;
        let rooms = self
            .service
            .rooms(pattern.as_ref())
            .await
            .map_err(|code| match code {
                ErrorCode::TooLarge => ApiError::LIMIT_EXCEEDED.because(format!(
                    "more than about {ROOMS_MAX} channels match; narrow the pattern"
                )),
                code => no_response(code),
            })?;
        let channels = rooms
            .iter()
            .map(|(room, &num_clients)| (room.as_str(), results::Channel { num_clients }));
        self.encode_and_count(&results::Channels {
            channels: channels.collect(),
        })
    }

    /// Maps a channel name to its stream. Fails if the access rules do not list a room's namespace.
    fn stream(&self, channel: Option<&str>) -> Result<StreamKey, ApiError> {
        let channel = non_empty(channel).ok_or(ApiError::BAD_REQUEST)?;
        let stream = parse_channel(channel)?;
        let rules = &self.admin.router.config.access;
        if stream.is_room() && !rules.load().knows_channel(channel) {
            return Err(ApiError::UNKNOWN_CHANNEL);
        }
        Ok(stream)
    }

    /// Encodes a query result and counts it toward [`RESULT_BYTES_MAX`].
    fn encode_and_count(&self, result: &impl Serialize) -> MethodResult {
        let result = encoded(result);
        self.count_result_bytes(result.get().len())?;
        Ok(result)
    }

    /// Adds `bytes` to the total result size, and fails if that exceeds [`RESULT_BYTES_MAX`].
    fn count_result_bytes(&self, bytes: usize) -> Result<(), ApiError> {
        if self.result_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > RESULT_BYTES_MAX {
            let cause = format!("the results exceed {RESULT_BYTES_MAX} bytes; request less data");
            return Err(ApiError::LIMIT_EXCEEDED.because(cause));
        }
        Ok(())
    }
}

/// Returns the error for a command that timed out waiting for another node.
fn no_response(code: ErrorCode) -> ApiError {
    let cause = "a node did not respond in time; retry the command";
    Rejection::new(code, cause).into()
}

fn inbox_subscription_error() -> ApiError {
    ApiError::NOT_AVAILABLE
        .because("a client is always subscribed to its own user, and to no other")
}
