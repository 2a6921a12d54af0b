//! Handles `connect`, the first command on every connection, which authenticates the client.
//!
//! 1. Check that the first command is a `connect` of acceptable size.
//! 2. Authenticate the client, activate its passive conversations, and wait for a login *slot*,
//!    which limits concurrent logins.
//! 3. Collect the rooms listed in the token, and the positions in the command's `subs` field, which
//!    maps each channel to where the client left off.
//! 4. Return the session's configuration and a `Client`, which sends the reply later.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ringpost_chat::Resume;
use ringpost_common::config::Config;
use ringpost_common::error::{CloseCode, ErrorCode};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_engine::router::{Recovery, Router, SessionConfig};
use ringpost_frontend::admitted::Admitted;
use ringpost_frontend::authenticate::{AuthError, Authenticated, Credentials};
use ringpost_frontend::driver::NewSession;
use ringpost_frontend::login::{FirstMessageError, Login};
use ringpost_frontend::unfinished::{EVICTED, UnfinishedRequest};
use ringpost_messaging::auth::login::{
    LoginDetails, LoginHeaders, OptionError, Principal, TokenError,
};
use ringpost_messaging::conversations::passive;
use ringpost_messaging::subsystem::Caller;
use ringpost_protocol::client::JoinRoom;
use ringpost_protocol::client::centrifugo::proto::{Command, ConnectRequest, SubscribeRequest};
use ringpost_protocol::client::centrifugo::{channel_name, parse_channel};
use ringpost_protocol::websocket::frame::FrameLimits;
use tokio::sync::oneshot;

use super::client::{Client, NewClient};
use super::format::Format;
use super::greeting::Greeting;
use super::inbox::Inbox;
use super::messages::{
    BAD_REQUEST, CHANNEL_LIMIT, CONNECTION_EXPIRED, INVALID_TOKEN, STALE, rejected, token_expired,
};
use super::positions::{POSITIONS_BYTES_MAX, PositionBudget, StaleRooms, recovers_from};
use super::sdk::Sdk;
use super::subscriptions::Subscriptions;

/// Maximum time that a login waits for its passive conversations. The client is subscribed to any
/// that take longer as soon as they are active.
const ACTIVATION_WAIT: Duration = Duration::from_secs(1);

/// Details from the HTTP request, kept until the client sends `connect`.
pub(super) struct Handshake {
    format: Format,
    /// The user named in the URL, which is trusted only when tokens are disabled.
    user: Option<UserId>,
    /// The name that a client on an HTTP transport uses to address commands to its session. Empty
    /// for WebSockets.
    session_name: String,
    headers: LoginHeaders,
}

/// A problem with the token's `channels`, `subs` or `info` claim. The message is sent to the
/// client, and never quotes the token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ClaimError {
    #[error("the token's channels must be a list of strings")]
    Malformed,
    #[error("the token's channels or subs contain an invalid channel name")]
    Name,
    #[error("the token's channels or subs include another user's inbox")]
    OtherInbox,
    #[error("the token lists more than {0} channels (--max-rooms-per-session)")]
    TooMany(usize),
    #[error(transparent)]
    Option(OptionError),
}

impl ClaimError {
    /// Returns the disconnect code for this error.
    pub fn code(self) -> u16 {
        match self {
            Self::Malformed | Self::Name | Self::OtherInbox | Self::Option(_) => INVALID_TOKEN,
            Self::TooMany(_) => CHANNEL_LIMIT,
        }
    }
}

