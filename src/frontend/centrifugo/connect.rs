//! The `connect` command, which is the first one of a client and authenticates it.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::client::{Client, Phase};
use super::format::Format;
use super::history::Readings;
use super::inbox::Inbox;
use super::messages::{
    BAD_REQUEST, CHANNEL_LIMIT, CONNECTION_EXPIRED, INVALID_TOKEN, STALE, refused, token_expired,
};
use super::pause::is_library;
use super::positions::{
    Leftovers, Moves, POSITIONS_BYTES_MAX, PositionSpace, recovers_from, takes_positions,
};
use super::proto::{Command, ConnectRequest, SubscribeRequest};
use crate::auth::login::{Introduction, LoginHeaders, OptionError, Principal, TokenError};
use crate::error::{CloseCode, ErrorCode};
use crate::frontend::admitted::Admitted;
use crate::frontend::authenticate::{AuthError, Authenticated, Credentials};
use crate::frontend::driver::NewSession;
use crate::frontend::login::{Login, NoLogin};
use crate::frontend::unfinished::{EVICTED, Unfinished};
use crate::id::{RoomName, SessionId, StreamKey, UserId};
use crate::protocol::JoinRoom;
use crate::protocol::centrifugo::{channel_of, stream_of};
use crate::router::{Recovery, SessionConfig};
use crate::runtime::clock::NodeClock;
use crate::runtime::random;
use crate::store::Resume;
use crate::websocket::frame::FrameLimits;

