//! The codes of the protocol, and a constructor for each kind of reply and push. On the wire a push is a [`Reply`] without an id.

use bytes::Bytes;
use ringpost_base::error::ErrorCode;
use ringpost_base::id::{RoomName, SessionId, StreamKey};
use ringpost_chat::Position;
use ringpost_protocol::client::centrifugo::{channel_of, number_of, tags_of};
use ringpost_protocol::client::json::objects::{self, Object, ReactionFields};
use ringpost_protocol::client::presence::{ClientChanges, ClientEntry, Clients};
use ringpost_protocol::client::room::Start;
use ringpost_protocol::client::{Message, Subscribed};
use serde::Serialize;

use super::proto::{self, Push, Reply};

/// The version of the server, as clients are told.
pub(super) const VERSION: &str = concat!("ringpost ", env!("CARGO_PKG_VERSION"));
/// Time for a client to get another token, in seconds.
const RENEWAL_SECONDS: u32 = 10;

/// Error: the client is subscribed to the channel already.
pub(super) const ALREADY_SUBSCRIBED: u32 = 105;
/// Error: the token has expired. The client gets another one and tries again.
pub(super) const TOKEN_EXPIRED: u32 = 109;

/// The reason for [`INSUFFICIENT_STATE`] if the client only needs another position.
pub(super) const NEW_POSITION: &str = "the channel has a new position";

/// End of a subscription: the client does not subscribe again.
pub(super) const UNSUBSCRIBED: u32 = 2000;
/// End of a subscription: the client subscribes again, from its position.
pub(super) const INSUFFICIENT_STATE: u32 = 2500;
/// End of a subscription: its token has expired. The client gets another one and subscribes again.
pub(super) const SUBSCRIPTION_EXPIRED: u32 = 2501;

/// End of a connection: the token has expired. The client gets another one and connects again.
pub(super) const CONNECTION_EXPIRED: u16 = 3005;
/// End of a connection: a subscription that a backend has made has expired. The client connects again.
pub(super) const SERVER_SUBSCRIPTION_EXPIRED: u32 = 3006;
/// End of a connection: the client connects again, and continues from its positions.
pub(super) const RECONNECT: u16 = 3010;
/// End of a connection, for good: the token is invalid.
pub(super) const INVALID_TOKEN: u16 = 3500;
/// End of a connection, for good: the first command is not `connect`.
pub(super) const BAD_REQUEST: u16 = 3501;
/// End of a connection, for good: there was no `connect` in time.
pub(super) const STALE: u16 = 3502;
/// End of a connection, for good: the token names more channels than a session may have.
pub(super) const CHANNEL_LIMIT: u16 = 3505;
/// End of a connection, for good: the server takes no command `send`.
pub(super) const NOT_AVAILABLE: u16 = 3508;

/// Returns the reply to the command `id`. `fill` adds its contents.
pub(super) fn answer(id: u32, fill: impl FnOnce(&mut Reply)) -> Reply {
    let mut reply = Reply {
        id,
        ..Reply::default()
    };
    fill(&mut reply);
    reply
}

/// Returns a push. `fill` adds its contents.
fn pushed(channel: String, fill: impl FnOnce(&mut Push)) -> Reply {
    let mut push = Push {
        channel,
        ..Push::default()
    };
    fill(&mut push);
    answer(0, |reply| reply.push = Some(push))
}

/// Answers a command with an error. `temporary`: the same command may succeed later.
pub(super) fn failed(id: u32, code: u32, message: &str, temporary: bool) -> Reply {
    let message = message.to_owned();
    answer(id, |reply| {
        reply.error = Some(proto::Error {
            code,
            message,
            temporary,
        });
    })
}

/// Answers a command with an error of the node.
pub(super) fn rejected(id: u32, code: ErrorCode, message: &str) -> Reply {
    failed(id, number_of(code), message, code.retry())
}

