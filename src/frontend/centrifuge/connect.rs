//! The beginning of a connection: its first command names the user.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::timeout;
use tokio_util::io::InspectReader;

use super::Encoding;
use super::translator::{CONNECTION_EXPIRED, TOKEN_EXPIRED, Translator, channel_of, failed};
use crate::auth::login::{Principal, TokenError};
use crate::error::CloseCode;
use crate::frontend::admitted::Admitted;
use crate::frontend::pump::{self, Stream};
use crate::frontend::unfinished::{EVICTED, REFUSED_FRAMES, Unfinished};
use crate::id::UserId;
use crate::protocol::api::route::position;
use crate::router::SessionConfig;
use crate::store::Resume;
use crate::websocket::frame::{self, Decoder, Deflate, Event};

// Codes of Close frames. Clients do not reconnect after them.
const INVALID_TOKEN: u16 = 3500;
const BAD_REQUEST: u16 = 3501;
const STALE: u16 = 3502;

#[derive(Debug)]
pub struct Opening {
    pub encoding: Encoding,
    /// The user in the URL. Believed only if the node takes no tokens.
    pub user: Option<UserId>,
    /// Names the session for commands that come in other requests. Empty on a WebSocket.
    pub session: String,
}

/// The last frames to a client that is refused.
type Refused = Vec<u8>;

/// Logs a refusal, and returns its Close frame.
fn refused(code: u16, reason: &str) -> Refused {
    tracing::debug!(code, reason, "refused");
    frame::close(Some(code), reason).into()
}

/// Waits for the first command and opens a session. `received` are the bytes that arrived after the handshake.
pub async fn connect<S: Stream>(
    client: Arc<Admitted>,
    opening: Opening,
    mut socket: S,
    received: Bytes,
    deflate: Option<Deflate>,
) {
    let mut received = Vec::from(received);
    let mut decoder = Decoder::of_client(deflate.is_some());
    let limit = client.server.config.limits.handshake_timeout;
    let first = first_message(&client, &mut socket, &mut decoder, &mut received);
    let first = match timeout(limit, first).await {
        Ok(None) => return,
        Ok(Some(first)) => first,
        Err(_) => Err(refused(STALE, "no connect command in time")),
    };
    match first.and_then(|first| accept(&client, opening, first)) {
        Ok((session, translator)) => {
            // The session reads the first message again, because other commands may follow in it.
            let received = received.into();
            let translator = Some(Box::new(translator));
            pump::spawn(client, session, socket, received, translator, deflate);
        }
        Err(last) => {
            client.server.router.counters().handshakes_refused.add();
            // The goodbye may take seconds, and keeps nothing of the first message.
            drop(received);
            if decoder.is_idle() {
                pump::say_goodbye(&mut socket, &last, &mut decoder, &REFUSED_FRAMES).await;
            } else {
                drop(decoder);
                pump::end(&mut socket, &last).await;
            }
        }
    }
}

/// Reads to the end of the first message. All bytes are kept in `received`. `None`: the connection has ended before.
async fn first_message<S: Stream>(
    client: &Admitted,
    socket: &mut S,
    decoder: &mut Decoder,
    received: &mut Vec<u8>,
) -> Option<Result<Bytes, Refused>> {
    let limits = &client.server.frames;
    let mut events = decoder.decode(limits, &mut received.clone());
    let mut unfinished = Unfinished::new(client);
    // Pings before the message count, too.
    while received.len() <= 2 * limits.message_bytes_max {
        for event in events {
            let event = match event {
                // A stranger gets no extra time for a message of very many blocks, which no usual library makes.
                Ok(Event::Deflated(message)) => message.inflate(limits.message_bytes_max, || true),
                event => event,
            };
            match event {
                Ok(Event::Text(message) | Event::Binary(message)) => return Some(Ok(message)),
                Ok(Event::Ping(_) | Event::Pong(_) | Event::Deflated(_)) => {}
                Ok(Event::Close(_)) => return None,
                Err(it) => return Some(Err(refused(it.code.number(), it.reason))),
            }
        }
        // The decoder has a second copy.
        let held = 2 * received.capacity();
        let mut kept = InspectReader::new(&mut *socket, |read| received.extend_from_slice(read));
        match unfinished
            .wait(held, pump::read(&mut kept, decoder, limits))
            .await
        {
            Some(read) => events = read.ok()?,
            None => return Some(Err(refused(CloseCode::TryLater.number(), EVICTED))),
        }
    }
    Some(Err(refused(BAD_REQUEST, "no connect command")))
}

/// Authenticates the user of the first command, which must be `connect`.
fn accept(
    client: &Admitted,
    opening: Opening,
    mut first: Bytes,
) -> Result<(SessionConfig, Translator), Refused> {
    let encoding = opening.encoding;
    let command = encoding.next(&mut first).and_then(Result::ok);
    let Some((id, connect)) = command.and_then(|it| Some((it.id, it.connect?))) else {
        return Err(refused(BAD_REQUEST, "the first command must be connect"));
    };
    let server = &client.server;
    let refuse = |reason: &str| Err(refused(INVALID_TOKEN, reason));
    let principal = match (&server.tokens, &opening.user) {
        (None, Some(user)) => Principal::believed(user.clone()),
        (None, None) => return refuse("add ?user=NAME to the URL"),
        (Some(tokens), _) => {
            let (wanted, now) = (&server.config.users, server.router.unix_ms());
            let verified = tokens.load().verify(&connect.token, wanted, now);
            verified.map_err(|error| {
                server.router.counters().unauthorized.add();
                match error {
                    TokenError::Expired => {
                        let reply =
                            encoding.frame(&failed(id, TOKEN_EXPIRED, "token expired", false));
                        let close = refused(CONNECTION_EXPIRED, "the token has expired");
                        [Vec::from(reply), close].concat()
                    }
                    error => refused(INVALID_TOKEN, &error.to_string()),
                }
            })?
        }
    };
    if opening.user.is_some_and(|user| user != principal.user) {
        return refuse("`user` is not the user of the token");
    }
    let inbox = connect.subs.get(&channel_of(&principal.user));
    let resume = match inbox.filter(|it| it.recover && !it.epoch.is_empty()) {
        None => Resume::Unread,
        Some(it) => position(&it.epoch, it.offset).unwrap_or(Resume::Unknown),
    };
    let rooms_max = server.config.room.per_session_max;
    let mut translator = Translator::new(encoding, id, (&principal, rooms_max), &connect.subs);
    translator.session = opening.session;
    let session = SessionConfig {
        principal,
        onward: Box::default(),
        resume,
        is_raw: false,
        // These clients do not follow redirects.
        may_move: false,
    };
    Ok((session, translator))
}
