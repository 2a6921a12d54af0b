//! The calls that read and remove stored messages.

use axum::extract::State;
use ringpost_base::error::ErrorCode;
use ringpost_base::id::StreamKey::{self, Inbox, Room};
use ringpost_chat::{OFFSET_END, Resume, is_epoch};
use ringpost_protocol::api::query::Limit;
use ringpost_protocol::api::user::{IdempotencyKey, Removal};
use ringpost_protocol::api::{Fault, bad};
use ringpost_protocol::client::checked_around;
use ringpost_protocol::client::json::objects::History;
use ringpost_protocol::client::json::schemas::Name;
use ringpost_protocol::client::{PAGE_MESSAGES_MAX, Page};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::extract::{AdminState, IdempotencyHeader, Query, RoomPath, UserPath};
use crate::admin::Admin;
use crate::admin::response::{Answer, json};

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct MessagesQuery {
    /// Return the messages before this position, as `EPOCH:OFFSET`. Excludes `since`.
    #[param(pattern = "^[A-Za-z0-9_-]{1,64}:[0-9]{1,16}$")]
    before: Option<String>,
    /// Return the messages after this position, as `EPOCH:OFFSET`.
    #[param(pattern = "^[A-Za-z0-9_-]{1,64}:[0-9]{1,16}$")]
    since: Option<String>,
    /// With `around_id`: return the page around the message of this sender. Excludes `before`
    /// and `since`.
    #[param(value_type = Option<Name>)]
    around_from: Option<String>,
    /// With `around_from`: return the page around the message with this id.
    #[param(min_length = 1, max_length = 64)]
    around_id: Option<String>,
    /// Return at most this many messages. A page has about 64 KB.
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
            _ => return Err(bad("`around_from` and `around_id` need each other")),
        };
        page.limit = self.limit.map_or(page.limit, Limit::get);
        Ok(page)
    }
}

/// Parses the parameter `name` as `EPOCH:OFFSET`.
fn position(name: &str, text: &str) -> Result<Resume, Fault> {
    let position = text.split_once(':').and_then(|(epoch, offset)| {
        let offset = offset.parse().ok()?;
        (is_epoch(epoch) && offset < OFFSET_END).then(|| Resume::given(epoch, offset))
    });
    position.ok_or_else(|| bad(format!("`{name}` must be EPOCH:OFFSET")))
}

/// Returns stored messages, a page of the latest
#[utoipa::path(
    get,
    path = "/v1/users/{user}/messages",
    operation_id = "getMessages",
    params(UserPath, MessagesQuery),
    responses(
        (status = 200, body = History, description = "The messages, the oldest first"),
        (status = 404, description = "`not_found`: the message that the page should be around is not stored"),
        (status = 503, description = "`unreachable`: the owner of the messages did not answer in time"),
    ),
)]
pub(super) async fn get_messages(
    State(admin): AdminState,
    UserPath(user): UserPath,
    Query(query): Query<MessagesQuery>,
) -> Answer {
    read(&admin, &Inbox(user), query.page()?).await
}

/// Returns stored messages of a room, a page of the latest
#[utoipa::path(
    get,
    path = "/v1/rooms/{room}/messages",
    operation_id = "getRoomMessages",
    params(RoomPath, MessagesQuery),
    responses(
        (status = 200, body = History, description = "The messages, the oldest first"),
        (status = 404, description = "`not_found`: the message that the page should be around is not stored"),
        (status = 503, description = "`unreachable`: the owner of the messages did not answer in time"),
    ),
)]
pub(super) async fn get_room_messages(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    Query(query): Query<MessagesQuery>,
) -> Answer {
    read(&admin, &Room(room), query.page()?).await
}

async fn read(admin: &Admin, stream: &StreamKey, page: Page) -> Answer {
    let messages = admin.service.messages(stream, page).await;
    let messages = messages.map_err(|code| {
        let message = match code {
            ErrorCode::NotFound => "there is no such message",
            _ => "the node that owns the messages, or the archive, has not answered",
        };
        Fault::new(code, message)
    })?;
    Ok(json(&History::new(stream, &messages)))
}

#[derive(Serialize, ToSchema)]
pub(super) struct Removed<'a> {
    /// The user that the call named.
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<&'a str>,
    /// The room that the call named.
    #[serde(skip_serializing_if = "Option::is_none")]
    room: Option<&'a str>,
    /// How many messages were removed.
    #[serde(rename = "removed")]
    count: u64,
}

impl<'a> Removed<'a> {
    /// Returns the answer to a call that has named a user or a room, and has removed `count` messages.
    pub fn new(named: &'a StreamKey, count: u64) -> Self {
        let (user, room) = match named {
            Inbox(user) => (Some(user.as_str()), None),
            Room(room) => (None, Some(room.as_str())),
        };
        Self { user, room, count }
    }
}

