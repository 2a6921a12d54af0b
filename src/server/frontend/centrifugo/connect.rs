//! The `connect` command, which is the first one of a client and authenticates it.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use ringpost_base::config::Config;
use ringpost_base::error::{CloseCode, ErrorCode};
use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_chat::Resume;
use ringpost_messaging::auth::login::{
    LoginDetails, LoginHeaders, OptionError, Principal, TokenError,
};
use ringpost_protocol::client::JoinRoom;
use ringpost_protocol::client::centrifugo::{channel_of, stream_of};
use ringpost_protocol::websocket::frame::FrameLimits;

use super::client::{Client, NewClient};
use super::format::Format;
use super::greeting::Greeting;
use super::inbox::Inbox;
use super::library::Library;
use super::messages::{
    BAD_REQUEST, CHANNEL_LIMIT, CONNECTION_EXPIRED, INVALID_TOKEN, STALE, rejected, token_expired,
};
use super::positions::{POSITIONS_BYTES_MAX, PositionBudget, StaleRooms, recovers_from};
use super::proto::{Command, ConnectRequest, SubscribeRequest};
use super::subscriptions::Subscriptions;
use crate::frontend::admitted::Admitted;
use crate::frontend::authenticate::{AuthError, Authenticated, Credentials};
use crate::frontend::driver::NewSession;
use crate::frontend::login::{Login, NoFirstMessage};
use crate::frontend::unfinished::{EVICTED, UnfinishedRequest};
use crate::router::{Recovery, SessionConfig};

/// What the HTTP request has told of a client that has not sent `connect` yet.
pub(super) struct Handshake {
    format: Format,
    /// The user in the URL. Believed only if the node takes no tokens.
    user: Option<UserId>,
    /// The name under which a client without a WebSocket sends its commands to the session. Empty on a WebSocket.
    session_name: String,
    headers: LoginHeaders,
}

/// Why the claims `channels`, `subs` and `info` cannot be honoured. The client gets the text, which quotes nothing of the token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ClaimError {
    #[error("the token's channels must be a list of strings")]
    Malformed,
    #[error("the token's channels or subs have a name that no channel can have")]
    Name,
    #[error("the token's channels or subs name the inbox of another user")]
    OtherInbox,
    #[error("the token names more than {0} channels (--max-rooms-per-session)")]
    TooMany(usize),
    #[error(transparent)]
    Option(OptionError),
}

impl ClaimError {
    /// Returns the code with which the connection ends.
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
        let (server, bytes) = (&admitted.server, first.len());
        let command = self.format.next_command(&mut first).and_then(Result::ok);
        let Some((id, connect)) = command.and_then(only_connect) else {
            return Err(self.close(BAD_REQUEST, "the first command must be connect"));
        };
        if bytes_without_subs(&connect) + first.len() > server.frames.message_bytes_max {
            return Err(self.close(CloseCode::TooBig.number(), "message too large"));
        }
        // While the login waits, the node holds the message as it was read, as it was parsed, and in the question to the
        // backend. The client is not authenticated yet, so that counts against the budget for such clients.
        let held = 4 * bytes + connect.subs.len() * size_of::<SubscribeRequest>();
        let mut headers = self.headers.clone();
        headers.emulate(&server.config.users.login_client_headers, &connect.headers);
        let credentials = Credentials {
            user: self.user.as_ref(),
            ticket: None,
            token: Some(&*connect.token).filter(|token| !token.is_empty()),
            headers: &headers,
            introduction: LoginDetails {
                data: &connect.data,
                name: &connect.name,
                version: &connect.version,
            },
        };
        let login = async {
            let authenticated = admitted.authenticate(credentials).await?;
            let slot = admitted
                .take_slot(&authenticated.principal.user)
                .await
                .map_err(AuthError::Unavailable)?;
            Ok((authenticated, slot))
        };
        let authenticated = UnfinishedRequest::new(admitted).wait(held, login).await;
        let authenticated = authenticated.unwrap_or(Err(AuthError::Unavailable(EVICTED)));
        let (Authenticated { principal, data }, slot) =
            authenticated.map_err(|error| self.rejection(id, &error))?;
        let resume = match inbox_position(&connect, &principal.user) {
            None => Resume::Unread,
            // The position is not one of ours, so the client comes from Centrifugo. During a migration the backends send to
            // both servers, and the client has had these messages from the other one.
            Some(Resume::Unknown) => Resume::Now,
            Some(resume) => resume,
        };
        let (client, room_positions) = self
            .new_client(id, &connect, &principal, data.as_deref(), &server.config)
            .map_err(|error| self.close(error.code(), &error.to_string()))?;
        let (clock, access) = (server.router.clock(), &server.router.config.access);
        let client = Client::new(client, clock.clone(), Arc::clone(access));
        let config = SessionConfig {
            principal,
            onward: Box::default(),
            resume,
            is_raw: false,
            sees_clients: true,
            needs_subscriptions: true,
            // These clients do not follow redirects.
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

    fn reject(&self, failure: NoFirstMessage) -> Bytes {
        match failure {
            NoFirstMessage::TimedOut => self.close(STALE, "no connect command in time"),
            NoFirstMessage::Flooded => self.close(BAD_REQUEST, "no connect command"),
            NoFirstMessage::Closed(code, reason) => self.close(code.number(), reason),
        }
    }
}

impl Handshake {
    /// Takes what an HTTP request has said. `session_name` is empty on a WebSocket.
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