#[async_trait::async_trait]
impl Login for Handshake {
    async fn accept(&self, admitted: &Admitted, mut first: Bytes) -> Result<NewSession, Bytes> {
        let server = &admitted.server;
        let bytes = first.len();
        let command = self.format.next_command(&mut first).and_then(Result::ok);
        let Some((id, connect)) = command.and_then(only_connect) else {
            return Err(self.close(BAD_REQUEST, "the first command must be connect"));
        };
        if bytes_without_subs(&connect) + first.len() > server.frames.message_bytes_max {
            return Err(self.close(CloseCode::TooBig.number(), "message too large"));
        }
        // During the login, the node holds the message in raw form, in parsed form and in the login
        // callback request. The client is not authenticated yet, so all of that counts against the
        // pre-auth budget.
        let held = 4 * bytes + connect.subs.len() * size_of::<SubscribeRequest>();
        let mut headers = self.headers.clone();
        headers.emulate(&server.config.users.login_client_headers, &connect.headers);
        let credentials = Credentials {
            user: self.user.as_ref(),
            ticket: None,
            token: Some(&*connect.token).filter(|token| !token.is_empty()),
            headers: &headers,
            details: LoginDetails {
                data: &connect.data,
                name: &connect.name,
                version: &connect.version,
            },
        };
        let login = async {
            let authenticated = admitted.authenticate(credentials).await?;
            activate_conversations(&server.router, &connect, &authenticated.principal.user).await;
            let slot = admitted
                .take_slot(&authenticated.principal.user)
                .await
                .map_err(AuthError::Unavailable)?;
            Ok((authenticated, slot))
        };
        // Run the login. If it is evicted from the budget, tell the client to try again.
        let authenticated = UnfinishedRequest::new(admitted).wait(held, login).await;
        let authenticated = authenticated.unwrap_or(Err(AuthError::Unavailable(EVICTED)));
        let (Authenticated { principal, data }, slot) =
            authenticated.map_err(|error| self.rejection(id, &error))?;
        // Decide where delivery from the inbox starts.
        let resume = match inbox_position(&connect, &principal.user) {
            // A client that is migrating from Centrifugo has a position that Ringpost did not issue.
            None | Some(Resume::Unknown) => Resume::Unread,
            Some(resume) => resume,
        };
        // Build the protocol state and the session's configuration.
        let (client, room_positions) = self
            .new_client(id, &connect, &principal, data.as_deref(), &server.config)
            .map_err(|error| self.close(error.code(), &error.to_string()))?;
        let clock = server.router.clock();
        let access = &server.router.config.access;
        let client = Client::new(client, clock.clone(), Arc::clone(access));
        let config = SessionConfig {
            principal,
            onward: Box::default(),
            resume,
            sees_clients: true,
            needs_subscriptions: true,
            // Centrifugo clients cannot follow redirects.
            may_move: false,
            room_positions,
            recovery: Recovery::AllOrNothing,
        };
        let protocol = Box::new(client);
        Ok(NewSession {
            config,
            protocol,
            protocol_name: self.format.protocol_name(),
            slot,
        })
    }

    fn first_limits(&self, others: &FrameLimits) -> FrameLimits {
        connect_limits(others)
    }

    fn reject(&self, failure: FirstMessageError) -> Bytes {
        match failure {
            FirstMessageError::TimedOut => self.close(STALE, "no connect command in time"),
            FirstMessageError::Flooded => self.close(BAD_REQUEST, "no connect command"),
            FirstMessageError::Closed(code, reason) => self.close(code.number(), reason),
        }
    }
}

impl Handshake {
    /// Creates a handshake from the HTTP request's details. `session_name` is empty for WebSockets.
    pub fn new(
        format: Format,
        user: Option<UserId>,
        session_name: String,
        headers: LoginHeaders,
    ) -> Self {
        Self {
            format,
            user,
            session_name,
            headers,
        }
    }

    /// Encodes the final bytes for a client whose `connect` command `id` failed authentication.
    fn rejection(&self, id: u32, error: &AuthError) -> Bytes {
        let reason = error.to_string();
        let (reply, code) = match error {
            AuthError::Token(TokenError::Expired) => {
                (token_expired(id, "token expired"), CONNECTION_EXPIRED)
            }
            // The issuer's clock is ahead of ours. Make the client retry with a new token.
            AuthError::Token(TokenError::NotYet) => {
                (token_expired(id, &reason), CONNECTION_EXPIRED)
            }
            _ if error.is_temporary() => (
                rejected(id, ErrorCode::Unreachable, &reason),
                CloseCode::TryLater.number(),
            ),
            AuthError::Data => return self.close(BAD_REQUEST, &reason),
            _ => return self.close(INVALID_TOKEN, &reason),
        };
        [self.format.encode([reply]), self.close(code, &reason)]
            .concat()
            .into()
    }

    /// Builds the initial state for a client authenticated by the `connect` command `id`. Also
    /// returns the client's positions in rooms that may be conversations.
    ///
    /// `login_data` is the JSON returned by the backend's login callback, if any.
    pub fn new_client(
        &self,
        id: u32,
        connect: &ConnectRequest,
        principal: &Principal,
        login_data: Option<&str>,
        config: &Config,
    ) -> Result<(NewClient, Vec<(RoomName, Resume)>), ClaimError> {
        let user = &principal.user;
        let sdk = Sdk::from_name(&connect.name);
        let rooms = token_rooms(principal, config.room.per_session_max)?;
        let positions = conversation_positions(connect, user, &rooms, config.room.per_user_max);
        let stale_rooms = if sdk.forgets_unlisted_channels {
            StaleRooms::default()
        } else {
            StaleRooms::new(positions.iter().map(|(room, _)| room))
        };
        let budget = PositionBudget::new(self.format, config.connections.header_bytes_max);
        let options = principal.claims.iter().flat_map(|claims| claims.subs());
        let joins = rooms.into_iter().map(|room| {
            let since = connect.subs.get(room.as_str()).and_then(recovers_from);
            JoinRoom::new(room, since)
        });
        let client = NewClient {
            format: self.format,
            sdk,
            user: user.clone(),
            connect_id: id,
            token_rooms: joins.collect(),
            greeting: Greeting::new(self.session_name.clone(), login_data, options.collect()),
            inbox: Inbox::new(inbox_position(connect, user)),
            subscriptions: Subscriptions::new(budget, stale_rooms),
        };
        Ok((client, positions))
    }

