//! The protocol's numeric codes, and constructors for its replies and pushes. On the wire, a push
//! is a [`Reply`] without an ID.

use bytes::Bytes;
use ringpost_chat::Position;
use ringpost_common::error::ErrorCode;
use ringpost_common::id::{RoomName, SessionId, StreamKey};
use ringpost_protocol::client::centrifugo::proto::{self, Push, Reply};
use ringpost_protocol::client::centrifugo::{channel_name, error_number, publication_tags};
use ringpost_protocol::client::json::objects::{self, Object, ReactionFields};
use ringpost_protocol::client::presence::{ClientChanges, ClientEntry, Clients};
use ringpost_protocol::client::room::Start;
use ringpost_protocol::client::{Message, Subscribed};
use serde::Serialize;

/// The server version reported to clients.
pub(super) const VERSION: &str = concat!("ringpost ", env!("CARGO_PKG_VERSION"));
/// How long before a token expires the client should start refreshing it, in seconds.
const RENEWAL_SECONDS: u32 = 10;

/// Error code: the client is already subscribed to the channel.
pub(super) const ALREADY_SUBSCRIBED: u32 = 105;
/// Error code: the token has expired. The client retries with a new one.
pub(super) const TOKEN_EXPIRED: u32 = 109;

/// The reason sent with [`INSUFFICIENT_STATE`] when the client only needs a new position.
pub(super) const NEW_POSITION: &str = "the channel has a new position";

/// Unsubscribe code: the client does not resubscribe.
pub(super) const UNSUBSCRIBED: u32 = 2000;
/// Unsubscribe code: the client resubscribes from its position.
pub(super) const INSUFFICIENT_STATE: u32 = 2500;
/// Unsubscribe code: the subscription token has expired. The client resubscribes with a new one.
pub(super) const SUBSCRIPTION_EXPIRED: u32 = 2501;

/// Disconnect code: the token has expired. The client reconnects with a new one.
pub(super) const CONNECTION_EXPIRED: u16 = 3005;
/// Disconnect code: a subscription created by a backend has expired. The client reconnects.
pub(super) const SERVER_SUBSCRIPTION_EXPIRED: u32 = 3006;
/// Disconnect code: the client reconnects and resumes from its positions.
pub(super) const RECONNECT: u16 = 3010;
/// Terminal disconnect code: the token is invalid.
pub(super) const INVALID_TOKEN: u16 = 3500;
/// Terminal disconnect code: the first command was not `connect`.
pub(super) const BAD_REQUEST: u16 = 3501;
/// Terminal disconnect code: `connect` did not arrive in time.
pub(super) const STALE: u16 = 3502;
/// Terminal disconnect code: the token lists more channels than a session may join.
pub(super) const CHANNEL_LIMIT: u16 = 3505;
/// Terminal disconnect code: the `send` command is not supported.
pub(super) const NOT_AVAILABLE: u16 = 3508;

/// Builds a reply to the command `id`, with its payload set by `fill`.
pub(super) fn reply_with(id: u32, fill: impl FnOnce(&mut Reply)) -> Reply {
    let mut reply = Reply {
        id,
        ..Reply::default()
    };
    fill(&mut reply);
    reply
}

/// Builds a push for `channel`, with its payload set by `fill`.
fn push_with(channel: String, fill: impl FnOnce(&mut Push)) -> Reply {
    let mut push = Push {
        channel,
        ..Push::default()
    };
    fill(&mut push);
    reply_with(0, |reply| reply.push = Some(push))
}

/// Builds an error reply. `temporary` tells the client that a retry may succeed.
pub(super) fn failed(id: u32, code: u32, message: &str, temporary: bool) -> Reply {
    let message = message.to_owned();
    reply_with(id, |reply| {
        reply.error = Some(proto::Error {
            code,
            message,
            temporary,
        });
    })
}

/// Builds an error reply from a Ringpost error code.
pub(super) fn rejected(id: u32, code: ErrorCode, message: &str) -> Reply {
    failed(id, error_number(code), message, code.retry())
}

/// Builds the error reply for an expired token.
pub(super) fn token_expired(id: u32, message: &str) -> Reply {
    failed(id, TOKEN_EXPIRED, message, false)
}