/// What the handshake has told of a client that has not sent `connect` yet.
pub(super) struct Opening {
    pub format: Format,
    /// The user in the URL. Believed only if the node takes no tokens.
    pub user: Option<UserId>,
    /// Names the session for commands that come in other requests. Empty on a WebSocket.
    pub session: String,
    pub headers: LoginHeaders,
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
impl Login for Opening {
    async fn accept(&self, admitted: &Admitted, mut first: Bytes) -> Result<NewSession, Bytes> {
        let (server, bytes) = (&admitted.server, first.len());
        let command = self.format.next_command(&mut first).and_then(Result::ok);
        let Some((id, connect)) = command.and_then(only_connect) else {
            return Err(self.close(BAD_REQUEST, "the first command must be connect"));
        };
        if bytes_without_subs(&connect) + first.len() > server.frames.message_bytes_max {
            return Err(self.close(CloseCode::TooBig.number(), "message too large"));
        }
        // The node holds the message as it was read and as it was parsed, and the question to the backend.
        let held = 4 * bytes + connect.subs.len() * size_of::<SubscribeRequest>();
        let mut headers = self.headers.clone();
        headers.emulate(&server.config.users.login_client_headers, &connect.headers);
        let credentials = Credentials {
            user: self.user.as_ref(),
            ticket: None,
            token: Some(&*connect.token).filter(|token| !token.is_empty()),
            headers: &headers,
            introduction: Introduction {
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
        let authenticated = Unfinished::new(admitted).wait(held, login).await;
        let authenticated = authenticated.unwrap_or(Err(AuthError::Unavailable(EVICTED)));
        let (Authenticated { principal, data }, slot) =
            authenticated.map_err(|error| self.refusal(id, &error))?;
        let resume = match inbox_position(&connect, &principal.user) {
            None => Resume::Unread,
            // The client comes from another server, which has delivered what the backends sent to both.
            Some(Resume::Unknown) => Resume::Now,
            Some(resume) => resume,
        };
        let rooms = claimed_rooms(&principal, server.config.room.per_session_max)
            .map_err(|error| self.close(error.code(), &error.to_string()))?;
        let per_user_max = server.config.room.per_user_max;
        let room_positions = room_positions(&connect, &principal.user, &rooms, per_user_max);
        let clock = server.router.clock().clone();
        let mut client = self.client(id, &connect, &principal, rooms, clock);
        client.position_space =
            PositionSpace::new(self.format, server.config.limits.header_bytes_max);
        client.leftovers =
            Leftovers::new(&connect.name, room_positions.iter().map(|(room, _)| room));
        client.access = Arc::clone(&server.router.config.access);
        if let Phase::Connecting {
            data: for_client, ..
        } = &mut client.phase
        {
            *for_client = data;
        }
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

    fn refuse(&self, failure: NoLogin) -> Bytes {
        match failure {
            NoLogin::TimedOut => self.close(STALE, "no connect command in time"),
            NoLogin::Flooded => self.close(BAD_REQUEST, "no connect command"),
            NoLogin::Closed(code, reason) => self.close(code.number(), reason),
        }
    }
}

impl Opening {
    /// Returns the last bytes for a client whose `connect` command `id` has not authenticated it.
    fn refusal(&self, id: u32, error: &AuthError) -> Bytes {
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
                refused(id, ErrorCode::Unreachable, &reason),
                CloseCode::TryLater.number(),
            ),
            AuthError::Data => return self.close(BAD_REQUEST, &reason),
            _ => return self.close(INVALID_TOKEN, &reason),
        };
        [self.format.encode([reply]), self.close(code, &reason)]
            .concat()
            .into()
    }

    /// Returns the client after the `connect` command `id`. It gets the `rooms` of its token without asking for them, from
    /// the positions in the command.
    pub fn client(
        &self,
        id: u32,
        connect: &ConnectRequest,
        principal: &Principal,
        rooms: Vec<RoomName>,
        clock: NodeClock,
    ) -> Client {
        let rooms = rooms.into_iter().map(|room| {
            let since = connect.subs.get(room.as_str()).and_then(recovers_from);
            JoinRoom::new(room, since)
        });
        let rooms: Vec<_> = rooms.collect();
        let mut client = Client {
            format: self.format,
            user: principal.user.clone(),
            clock,
            access: Arc::default(),
            connect_id: id,
            has_read_connect: false,
            phase: Phase::Connecting {
                session: self.session.clone(),
                data: None,
            },
            id: SessionId(0),
            own_requests: VecDeque::new(),
            first_options: (principal.claims.iter().flat_map(|it| it.subs())).collect(),
            rooms: HashMap::new(),
            joining: HashMap::new(),
            claimed: Box::default(),
            takes_positions: takes_positions(&connect.name),
            is_library: is_library(&connect.name),
            pause: None,
            moves: Moves::default(),
            leftovers: Leftovers::default(),
            position_space: PositionSpace::new(self.format, usize::MAX),
            followed: Vec::new(),
            deferred: Vec::new(),
            readings: Readings::default(),
            inbox: Inbox::new(inbox_position(connect, &principal.user)),
            nonce: random::bits(),
            unnumbered: 0,
        };
        client.join_at_connect(rooms);
        client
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

/// Returns the id and the request of a `connect` command that has no other method. The session would carry out that method,
/// although the command has had larger limits, or has come in a URL.
pub(super) fn only_connect(mut command: Command) -> Option<(u32, Box<ConnectRequest>)> {
    let (id, connect) = (std::mem::take(&mut command.id), command.connect.take()?);
    (command == Command::default()).then_some((id, connect))
}

/// Returns the size of the texts in a `connect` command other than `subs`, in bytes.
fn bytes_without_subs(it: &ConnectRequest) -> usize {
    let headers = it
        .headers
        .iter()
        .map(|(name, value)| name.len() + value.len());
    it.token.len() + it.data.len() + it.name.len() + it.version.len() + headers.sum::<usize>()
}

/// Returns the rooms in the claims `channels` and `subs`. They may also name the user's own inbox, which it has anyway.
/// Fails if any claim for this protocol cannot be honoured.
pub(super) fn claimed_rooms(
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
pub(super) fn room_positions(
    connect: &ConnectRequest,
    user: &UserId,
    claimed: &[RoomName],
    max: usize,
) -> Vec<(RoomName, Resume)> {
    if user.is_anonymous() {
        return Vec::new();
    }
    let claimed: HashSet<_> = claimed.iter().collect();
    let all = connect
        .subs
        .iter()
        .filter_map(|(channel, it)| match stream_of(channel) {
            Ok(StreamKey::Room(room)) if !claimed.contains(&room) => {
                Some((room, recovers_from(it)?))
            }
            _ => None,
        });
    all.take(max).collect()
}

/// Returns where a client continues in the inbox of its user, if it has a position.
fn inbox_position(connect: &ConnectRequest, user: &UserId) -> Option<Resume> {
    recovers_from(connect.subs.get(&channel_of(&StreamKey::from(user)))?)
}
