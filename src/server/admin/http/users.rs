//! The calls that look up, disconnect and erase a user.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use ringpost_base::id::{StreamKey, UserId};
use ringpost_protocol::api::Fault;
use ringpost_protocol::api::query::Flag;
use ringpost_protocol::api::user::{UserReport, UserSession};
use ringpost_protocol::client::conversation::RoomsQuery;
use ringpost_protocol::client::json::conversations::RoomList;
use ringpost_protocol::inspect::{Activity, SessionDetails};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use utoipa::{IntoParams, ToSchema};

use super::extract::{AdminState, IdempotencyHeader, Query, UserPath};
use super::inspection::Missing;
use super::messages::Removed;
use crate::admin::response::{Answer, json};
use crate::service::Survey;

/// After this time a user is shown without conversations.
const CONVERSATIONS_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct UserQuery {
    /// Ask all nodes. With `false` only the owner is asked, which is enough to see whether the user is online.
    #[param(value_type = Option<bool>, default = true)]
    details: Option<Flag>,
}

#[derive(Serialize, ToSchema)]
struct User<'a> {
    #[serde(rename = "user")]
    id: &'a str,
    online: bool,
    sessions: Vec<Session<'a>>,
    /// The node that owns the user, as this node computes it. Absent if the ring is empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    owner: Option<&'a str>,
    /// The nodes that take over if the owner fails, the next one first.
    successors: Vec<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    inbox: Option<Inbox>,
    #[serde(skip_serializing_if = "Option::is_none")]
    conversations: Option<RoomList<'a>>,
    /// With `details`: the last 25 closes, 25 refusals with `offline` and 25 other refusals, the oldest first.
    #[serde(skip_serializing_if = "Option::is_none")]
    recent: Option<Vec<Activity>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    missing: Option<Missing>,
}

#[derive(Serialize, ToSchema)]
struct Session<'a> {
    /// The node that it is connected to.
    node: &'a str,
    /// Its id, as in its `welcome`.
    #[serde(rename = "session")]
    id: String,
    /// When it connected, in milliseconds since the Unix epoch; 0 if that is not known.
    since: u64,
    #[serde(flatten)]
    #[schema(inline)]
    client: Option<Client<'a>>,
}

/// What only the node of a session knows about it.
#[derive(Serialize, ToSchema)]
struct Client<'a> {
    /// The IP address and port of the client. This and the following need `details`, and an answer of its node.
    address: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    user_agent: Option<&'a str>,
    protocol: &'a str,
    /// Up to 100 of its rooms.
    rooms: &'a [String],
    room_count: usize,
    /// Replies and stored messages that wait to be written to it.
    queued_bytes: usize,
}

/// The state of the user's inbox. Absent if nothing is stored for the user.
#[derive(Serialize, ToSchema)]
struct Inbox {
    epoch: String,
    /// The last message that was accepted.
    offset: u64,
    /// The user has acknowledged everything up to this offset.
    acked: u64,
    /// Stored messages that the user has not acknowledged.
    waiting: u64,
}

impl<'a> User<'a> {
    /// Describes a user as its owner reports it. `preference` names the owner, then its successors. `details` are those of the
    /// sessions whose nodes have answered.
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
        let (node, id) = (session.node.as_str(), session.session.to_string());
        let details = details
            .iter()
            .find(|other| other.node == node && other.session == id);
        Self {
            node,
            id,
            since: details.map_or(session.since_ms, |details| details.since),
            client: details.map(|details| Client {
                address: &details.address,
                user_agent: details.user_agent.as_deref(),
                protocol: &details.protocol,
                rooms: &details.rooms,
                room_count: details.room_count,
                queued_bytes: details.queued_bytes,
            }),
        }
    }
}

/// Returns whether a user is online, and the user's sessions on all nodes
#[utoipa::path(
    get,
    path = "/v1/users/{user}",
    operation_id = "getUser",
    params(UserPath, UserQuery),
    responses(
        (status = 200, body = User, description = "The user's sessions, as the user's owner knows them"),
        (status = 503, description = "`unreachable`: the user's owner did not answer in time"),
    ),
)]
pub(super) async fn get_user(
    State(admin): AdminState,
    UserPath(user): UserPath,
    Query(query): Query<UserQuery>,
) -> Answer {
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

#[derive(Serialize, ToSchema)]
struct Closed<'a> {
    user: &'a str,
    /// How many sessions were closed.
    closed: u64,
}

/// Closes all sessions of a user, on all nodes, with code 4510
///
/// The user may connect again.
#[utoipa::path(
    delete,
    path = "/v1/users/{user}/sessions",
    params(UserPath),
    responses(
        (status = 200, body = Closed, description = "Every node has closed the sessions that it had"),
        (status = 504, description = "`unknown`: a node did not answer in time; the sessions on all others are closed"),
    ),
)]
pub(super) async fn disconnect(State(admin): AdminState, UserPath(user): UserPath) -> Answer {
    let closed = admin.service.disconnect(&user).await;
    let message = "a node has not answered; the sessions on all others are closed";
    let closed = closed.map_err(|code| Fault::new(code, message))?;
    let user = user.as_str();
    Ok(json(&Closed { user, closed }))
}

/// Erases the inbox, the memberships and the sent messages of a user
///
/// The user's sessions stay open.
#[utoipa::path(
    delete,
    path = "/v1/users/{user}",
    operation_id = "eraseUser",
    params(UserPath, IdempotencyHeader),
    responses(
        (status = 200, body = Removed, description = "The removals are stored on --min-copies nodes"),
        (status = 429, description = "`rate_limited`: the node has too many calls about members; nothing has changed"),
        (status = 503,
            description = "`unreachable`: an owner or enough copies did not answer in time. A removal may have happened all the \
                           same; repeat the call"),
        (status = 504, description = "`unknown`: a node did not finish its search for the user's messages; repeat the call"),
        (status = 507, description = "`inbox_full`: a node has no memory left"),
    ),
)]
pub(super) async fn erase_user(
    State(admin): AdminState,
    UserPath(user): UserPath,
    IdempotencyHeader(key): IdempotencyHeader,
) -> Answer {
    let count = admin.service.erase_user(&user, key.as_ref()).await?;
    Ok(json(&Removed::new(&StreamKey::Inbox(user), count)))
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::{NodeId, SessionId};
    use ringpost_chat::{EpochId, Position};
    use ringpost_protocol::api::reply::encoded;
    use ringpost_protocol::api::user::InboxReport;

    use super::*;

    #[test]
    fn a_user_report_has_sessions_an_owner_and_an_inbox() {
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
        let (user, closed) = (bob.as_str(), 3);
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
