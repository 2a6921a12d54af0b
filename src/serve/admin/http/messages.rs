//! Endpoints that read and remove stored messages.

use axum::extract::State;
use ringpost_chat::{OFFSET_END, Resume, is_epoch};
use ringpost_common::error::ErrorCode;
use ringpost_common::id::StreamKey::{self, Inbox, Room};
use ringpost_common::id::UserId;
use ringpost_protocol::api::query::Limit;
use ringpost_protocol::api::user::{IdempotencyKey, Removal};
use ringpost_protocol::api::{Fault, bad};
use ringpost_protocol::client::checked_around;
use ringpost_protocol::client::json::objects::History;
use ringpost_protocol::client::json::schemas::Name;
use ringpost_protocol::client::{PAGE_MESSAGES_MAX, Page};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::extract::{AdminState, AsUser, IdempotencyHeader, Query, RoomPath, UserPath};
use crate::Admin;
use crate::response::{HandlerResult, json};

// The patterns allow offsets below 9 * 10^15, which is just under `OFFSET_END`.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct MessagesQuery {
    /// Return messages before this position, given as `EPOCH:OFFSET`. Cannot be combined with
    /// `since`.
    #[param(pattern = "^[A-Za-z0-9_-]{1,64}:[0-8]?[0-9]{1,15}$")]
    before: Option<String>,
    /// Return messages after this position, given as `EPOCH:OFFSET`.
    #[param(pattern = "^[A-Za-z0-9_-]{1,64}:[0-8]?[0-9]{1,15}$")]
    since: Option<String>,
    /// The sender of the message to center the page on. Requires `around_id`, and cannot be
    /// combined with `before` or `since`.
    #[param(value_type = Option<Name>)]
    around_from: Option<String>,
    /// The ID of the message to center the page on. Requires `around_from`.
    #[param(min_length = 1, max_length = 64)]
    around_id: Option<String>,
    /// The maximum number of messages to return. A page is also limited to about 64 KB.
    #[param(value_type = Option<u32>, maximum = 1000, default = 50)]
    limit: Option<Limit<0, PAGE_MESSAGES_MAX>>,
}

impl MessagesQuery {
    fn page(&self) -> Result<Page, Fault> {
        let mut page = Page::default();
        let before = self.before.as_ref().map(|text| position("before", text));
        let since = self.since.as_ref().map(|text| position("since", text));
        match (before.transpose()?, since.transpose()?) {
            (Some(_), Some(_)) => return Err(bad("`before` excludes `since`")),
            (Some(before), None) => (page.at, page.is_latest) = (before.position(), true),
            (None, Some(since)) => (page.at, page.is_latest) = (since.position(), false),
            (None, None) => {}
        }
        page.around = match (&self.around_from, &self.around_id) {
            (None, None) => None,
            _ if self.before.is_some() || self.since.is_some() => {
                return Err(bad(
                    "`around_from` and `around_id` exclude `before` and `since`",
                ));
            }
            (Some(from), Some(id)) => Some(checked_around(from, id)?),
            _ => return Err(bad("`around_from` and `around_id` must be used together")),
        };
        page.limit = self.limit.map_or(page.limit, Limit::get);
        Ok(page)
    }
}

/// Parses an `EPOCH:OFFSET` position. `name` identifies the parameter in the error message.
fn position(name: &str, text: &str) -> Result<Resume, Fault> {
    let position = text.split_once(':').and_then(|(epoch, offset)| {
        let offset = offset.parse().ok()?;
        (is_epoch(epoch) && offset < OFFSET_END).then(|| Resume::given(epoch, offset))
    });
    position.ok_or_else(|| bad(format!("`{name}` must be EPOCH:OFFSET")))
}

/// List inbox messages
///
/// Returns a page of the messages stored in a user's inbox, oldest first and in the form that
/// clients receive. By default, the page contains the latest messages.
#[utoipa::path(
    get,
    path = "/v1/users/{user}/messages",
    operation_id = "getMessages",
    params(UserPath, MessagesQuery, AsUser),
    responses(
        (status = 200, body = History, description = "A page of messages."),
        (status = 404,
            description = "`not_found`: the message to center the page on is not stored."),
        (status = 503, description = "`unreachable`: the owner did not respond in time."),
    ),
)]
pub(super) async fn get_messages(
    State(admin): AdminState,
    UserPath(user): UserPath,
    Query(query): Query<MessagesQuery>,
    Query(as_user): Query<AsUser>,
) -> HandlerResult {
    read(&admin, &Inbox(user), query.page()?, as_user.user()?).await
}

/// List room messages
///
/// Returns a page of the messages stored in a room, oldest first and in the form that clients
/// receive. By default, the page contains the latest messages.
#[utoipa::path(
    get,
    path = "/v1/rooms/{room}/messages",
    operation_id = "getRoomMessages",
    params(RoomPath, MessagesQuery, AsUser),
    responses(
        (status = 200, body = History, description = "A page of messages."),
        (status = 404,
            description = "`not_found`: the message to center the page on is not stored."),
        (status = 503, description = "`unreachable`: the owner did not respond in time."),
    ),
)]
pub(super) async fn get_room_messages(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    Query(query): Query<MessagesQuery>,
    Query(as_user): Query<AsUser>,
) -> HandlerResult {
    read(&admin, &Room(room), query.page()?, as_user.user()?).await
}

async fn read(
    admin: &Admin,
    stream: &StreamKey,
    page: Page,
    user: Option<UserId>,
) -> HandlerResult {
    let reader = match user {
        Some(user) => Some(admin.impersonation.authorize_history(user, stream).await?),
        None => None,
    };
    let messages = admin.service.messages_for(reader, stream, page).await;
    let messages = messages.map_err(|code| {
        let message = match code {
            ErrorCode::NotFound => "there is no such message",
            _ => "the owner of the messages, or the archive, did not respond",
        };
        Fault::new(code, message)
    })?;
    Ok(json(&History::new(stream, &messages)))
}