/// Builds the push that delivers a message: a publication in its channel, or a `message` push with
/// no channel if it is addressed to everyone.
pub(super) fn delivered(message: &Message<'_>) -> Reply {
    let Some(stream) = message.to else {
        let data = data(message.body);
        return push_with(String::new(), |push| {
            push.message = Some(proto::Message { data });
        });
    };
    push_with(channel_name(stream), |push| {
        push.r#pub = Some(publication(message));
    })
}

/// Converts a message, or a change such as an edit, into a publication.
pub(super) fn publication(message: &Message<'_>) -> proto::Publication {
    let Message { from, meta, .. } = *message;
    let sender = || client_info(from, meta.session, meta.session_info, meta.room_info);
    let reaction = meta.change.filter(|change| change.kind.is_reaction());
    proto::Publication {
        data: reaction.map_or_else(
            || data(message.body),
            |change| json_data(&ReactionFields::new(message, change)),
        ),
        info: (!meta.is_unsigned).then(sender),
        offset: message.position.map_or(0, |at| at.offset),
        tags: publication_tags(message),
        time: message.ts_ms.try_into().unwrap_or(i64::MAX),
    }
}

/// Copies JSON text into a `data` field.
pub(super) fn data(body: &str) -> Bytes {
    Bytes::copy_from_slice(body.as_bytes())
}

/// Serializes an object from Ringpost's own protocol into a `data` field.
fn json_data(object: &impl Serialize) -> Bytes {
    let mut json = Vec::new();
    objects::write(&mut json, object);
    json.into()
}

/// Builds the reply to a built-in `rpc` method.
pub(super) fn rpc_result(id: u32, object: &impl Serialize) -> Reply {
    let data = json_data(object);
    reply_with(id, |reply| reply.rpc = Some(proto::RpcResult { data }))
}

/// Builds a connection's `ClientInfo` from the info in its tokens. If the session is unknown, the
/// user ID stands in for the client ID.
fn client_info(
    user: &str,
    session: Option<SessionId>,
    conn_info: &str,
    chan_info: &str,
) -> proto::ClientInfo {
    proto::ClientInfo {
        user: user.to_owned(),
        client: session.map_or_else(|| user.to_owned(), |session| session.to_string()),
        conn_info: data(conn_info),
        chan_info: data(chan_info),
    }
}

/// Builds the `ClientInfo` for a presence entry.
fn entry_info(client: &ClientEntry) -> proto::ClientInfo {
    let ClientEntry {
        user,
        session,
        profile,
    } = client;
    let [conn_info, chan_info] =
        [&profile.session_info, &profile.room_info].map(|info| info.as_deref().unwrap_or_default());
    client_info(user.as_str(), Some(*session), conn_info, chan_info)
}

/// Builds a `join` or `leave` push for each client in `changes`.
pub(super) fn joins_or_leaves(changes: &ClientChanges) -> impl Iterator<Item = Reply> {
    changes.clients.iter().map(|client| {
        let info = Some(entry_info(client));
        push_with(channel_name(&changes.stream), |push| {
            let field = if changes.joined {
                &mut push.join
            } else {
                &mut push.leave
            };
            *field = Some(Box::new(proto::Presence { info }));
        })
    })
}

/// Builds the reply to `presence`.
pub(super) fn presence(id: u32, clients: &Clients) -> Reply {
    let infos = clients.entries.iter().map(entry_info);
    let presence = infos.map(|info| (info.client.clone(), info)).collect();
    reply_with(id, |reply| {
        reply.presence = Some(proto::PresenceResult { presence });
    })
}

/// Builds the reply to `presence_stats`.
pub(super) fn presence_stats(id: u32, clients: &Clients) -> Reply {
    let stats = proto::PresenceStatsResult {
        num_clients: clients.clients.try_into().unwrap_or(u32::MAX),
        num_users: clients.users.try_into().unwrap_or(u32::MAX),
    };
    reply_with(id, |reply| reply.presence_stats = Some(stats))
}

/// Builds a subscribe result that reports where the subscription starts.
pub(super) fn subscribed((position, recovered): Start) -> proto::SubscribeResult {
    proto::SubscribeResult {
        recoverable: true,
        epoch: position.epoch.to_string(),
        recovered: recovered == Some(true),
        offset: position.offset,
        positioned: true,
        was_recovering: recovered.is_some(),
        ..proto::SubscribeResult::default()
    }
}