/// Removes all messages that are kept for a user
///
/// Clients that have not had them hear `recovered: false` when they come back. A node that misses the removal loses the messages
/// when it meets one that has it.
#[utoipa::path(
    delete,
    path = "/v1/users/{user}/messages",
    operation_id = "clearInbox",
    params(UserPath, IdempotencyHeader),
    responses(
        (status = 200, body = Removed, description = "The removal is stored on --min-copies nodes"),
        (status = 504, description = "`unknown`: a node did not answer in time; the messages on all others are removed"),
    ),
)]
pub(super) async fn clear_inbox(
    State(admin): AdminState,
    UserPath(user): UserPath,
    IdempotencyHeader(key): IdempotencyHeader,
) -> Answer {
    remove(&admin, Removal::AllIn(Inbox(user)), key).await
}

/// Removes all messages that are kept in a room
///
/// Clients that have not had them hear `recovered: false` when they come back. A node that misses the removal loses the messages
/// when it meets one that has it.
#[utoipa::path(
    delete,
    path = "/v1/rooms/{room}/messages",
    operation_id = "clearRoom",
    params(RoomPath, IdempotencyHeader),
    responses(
        (status = 200, body = Removed, description = "The removal is stored on --min-copies nodes"),
        (status = 504, description = "`unknown`: a node did not answer in time; the messages on all others are removed"),
    ),
)]
pub(super) async fn clear_room(
    State(admin): AdminState,
    RoomPath(room): RoomPath,
    IdempotencyHeader(key): IdempotencyHeader,
) -> Answer {
    remove(&admin, Removal::AllIn(Room(room)), key).await
}

/// Removes all stored messages that a user has sent, from every inbox and room
///
/// Clients that have not had them hear `recovered: false` when they come back. A node that misses the removal loses the messages
/// when it meets one that has it.
#[utoipa::path(
    delete,
    path = "/v1/users/{user}/sent",
    operation_id = "removeSent",
    params(UserPath, IdempotencyHeader),
    responses(
        (status = 200, body = Removed, description = "The removal is stored on --min-copies nodes"),
        (status = 504, description = "`unknown`: a node did not answer in time; the messages on all others are removed"),
    ),
)]
pub(super) async fn remove_sent(
    State(admin): AdminState,
    UserPath(user): UserPath,
    IdempotencyHeader(key): IdempotencyHeader,
) -> Answer {
    remove(&admin, Removal::SentBy(user), key).await
}

async fn remove(admin: &Admin, removal: Removal, key: Option<IdempotencyKey>) -> Answer {
    let count = admin.service.remove(&removal, key.as_ref()).await;
    let message =
        "a node has not answered; its messages may still be there, those of all others are removed";
    let count = count.map_err(|code| Fault::new(code, message))?;
    let named = match removal {
        Removal::AllIn(stream) => stream,
        Removal::SentBy(user) => Inbox(user),
    };
    Ok(json(&Removed::new(&named, count)))
}

#[derive(Serialize, ToSchema)]
struct Compacted {
    /// The ids of the nodes that are done, sorted. A node that is down is not among them.
    nodes: Vec<String>,
}

/// Erases what was removed or has expired from the data directories of all live nodes
///
/// The answer comes when all of them are done, which may take longer than `--request-timeout`.
#[utoipa::path(
    post,
    path = "/v1/compact",
    responses(
        (status = 200, body = Compacted, description = "Every live node has compacted its files"),
        (status = 504,
            description = "`unknown`: a node did not answer in time, or its disk has failed; all others have compacted their files"),
    ),
)]
pub(super) async fn compact(State(admin): AdminState) -> Answer {
    let nodes = admin.service.compact().await;
    let message =
        "a node has not answered, or its disk has failed; all others have compacted their files";
    let nodes = nodes.map_err(|code| Fault::new(code, message))?;
    let nodes = nodes.iter().map(ToString::to_string).collect();
    Ok(json(&Compacted { nodes }))
}

#[cfg(test)]
mod tests {
    use ringpost_protocol::api::query::parse_query;

    use super::*;

    #[test]
    fn a_page_of_messages_has_one_position() {
        let page = |query| parse_query::<MessagesQuery>(query)?.page();
        assert!(page("since=0:0&limit=5").is_ok_and(|page| page.limit == 5 && !page.is_latest));
        assert_eq!(page("since=0:0&before=0:0").unwrap_err().status, 400);
        assert!(page("around_from=ann&around_id=1").is_ok_and(|page| page.around.is_some()));
        for query in ["around_id=1", "around_from=ann&around_id=1&since=0:0"] {
            assert_eq!(page(query).unwrap_err().status, 400, "{query}");
        }
    }
}