/// The result of a removal or erasure.
#[derive(Serialize, ToSchema)]
pub(super) struct Removed<'a> {
    /// The user ID, if the request was for a user.
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<&'a str>,
    /// The room name, if the request was for a room.
    #[serde(skip_serializing_if = "Option::is_none")]
    room: Option<&'a str>,
    /// The number of messages that were removed.
    #[serde(rename = "removed")]
    count: u64,
}

impl<'a> Removed<'a> {
    /// Builds the response for a request that removed `count` messages for a user or room.
    pub fn new(target: &'a StreamKey, count: u64) -> Self {
        let (user, room) = match target {
            Inbox(user) => (Some(user.as_str()), None),
            Room(room) => (None, Some(room.as_str())),
        };
        Self { user, room, count }
    }
}

/// Clear an inbox
///
/// Permanently removes all messages stored in a user's inbox. Clients that had not yet received
/// them get `recovered: false` when they reconnect.
#[utoipa::path(
    delete,
    path = "/v1/users/{user}/messages",
    operation_id = "clearInbox",
    params(UserPath, IdempotencyHeader),
    responses(
        (status = 200, body = Removed,
            description = "The removal is stored on `--min-replicas` nodes."),
        (status = 504,
            description = "`unknown`: a node did not confirm the removal in time. Retry the \
                           request."),
    ),
)]
pub(super) async fn clear_inbox(
    State(admin): AdminState,
    UserPath(user): UserPath,
    IdempotencyHeader(key): IdempotencyHeader,
) -> HandlerResult {
    remove(&admin, Removal::AllIn(Inbox(user)), key).await
}

/// Clear a room
///
/// Permanently removes all messages stored in a room. Clients that had not yet received them get
/// `recovered: false` when they reconnect.
#[utoipa::path(
    delete,
    path = "/v1/rooms/{room}/messages",
    operation_id = "clearRoom",
    params(RoomPath, IdempotencyHeader),
    responses(
        (status = 200, body = Removed,
            description = "The removal is stored on `--min-replicas` nodes."),
        (status = 504,
            description = "`unknown`: a node did not confirm the removal in time. Retry the \
                           request."),
    ),
)]
pub(super) async fn clear_room(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    IdempotencyHeader(key): IdempotencyHeader,
) -> HandlerResult {
    remove(&admin, Removal::AllIn(Room(room)), key).await
}

/// Remove a user's sent messages
///
/// Permanently removes all of a user's stored messages and reactions from every inbox and room,
/// including those that backends sent on the user's behalf. Clients that had not yet received the
/// messages get `recovered: false` when they reconnect.
#[utoipa::path(
    delete,
    path = "/v1/users/{user}/sent",
    operation_id = "removeSent",
    params(UserPath, IdempotencyHeader),
    responses(
        (status = 200, body = Removed,
            description = "The removal is stored on `--min-replicas` nodes."),
        (status = 504,
            description = "`unknown`: a node did not respond in time. The messages on all other \
                           nodes were removed. Retry the request."),
    ),
)]
pub(super) async fn remove_sent(
    State(admin): AdminState,
    UserPath(user): UserPath,
    IdempotencyHeader(key): IdempotencyHeader,
) -> HandlerResult {
    remove(&admin, Removal::SentBy(user), key).await
}

async fn remove(admin: &Admin, removal: Removal, key: Option<IdempotencyKey>) -> HandlerResult {
    let count = admin.service.remove(&removal, key.as_ref()).await;
    let message = "a node did not respond and may still have messages; all others removed theirs";
    let count = count.map_err(|code| Fault::new(code, message))?;
    let target = match removal {
        Removal::AllIn(stream) => stream,
        Removal::SentBy(user) => Inbox(user),
    };
    Ok(json(&Removed::new(&target, count)))
}

/// The result of a compaction.
#[derive(Serialize, ToSchema)]
struct Compacted {
    /// The sorted IDs of the nodes that finished compacting. Nodes that are down are not included.
    nodes: Vec<String>,
}

/// Compact data directories
///
/// Erases removed and expired data from the data directories of all live nodes. The request returns
/// once every node has finished, however long that takes. `--request-timeout` does not limit it.
#[utoipa::path(
    post,
    path = "/v1/compact",
    responses(
        (status = 200, body = Compacted, description = "Every live node has compacted its files."),
        (status = 504,
            description = "`unknown`: a node did not respond in time, or its disk has failed. All \
                           other nodes compacted their files."),
    ),
)]
pub(super) async fn compact(State(admin): AdminState) -> HandlerResult {
    let nodes = admin.service.compact().await;
    let message =
        "a node did not respond, or its disk has failed; all others compacted their files";
    let nodes = nodes.map_err(|code| Fault::new(code, message))?;
    let nodes = nodes.iter().map(ToString::to_string).collect();
    Ok(json(&Compacted { nodes }))
}

#[cfg(test)]
mod tests {
    use ringpost_protocol::api::query::parse_query;

    use super::*;

    #[test]
    fn accepts_at_most_one_page_position() {
        let page = |query| parse_query::<MessagesQuery>(query)?.page();
        assert!(page("since=0:0&limit=5").is_ok_and(|page| page.limit == 5 && !page.is_latest));
        assert_eq!(page("since=0:0&before=0:0").unwrap_err().status, 400);
        assert!(page("around_from=ann&around_id=1").is_ok_and(|page| page.around.is_some()));
        for query in ["around_id=1", "around_from=ann&around_id=1&since=0:0"] {
            assert_eq!(page(query).unwrap_err().status, 400, "{query}");
        }
    }
}
