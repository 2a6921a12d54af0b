//! Carries out commands, by way of the backend service.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::{BACKEND_USER, StreamKey, UserId};
use ringpost_base::util::trace::TraceContext;
use ringpost_protocol::api::sessions::{NamePattern, Selection, SessionAction, SessionOrder};
use ringpost_protocol::api::user::Removal;
use ringpost_protocol::client::centrifugo::{HistoryReader, stream_of};
use ringpost_protocol::client::presence::LIST_BYTES_MAX;
use ringpost_protocol::client::{Receipt, Recipient, SendRequest};
use serde::Serialize;

use super::error::ApiError;
use super::requests::{
    self, Command, OfChannel, Publish, StreamPosition, Subscribe, Target, given,
};
use super::results::{self, Empty, MethodResult, Published, Response, encoded};
use crate::admin::Admin;
use crate::service::{BackendService, ROOMS_MAX};

/// Maximum number of channels in a broadcast.
const CHANNELS_MAX: usize = 100_000;
/// Number of the messages of a broadcast that wait for their receipts at a time.
const BROADCAST_WINDOW: usize = 1024;
/// Approximate bound of the results of one call, in bytes. Queries fail above it.
const RESULT_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Approximate size of a publication in a result without its texts, in bytes.
const PUBLICATION_BYTES: usize = 64;

/// One HTTP request, with one or more commands.
pub(super) struct Call<'a> {
    admin: &'a Admin,
    service: &'a BackendService,
    sender: UserId,
    trace: Option<TraceContext>,
    /// When the node read the head of the request.
    read_at: Duration,
    /// Bytes that the queries of this call have read so far.
    result_bytes: AtomicUsize,
    /// A message of this call was refused because of overload.
    is_shed: AtomicBool,
}

impl<'a> Call<'a> {
    /// Begins a call. Its messages belong to `trace`.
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

    /// Carries out a command. It has taken effect on return.
    pub async fn execute(&self, command: Command<'_>) -> MethodResult {
        // Commands that this node answers alone never wait, and a batch of them must not hold up its other tasks.
        tokio::task::coop::consume_budget().await;
        if command.is_query() {
            self.count_result(0)?;
        }
        let is_change = !command.is_query()
            && !matches!(command, Command::PresenceStats(_) | Command::Rejected(_));
        let result = self.result_of(command);
        if is_change {
            self.service.unless_stale(self.read_at, result).await?
        } else {
            result.await
        }
    }