    /// Logs a rejection, and encodes the message that closes the connection.
    fn close(&self, code: u16, reason: &str) -> Bytes {
        tracing::debug!(code, reason, "rejected a connection");
        self.format.close(Some(code), reason)
    }
}

/// Activates the user's most recent conversations, and those that the client has a position in. The
/// session then finds them in the user's room index, and is subscribed to them like to any other.
async fn activate_conversations(router: &Router, connect: &ConnectRequest, user: &UserId) {
    if !router.config.has_archive() || user.is_anonymous() {
        return;
    }
    let positions =
        conversation_positions(connect, user, &[], router.config.node.room.per_user_max);
    let named = positions.into_iter().map(|(room, _)| room).collect();
    let (done, finished) = oneshot::channel();
    let done = Caller::new(move |()| _ = done.send(()));
    router.run_workflow(passive::activate_recent(user.clone(), named, done), None);
    _ = tokio::time::timeout(ACTIVATION_WAIT, finished).await;
}

/// Returns the limits for the message that contains `connect`. The extra allowance over `others` is
/// reserved for its `subs` field.
pub(super) fn connect_limits(others: &FrameLimits) -> FrameLimits {
    FrameLimits {
        message_bytes_max: others.message_bytes_max + POSITIONS_BYTES_MAX,
        ..*others
    }
}

/// Extracts the ID and request from a `connect` command. Returns `None` if the command also sets
/// another method.
///
/// The session rereads this command, and would otherwise execute the other method even though it
/// was subject to larger limits or arrived in a URL.
pub(super) fn only_connect(mut command: Command) -> Option<(u32, Box<ConnectRequest>)> {
    let id = std::mem::take(&mut command.id);
    let connect = command.connect.take()?;
    (command == Command::default()).then_some((id, connect))
}

/// Returns the total size in bytes of a `connect` command's strings, excluding `subs`.
fn bytes_without_subs(connect: &ConnectRequest) -> usize {
    let headers = connect
        .headers
        .iter()
        .map(|(name, value)| name.len() + value.len());
    let texts =
        connect.token.len() + connect.data.len() + connect.name.len() + connect.version.len();
    texts + headers.sum::<usize>()
}

/// Returns the rooms listed in the `channels` and `subs` claims, or an error if any Centrifugo
/// claim is invalid. The user's own inbox may be listed too, and is skipped because the client is
/// always subscribed to it.
pub(super) fn token_rooms(
    principal: &Principal,
    rooms_max: usize,
) -> Result<Vec<RoomName>, ClaimError> {
    let Some(claims) = &principal.claims else {
        return Ok(Vec::new());
    };
    if claims.has_malformed_channels {
        return Err(ClaimError::Malformed);
    }
    if let Some(error) = claims.option_error {
        return Err(ClaimError::Option(error));
    }
    let mut rooms = Vec::new();
    for name in &claims.channels {
        match parse_channel(name).map_err(|_| ClaimError::Name)? {
            StreamKey::Room(room) => rooms.push(room),
            StreamKey::Inbox(user) if user == principal.user => {}
            StreamKey::Inbox(_) => return Err(ClaimError::OtherInbox),
        }
    }
    if rooms.len() > rooms_max {
        return Err(ClaimError::TooMany(rooms_max));
    }
    Ok(rooms)
}

/// Returns the client's positions in rooms that are not listed in its token, and may therefore be
/// conversations. A user has at most `max` conversations, and an anonymous user has none.
pub(super) fn conversation_positions(
    connect: &ConnectRequest,
    user: &UserId,
    token_rooms: &[RoomName],
    max: usize,
) -> Vec<(RoomName, Resume)> {
    if user.is_anonymous() {
        return Vec::new();
    }
    let token_rooms: HashSet<_> = token_rooms.iter().collect();
    let positions =
        connect
            .subs
            .iter()
            .filter_map(|(channel, subscription)| match parse_channel(channel) {
                Ok(StreamKey::Room(room)) if !token_rooms.contains(&room) => {
                    Some((room, recovers_from(subscription)?))
                }
                _ => None,
            });
    positions.take(max).collect()
}

/// Returns the position from which the client wants to resume its inbox, if it sent one.
fn inbox_position(connect: &ConnectRequest, user: &UserId) -> Option<Resume> {
    recovers_from(connect.subs.get(&channel_name(&StreamKey::from(user)))?)
}