/// Builds the push that ends a subscription. `code` determines whether the client resubscribes.
pub(super) fn unsubscribed(channel: &str, code: u32, reason: &str) -> Reply {
    let reason = reason.to_owned();
    push_with(channel.to_owned(), |push| {
        push.unsubscribe = Some(proto::Unsubscribe { code, reason });
    })
}

/// Builds the pushes that move a server-side subscription to a new position. An `unsubscribe` comes
/// first, because the Go SDK would otherwise keep its old position.
pub(super) fn repositioned(
    stream: &StreamKey,
    position: Position,
    recoverable: bool,
) -> [Reply; 2] {
    let subscribe = proto::Subscribe {
        recoverable,
        epoch: position.epoch.to_string(),
        offset: position.offset,
        positioned: true,
        data: Bytes::new(),
    };
    let channel = channel_name(stream);
    [
        unsubscribed(&channel, INSUFFICIENT_STATE, NEW_POSITION),
        push_with(channel, |push| push.subscribe = Some(subscribe)),
    ]
}

/// Builds the push that replaces a server-side subscription with a non-recoverable one.
pub(super) fn not_recoverable(room: &RoomName, position: Position) -> Reply {
    push_with(room.to_string(), |push| {
        push.subscribe = Some(proto::Subscribe {
            epoch: position.epoch.to_string(),
            offset: position.offset,
            positioned: true,
            ..proto::Subscribe::default()
        });
    })
}

/// Builds the push for a conversation event, using the JSON of Ringpost's own protocol. It is not a
/// publication, because it is not part of the channel's history.
pub(super) fn conversation_event(event: &Object<'_>) -> Reply {
    let data = json_data(event);
    push_with(String::new(), |push| {
        push.message = Some(proto::Message { data });
    })
}

/// Builds the push that announces a subscription created by a backend or a membership.
pub(super) fn subscribed_by_server(
    Subscribed { terms, start, .. }: &Subscribed,
    recoverable: bool,
) -> Reply {
    let subscribe = proto::Subscribe {
        recoverable,
        epoch: start.0.epoch.to_string(),
        offset: start.0.offset,
        positioned: terms.is_positioned,
        data: terms.data.as_deref().map_or_default(data),
    };
    push_with(terms.room.to_string(), |push| {
        push.subscribe = Some(subscribe);
    })
}

/// Computes a token's `expires` and `ttl` fields: whether it expires, and after how many seconds
/// the client should refresh it.
pub(super) fn time_to_live(expires_at: Option<u64>, now_ms: u64) -> (bool, u32) {
    let Some(expires_at) = expires_at else {
        return (false, 0);
    };
    let remaining = u32::try_from(expires_at.saturating_sub(now_ms) / 1000).unwrap_or(u32::MAX);
    // Clients start refreshing only once the TTL has elapsed, so report it early. Never report 0,
    // which they treat as no expiry.
    (
        true,
        (remaining - (remaining / 2).min(RENEWAL_SECONDS)).max(1),
    )
}

/// Builds the reply to `refresh` from the new token's [`time_to_live`].
pub(super) fn refreshed(id: u32, session: SessionId, (expires, ttl): (bool, u32)) -> Reply {
    let result = proto::RefreshResult {
        client: session.to_string(),
        version: VERSION.to_owned(),
        expires,
        ttl,
    };
    reply_with(id, |reply| reply.refresh = Some(result))
}

/// Builds the reply to `sub_refresh` from the new token's [`time_to_live`].
pub(super) fn sub_refreshed(id: u32, (expires, ttl): (bool, u32)) -> Reply {
    let result = proto::SubRefreshResult { expires, ttl };
    reply_with(id, |reply| reply.sub_refresh = Some(result))
}

/// Builds the push that announces a backend's change to the connection's [`time_to_live`].
pub(super) fn expiry_changed((expires, ttl): (bool, u32)) -> Reply {
    push_with(String::new(), |push| {
        push.refresh = Some(proto::Refresh { expires, ttl });
    })
}

/// Builds the push that tells the client why its session is ending.
pub(super) fn disconnected(code: u32, reason: &str) -> Reply {
    let reason = reason.to_owned();
    push_with(String::new(), |push| {
        push.disconnect = Some(proto::Disconnect { code, reason });
    })
}