    /// The future is boxed, so that the waiting commands of a batch stay small.
    fn result_of<'c>(&'c self, command: Command<'c>) -> BoxFuture<'c, MethodResult> {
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
                    let (spared, close) = (params.spared()?, params.close()?);
                    let sessions = target.selection()?.map(|all| Selection { spared, ..all });
                    self.order(sessions, SessionAction::Close(Some(close)))
                        .await
                }
                Command::Refresh(target, params) => {
                    self.order(target.selection()?, params.action(now_ms)?)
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
                        .map_err(unanswered)?;
                    Ok(encoded(&Empty {}))
                }
                Command::Channels(params) => self.channels(given(params.pattern.as_deref())).await,
                Command::Info => {
                    let reports = self.service.node_reports().await.map_err(unanswered)?;
                    let nodes = reports
                        .iter()
                        .map(|(id, report)| results::Node::new(id, report))
                        .collect();
                    self.counted(&results::Info { nodes })
                }
                Command::Rejected(error) => Err(error),
            }
        }
        .boxed()
    }

    /// Refuses a message if there is overload, and then all later ones of the batch, which would overtake its repeat.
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
                .because(format!("a broadcast may have {CHANNELS_MAX} channels")));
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

    /// Sends a message to a stream. That nobody listens is no error.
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
            _ => Ok(sent.position.map(Published::from).unwrap_or_default()),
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
                let is_done = is_own && !params.has_options();
                return is_done.then(|| encoded(&Empty {})).ok_or_else(fixed_inbox);
            }
        };
        let terms = params.terms(room, now_ms, self.admin.message_bytes_max)?;
        self.order(sessions, SessionAction::Subscribe(Box::new(terms)))
            .await
    }

    async fn unsubscribe(&self, target: &Target, params: &OfChannel) -> MethodResult {
        let stream = given(params.channel.as_deref()).map(|name| self.stream(Some(name)));
        let room = match stream.transpose()? {
            None => None,
            Some(StreamKey::Room(room)) => Some(room),
            Some(StreamKey::Inbox(_)) => return Err(fixed_inbox()),
        };
        let nonce = rand::random();
        self.order(
            target.selection()?,
            SessionAction::Unsubscribe { room, nonce },
        )
        .await
    }

    /// Gives an order to sessions. That there are none is no error.
    async fn order(&self, sessions: Option<Selection>, action: SessionAction) -> MethodResult {
        if let Some(sessions) = sessions {
            match self.service.order(&SessionOrder { sessions, action }).await {
                Ok(_) => {}
                Err(ErrorCode::TooLarge) => {
                    let cause = "a connection has as many channels as it may have; all others are subscribed";
                    return Err(ApiError::LIMIT_EXCEEDED.because(cause));
                }
                Err(code) => return Err(unanswered(code)),
            }
        }
        Ok(encoded(&Empty {}))
    }

    async fn presence(&self, params: &OfChannel) -> MethodResult {
        let stream = self.stream(params.channel.as_deref())?;
        let found = self
            .service
            .clients(&stream, true)
            .await
            .map_err(unanswered)?;
        if (found.entries.len() as u64) < found.clients {
            let cause =
                format!("the list may have {LIST_BYTES_MAX} bytes; `presence_stats` counts all");
            return Err(ApiError::LIMIT_EXCEEDED.because(cause));
        }
        let clients = found.entries.iter().map(results::ClientInfo::from);
        let presence = clients.map(|info| (info.client.clone(), info)).collect();
        self.counted(&results::Presence { presence })
    }

    async fn presence_stats(&self, params: &OfChannel) -> MethodResult {
        let stream = self.stream(params.channel.as_deref())?;
        let found = self
            .service
            .clients(&stream, false)
            .await
            .map_err(unanswered)?;
        Ok(encoded(&results::PresenceStats {
            num_clients: found.clients,
            num_users: found.users,
        }))
    }

    /// Reads page after page, until the limit or the end of the stream.
    async fn history(&self, params: &requests::History) -> MethodResult {
        let stream = self.stream(params.channel.as_deref())?;
        let since = params.since.as_ref().map(StreamPosition::given);
        let limit = u32::try_from(params.limit.unwrap_or_default()).unwrap_or(u32::MAX);
        let mut reader = HistoryReader::new(since, params.reverse == Some(true), limit)?;
        loop {
            let page = self.service.messages(&stream, reader.next_page());
            let page = page.await.map_err(unanswered)?;
            let before = reader.bytes();
            let wants_more = reader.add(&page)?;
            self.count_result(reader.bytes() - before + PUBLICATION_BYTES * page.messages.len())?;
            if !wants_more {
                break;
            }
            tokio::task::yield_now().await;
        }
        let (all, top) = (reader.messages(), reader.top());
        Ok(encoded(&results::History {
            publications: all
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
                code => unanswered(code),
            })?;
        let channels = rooms
            .iter()
            .map(|(room, &num_clients)| (room.as_str(), results::Channel { num_clients }));
        self.counted(&results::Channels {
            channels: channels.collect(),
        })
    }

    /// Returns the stream of a channel that the rules know.
    fn stream(&self, channel: Option<&str>) -> Result<StreamKey, ApiError> {
        let channel = given(channel).ok_or(ApiError::BAD_REQUEST)?;
        let stream = stream_of(channel)?;
        if stream.is_room()
            && !self
                .admin
                .router
                .config
                .access
                .load()
                .knows_channel(channel)
        {
            return Err(ApiError::UNKNOWN_CHANNEL);
        }
        Ok(stream)
    }

    /// Encodes and counts the result of a query.
    fn counted(&self, result: &impl Serialize) -> MethodResult {
        let result = encoded(result);
        self.count_result(result.get().len()).map(|()| result)
    }

    /// Counts what a query has read. Fails if the call has read too much.
    fn count_result(&self, bytes: usize) -> Result<(), ApiError> {
        if self.result_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > RESULT_BYTES_MAX {
            let cause =
                format!("the results of one call may have {RESULT_BYTES_MAX} bytes; ask for less");
            return Err(ApiError::LIMIT_EXCEEDED.because(cause));
        }
        Ok(())
    }
}

/// Returns the error of a command that a node has not answered.
fn unanswered(code: ErrorCode) -> ApiError {
    let cause = "a node has not answered in time; repeat the command";
    Rejection::new(code, cause).into()
}

fn fixed_inbox() -> ApiError {
    ApiError::NOT_AVAILABLE
        .because("a client is always subscribed to its own user, and to no other")
}