/// Answers a command whose token has expired.
pub(super) fn token_expired(id: u32, message: &str) -> Reply {
    failed(id, TOKEN_EXPIRED, message, false)
}

/// Delivers a message: as a publication in its channel, or outside of all channels if it is for everyone.
pub(super) fn delivered(message: Message<'_>) -> Reply {
    let Some(stream) = message.to else {
        let data = data(message.body);
        return pushed(String::new(), |push| {
            push.message = Some(proto::Message { data });
        });
    };
    pushed(channel_of(stream), |push| {
        push.r#pub = Some(publication(message));
    })
}

/// Returns a message, or a change to one such as an edit, as a publication.
pub(super) fn publication(message: Message<'_>) -> proto::Publication {
    let Message { from, meta, .. } = message;
    let sender = || client_info(from, meta.session, meta.session_info, meta.room_info);
    let reaction = meta.change.filter(|change| change.kind.is_reaction());
    proto::Publication {
        data: reaction.map_or_else(
            || data(message.body),
            |change| data_of(&ReactionFields::new(&message, change)),
        ),
        info: (!meta.is_unsigned).then(sender),
        offset: message.position.map_or(0, |at| at.offset),
        tags: tags_of(&message),
        time: message.ts_ms.try_into().unwrap_or(i64::MAX),
    }
}

/// Returns a JSON value as the `data` of a reply.
pub(super) fn data(body: &str) -> Bytes {
    Bytes::copy_from_slice(body.as_bytes())
}

/// Returns an object of Ringpost's own protocol as the `data` of a reply.
fn data_of(object: &impl Serialize) -> Bytes {
    let mut json = Vec::new();
    objects::write(&mut json, object);
    json.into()
}

/// Answers an `rpc` of a method that the node has itself.
pub(super) fn rpc_result(id: u32, object: &impl Serialize) -> Reply {
    let data = data_of(object);
    answer(id, |reply| reply.rpc = Some(proto::RpcResult { data }))
}

/// Describes a connection with what its tokens say about it. If the session is not known, the name of the user serves as its id.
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

/// Describes a client in a channel.
fn info_of(client: &ClientEntry) -> proto::ClientInfo {
    let ClientEntry {
        user,
        session,
        profile,
    } = client;
    let [conn_info, chan_info] =
        [&profile.session_info, &profile.room_info].map(|info| info.as_deref().unwrap_or_default());
    client_info(user.as_str(), Some(*session), conn_info, chan_info)
}

/// Tells of each client that it has joined or left a channel.
pub(super) fn joins_or_leaves(changes: &ClientChanges) -> impl Iterator<Item = Reply> {
    changes.clients.iter().map(|client| {
        let info = Some(info_of(client));
        pushed(channel_of(&changes.stream), |push| {
            let field = if changes.joined {
                &mut push.join
            } else {
                &mut push.leave
            };
            *field = Some(Box::new(proto::Presence { info }));
        })
    })
}

/// Answers `presence`.
pub(super) fn presence(id: u32, clients: &Clients) -> Reply {
    let infos = clients.entries.iter().map(info_of);
    let presence = infos.map(|info| (info.client.clone(), info)).collect();
    answer(id, |reply| {
        reply.presence = Some(proto::PresenceResult { presence });
    })
}

/// Answers `presence_stats`.
pub(super) fn presence_stats(id: u32, clients: &Clients) -> Reply {
    let stats = proto::PresenceStatsResult {
        num_clients: clients.clients.try_into().unwrap_or(u32::MAX),
        num_users: clients.users.try_into().unwrap_or(u32::MAX),
    };
    answer(id, |reply| reply.presence_stats = Some(stats))
}

/// Tells where a subscription begins.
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

/// Ends a subscription. `code` says whether the client may begin it again.
pub(super) fn unsubscribed(channel: &str, code: u32, reason: &str) -> Reply {
    let reason = reason.to_owned();
    pushed(channel.to_owned(), |push| {
        push.unsubscribe = Some(proto::Unsubscribe { code, reason });
    })
}