    /// Returns the last bytes for a client whose `connect` command `id` has not authenticated it.
    fn rejection(&self, id: u32, error: &AuthError) -> Bytes {
        let reason = error.to_string();
        let (reply, code) = match error {
            AuthError::Token(TokenError::Expired) => {
                (token_expired(id, "token expired"), CONNECTION_EXPIRED)
            }
            // The issuer's clock is ahead. The client comes back with another token.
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

    /// Prepares the client that the `connect` command `id` has authenticated. Also returns its positions in rooms that may be
    /// conversations. `login_data` is JSON from the backend that has logged the client in.
    pub fn new_client(
        &self,
        id: u32,
        connect: &ConnectRequest,
        principal: &Principal,
        login_data: Option<&str>,
        config: &Config,
    ) -> Result<(NewClient, Vec<(RoomName, Resume)>), ClaimError> {
        let (user, library) = (&principal.user, Library::named(&connect.name));
        let rooms = token_rooms(principal, config.room.per_session_max)?;
        let positions = conversation_positions(connect, user, &rooms, config.room.per_user_max);
        let stale_rooms = if library.forgets_unlisted_channels {
            StaleRooms::default()
        } else {
            StaleRooms::new(positions.iter().map(|(room, _)| room))
        };
        let budget = PositionBudget::new(self.format, config.limits.header_bytes_max);
        let options = principal.claims.iter().flat_map(|claims| claims.subs());
        let joins = rooms.into_iter().map(|room| {
            let since = connect.subs.get(room.as_str()).and_then(recovers_from);
            JoinRoom::new(room, since)
        });
        let client = NewClient {
            format: self.format,
            library,
            user: user.clone(),
            connect_id: id,
            token_rooms: joins.collect(),
            greeting: Greeting::new(self.session_name.clone(), login_data, options.collect()),
            inbox: Inbox::new(inbox_position(connect, user)),
            subscriptions: Subscriptions::new(budget, stale_rooms),
        };
        Ok((client, positions))
    }

    /// Logs a refusal, and returns its last bytes.
    fn close(&self, code: u16, reason: &str) -> Bytes {
        tracing::debug!(code, reason, "refused");
        self.format.close(Some(code), reason)
    }
}

/// Returns the limits of the message with the `connect` command. Only its `subs` may exceed those of all `others`.
pub(super) fn connect_limits(others: &FrameLimits) -> FrameLimits {
    FrameLimits {
        message_bytes_max: others.message_bytes_max + POSITIONS_BYTES_MAX,
        ..*others
    }
}

/// Returns the id and the request of a `connect` command, unless the command also has another method. The session reads the
/// command again, and would carry out that method although the command has had larger limits, or has come in a URL.
pub(super) fn only_connect(mut command: Command) -> Option<(u32, Box<ConnectRequest>)> {
    let (id, connect) = (std::mem::take(&mut command.id), command.connect.take()?);
    (command == Command::default()).then_some((id, connect))
}

/// Returns the size of the texts in a `connect` command, other than `subs`, in bytes.
fn bytes_without_subs(connect: &ConnectRequest) -> usize {
    let headers = connect
        .headers
        .iter()
        .map(|(name, value)| name.len() + value.len());
    let texts =
        connect.token.len() + connect.data.len() + connect.name.len() + connect.version.len();
    texts + headers.sum::<usize>()
}

/// Returns the rooms in the claims `channels` and `subs`. They may also name the user's own inbox, which it has anyway.
/// Fails if any claim for this protocol cannot be honoured.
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
        match stream_of(name).map_err(|_| ClaimError::Name)? {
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

/// Returns the positions of a client in rooms that its token does not name. These may be conversations, of which a user
/// has at most `max`, and an anonymous one none.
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
    let all = connect
        .subs
        .iter()
        .filter_map(|(channel, subscription)| match stream_of(channel) {
            Ok(StreamKey::Room(room)) if !token_rooms.contains(&room) => {
                Some((room, recovers_from(subscription)?))
            }
            _ => None,
        });
    all.take(max).collect()
}

/// Returns where a client continues in the inbox of its user, if it has a position.
fn inbox_position(connect: &ConnectRequest, user: &UserId) -> Option<Resume> {
    recovers_from(connect.subs.get(&channel_of(&StreamKey::from(user)))?)
}
