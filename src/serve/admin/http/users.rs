//! Endpoints that retrieve, disconnect and erase a user.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_protocol::api::Fault;
use ringpost_protocol::api::query::Flag;
use ringpost_protocol::api::user::{UserReport, UserSession};
use ringpost_protocol::client::conversation::RoomsQuery;
use ringpost_protocol::client::json::conversations::RoomList;
use ringpost_protocol::inspect::{Activity, ClientDetails, SessionDetails};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use utoipa::{IntoParams, ToSchema};

use super::extract::{AdminState, IdempotencyHeader, Query, UserPath};
use super::inspection::Missing;
use super::messages::Removed;
use crate::inspector::Survey;
use crate::response::{HandlerResult, json};

/// How long to wait for a user's conversations before responding without them.
const CONVERSATIONS_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct UserQuery {
    /// Query all nodes for details. If false, only the user's owner is queried, which is enough to
    /// tell whether the user is online.
    #[param(value_type = Option<bool>, default = true)]
    details: Option<Flag>,
}

/// A user's sessions, placement and inbox.
#[derive(Serialize, ToSchema)]
struct User<'a> {
    /// The user ID.
    #[serde(rename = "user")]
    id: &'a str,
    /// Whether the user has at least one session.
    online: bool,
    /// The user's sessions on all nodes.
    sessions: Vec<Session<'a>>,
    /// The node that owns the user, according to this node. Absent if the ring is empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<&'a str>,
    /// The nodes that would take over if the owner failed, in order of preference.
    successors: Vec<&'a str>,
    /// Absent if no messages have been stored for the user, or if the inbox is currently
    /// unavailable. Listing the inbox's messages distinguishes the two cases.
    #[serde(skip_serializing_if = "Option::is_none")]
    inbox: Option<Inbox>,
    /// The first page of the user's rooms. Only present with `details`, and omitted if it cannot be
    /// read within 2 seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    conversations: Option<RoomList<'a>>,
    /// Recent problems, oldest first: up to 25 session closes, 25 `offline` rejections and 25 other
    /// rejections. Only present with `details`.
    #[serde(skip_serializing_if = "Option::is_none")]
    recent: Option<Vec<Activity>>,
    /// The nodes that could not be queried. Only present with `details`.
    #[serde(skip_serializing_if = "Option::is_none")]
    missing: Option<Missing>,
}

/// One client connection. `address`, `user_agent`, `protocol`, `rooms`, `room_count` and
/// `queued_bytes` are only present with `details`, and only if the session's node responded.
#[derive(Serialize, ToSchema)]
struct Session<'a> {
    /// The node that the session is connected to.
    node: &'a str,
    /// The session ID, as sent to the client in `welcome`.
    #[serde(rename = "session")]
    id: String,
    /// When the session connected, in milliseconds since the Unix epoch, or 0 if unknown.
    since: u64,
    #[serde(flatten)]
    #[schema(inline)]
    client: Option<&'a ClientDetails>,
}

/// The state of a user's inbox.
#[derive(Serialize, ToSchema)]
struct Inbox {
    /// The epoch of the inbox's current position.
    epoch: String,
    /// The offset of the last accepted message.
    offset: u64,
    /// The offset up to which the user has acknowledged all messages.
    acked: u64,
    /// The number of stored messages that the user has not acknowledged.
    waiting: u64,
}

impl<'a> User<'a> {
    /// Builds the response from the owner's report. `preference` yields the owner followed by its
    /// successors. `details` covers the sessions whose nodes responded.
    fn new(
        user: &'a UserId,
        report: &'a UserReport,
        mut preference: impl Iterator<Item = &'a str>,
        details: &'a [SessionDetails],
    ) -> Self {
        let sessions = report.sessions.iter();
        Self {
            id: user.as_str(),
            online: !report.sessions.is_empty(),
            sessions: sessions
                .map(|session| Session::new(session, details))
                .collect(),
            owner: preference.next(),
            successors: preference.collect(),
            inbox: report.inbox.map(|inbox| Inbox {
                epoch: inbox.position.epoch.to_string(),
                offset: inbox.position.offset,
                acked: inbox.acked,
                waiting: inbox.waiting,
            }),
            conversations: None,
            recent: None,
            missing: None,
        }
    }
}

impl<'a> Session<'a> {
    fn new(session: &'a UserSession, details: &'a [SessionDetails]) -> Self {
        let node = session.node.as_str();
        let id = session.session.to_string();
        let details = details
            .iter()
            .find(|other| other.node == node && other.session == id);
        Self {
            node,
            id,
            since: details.map_or(session.since_ms, |details| details.since),
            client: details.map(|details| &details.client),
        }
    }
}