/// Gives the client another position in a channel that the server has subscribed it to. The old subscription ends first,
/// because the library for Go would keep its position.
pub(super) fn moved(stream: &StreamKey, position: Position, recoverable: bool) -> [Reply; 2] {
    let subscribe = proto::Subscribe {
        recoverable,
        epoch: position.epoch.to_string(),
        offset: position.offset,
        positioned: true,
        data: Bytes::new(),
    };
    let channel = channel_of(stream);
    [
        unsubscribed(&channel, INSUFFICIENT_STATE, NEW_POSITION),
        pushed(channel, |push| push.subscribe = Some(subscribe)),
    ]
}

/// Replaces a server-side subscription by one that the client does not recover.
pub(super) fn not_recoverable(room: &RoomName, position: Position) -> Reply {
    pushed(room.to_string(), |push| {
        push.subscribe = Some(proto::Subscribe {
            epoch: position.epoch.to_string(),
            offset: position.offset,
            positioned: true,
            ..proto::Subscribe::default()
        });
    })
}

/// Tells the client of an event in a conversation, in the JSON of Ringpost's own protocol. It is no publication, because it has
/// no place in the channel's history.
pub(super) fn conversation_event(event: &Object<'_>) -> Reply {
    let data = data_of(event);
    pushed(String::new(), |push| {
        push.message = Some(proto::Message { data });
    })
}

/// Tells the client that a backend or a membership has subscribed it.
pub(super) fn subscribed_by_server(
    Subscribed { terms, start, .. }: &Subscribed,
    recoverable: bool,
) -> Reply {
    let subscribe = proto::Subscribe {
        recoverable,
        epoch: start.0.epoch.to_string(),
        offset: start.0.offset,
        positioned: terms.is_positioned,
        data: terms.data.as_deref().map(data).unwrap_or_default(),
    };
    pushed(terms.room.to_string(), |push| {
        push.subscribe = Some(subscribe);
    })
}

/// Returns the fields `expires` and `ttl` for a token: whether it expires, and after how many seconds the client should get
/// another one.
pub(super) fn time_to_live(expires_at: Option<u64>, now_ms: u64) -> (bool, u32) {
    let Some(expires_at) = expires_at else {
        return (false, 0);
    };
    let left = u32::try_from(expires_at.saturating_sub(now_ms) / 1000).unwrap_or(u32::MAX);
    // Clients begin to get another token only when this time is over, so it ends early. They take 0 for no expiry.
    (true, (left - (left / 2).min(RENEWAL_SECONDS)).max(1))
}

/// Answers `refresh`, with the [`time_to_live`] of the new token.
pub(super) fn refreshed(id: u32, session: SessionId, (expires, ttl): (bool, u32)) -> Reply {
    let result = proto::RefreshResult {
        client: session.to_string(),
        version: VERSION.to_owned(),
        expires,
        ttl,
    };
    answer(id, |reply| reply.refresh = Some(result))
}

/// Answers `sub_refresh`, with the [`time_to_live`] of the new token.
pub(super) fn sub_refreshed(id: u32, (expires, ttl): (bool, u32)) -> Reply {
    let result = proto::SubRefreshResult { expires, ttl };
    answer(id, |reply| reply.sub_refresh = Some(result))
}

/// Tells the client that a backend has given its connection another [`time_to_live`].
pub(super) fn expiry_changed((expires, ttl): (bool, u32)) -> Reply {
    pushed(String::new(), |push| {
        push.refresh = Some(proto::Refresh { expires, ttl });
    })
}

/// Tells the client why its session ends.
pub(super) fn disconnected(code: u32, reason: &str) -> Reply {
    let reason = reason.to_owned();
    pushed(String::new(), |push| {
        push.disconnect = Some(proto::Disconnect { code, reason });
    })
}