/// Retrieve a user
///
/// Returns whether a user is online, along with the user's sessions on all nodes and the state of
/// the inbox.
///
/// By default, this queries every node. Pass `details=false` if you call it frequently.
#[utoipa::path(
    get,
    path = "/v1/users/{user}",
    operation_id = "getUser",
    params(UserPath, UserQuery),
    responses(
        (status = 200, body = User, description = "The user, according to the user's owner."),
        (status = 503, description = "`unreachable`: the owner did not respond in time."),
    ),
)]
pub(super) async fn get_user(
    State(admin): AdminState,
    UserPath(user): UserPath,
    Query(query): Query<UserQuery>,
) -> HandlerResult {
    let report = admin.service.user(&user).await?;
    let topology = Arc::clone(&admin.router.topology());
    let preference = || {
        topology
            .view
            .preference(user.as_str())
            .map(|node| node.id.as_str())
    };
    if query.details == Some(Flag(false)) {
        return Ok(json(&User::new(&user, &report, preference(), &[])));
    }
    let conversations = admin.service.conversations(&user, RoomsQuery::default());
    let (Survey { found, missing }, conversations) = tokio::join!(
        admin.inspector.subject((&user).into()),
        timeout(CONVERSATIONS_TIMEOUT, conversations),
    );
    let conversations = conversations.ok().and_then(Result::ok);
    Ok(json(&User {
        conversations: conversations.as_ref().map(RoomList::from),
        recent: Some(found.recent),
        missing: Some(Missing(missing)),
        ..User::new(&user, &report, preference(), &found.sessions)
    }))
}

/// The result of disconnecting a user.
#[derive(Serialize, ToSchema)]
struct Closed<'a> {
    /// The user ID.
    user: &'a str,
    /// The number of sessions that were closed.
    closed: u64,
}

/// Disconnect a user
///
/// Closes all of a user's sessions on all nodes with close code 4510. The user can reconnect. A
/// node that is cut off from the cluster at the time closes its sessions when it rejoins.
#[utoipa::path(
    delete,
    path = "/v1/users/{user}/sessions",
    params(UserPath),
    responses(
        (status = 200, body = Closed, description = "Every node has closed the user's sessions."),
        (status = 504,
            description = "`unknown`: a node did not respond in time. The sessions on all other \
                           nodes were closed. Retry the request."),
    ),
)]
pub(super) async fn disconnect(
    State(admin): AdminState,
    UserPath(user): UserPath,
) -> HandlerResult {
    let closed = admin.service.disconnect(&user).await;
    let message = "a node did not respond; the sessions on all others were closed";
    let closed = closed.map_err(|code| Fault::new(code, message))?;
    let user = user.as_str();
    Ok(json(&Closed { user, closed }))
}

/// Erase a user
///
/// Permanently removes a user's memberships and their preferences, inbox, sent messages and
/// reactions, and returns the number of messages removed. The user's sessions stay open.
#[utoipa::path(
    delete,
    path = "/v1/users/{user}",
    operation_id = "eraseUser",
    params(UserPath, IdempotencyHeader),
    responses(
        (status = 200, body = Removed,
            description = "The removals are stored on `--min-replicas` nodes."),
        (status = 429,
            description = "`rate_limited`: the node is handling too many membership requests. \
                           Nothing was changed."),
        (status = 503,
            description = "`unreachable`: the owner was unreachable, or too few replicas \
                           responded in time. The removal may still have taken effect, so retry \
                           the request."),
        (status = 504,
            description = "`unknown`: a node did not finish searching for the user's messages. \
                           Retry the request."),
        (status = 507, description = "`inbox_full`: a node has reached its memory limit."),
    ),
)]
pub(super) async fn erase_user(
    State(admin): AdminState,
    UserPath(user): UserPath,
    IdempotencyHeader(key): IdempotencyHeader,
) -> HandlerResult {
    let count = admin.service.erase_user(&user, key.as_ref()).await?;
    Ok(json(&Removed::new(&StreamKey::Inbox(user), count)))
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::NodeId;
    use ringpost_chat::{EpochId, Position};
    use ringpost_common::id::SessionId;
    use ringpost_protocol::api::reply::encoded;
    use ringpost_protocol::api::user::InboxReport;

    use super::*;

    #[test]
    fn encodes_sessions_owner_and_inbox() {
        let bob = UserId::new("b\"ob").unwrap();
        let session = UserSession {
            node: NodeId::new("n1").unwrap(),
            session: SessionId(31),
            since_ms: 1_732_350_000_123,
        };
        let online = UserReport {
            sessions: vec![session],
            inbox: Some(InboxReport {
                position: Position {
                    epoch: EpochId::ZERO,
                    offset: 9,
                },
                acked: 7,
                waiting: 2,
            }),
        };
        assert_eq!(
            encoded(&User::new(&bob, &online, ["n2", "n1"].into_iter(), &[])),
            r#"{"user":"b\"ob","online":true,"sessions":[{"node":"n1","session":"000000000000001f","since":1732350000123}],"owner":"n2","successors":["n1"],"inbox":{"epoch":"0","offset":9,"acked":7,"waiting":2}}"#
        );
        assert_eq!(
            encoded(&User::new(
                &bob,
                &UserReport::default(),
                [].into_iter(),
                &[]
            )),
            r#"{"user":"b\"ob","online":false,"sessions":[],"successors":[]}"#
        );
        let user = bob.as_str();
        let closed = 3;
        assert_eq!(
            encoded(&Closed { user, closed }),
            r#"{"user":"b\"ob","closed":3}"#
        );
        assert_eq!(
            encoded(&Removed::new(&(&bob).into(), 3)),
            r#"{"user":"b\"ob","removed":3}"#
        );
    }
}
