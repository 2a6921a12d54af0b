//! The calls with which an operator looks into the cluster. docs/inspecting.md describes them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http_body_util::StreamBody;
use hyper::Request;
use hyper::body::{Frame, Incoming};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Map, Value};
use tokio::time::timeout;

use super::api::check_content_type;
use super::{Admin, Answer, Body, json, respond};
use crate::credentials::KeyRights;
use crate::error::ErrorCode;
use crate::id::{RoomName, Shown, StreamKey, UserId};
use crate::inspect::{Activity, Inspection, RoomState, RoomSummary, SessionDetails};
use crate::protocol::api::reply::{self, SessionJson, UserJson};
use crate::protocol::api::route::{page_of, parameter, ranking_of, since_of, subject_of, switch};
use crate::protocol::api::{Fault, bad};
use crate::protocol::conversation::RoomsQuery;
use crate::protocol::json::conversations::RoomList;
use crate::protocol::json::objects::Roster;
use crate::service::Survey;
use crate::util::json::to_vec;
use crate::websocket::handshake::set_headers;

/// After this time a user is shown without conversations.
const CONVERSATIONS_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of empty polls after which a tail writes a comment: about every two seconds. So both ends notice a dead connection.
const QUIET_POLLS_MAX: usize = 10;
/// Maximum size of the body of `PUT /v1/log-filter`.
const LOG_FILTER_BYTES_MAX: usize = 4096;

/// The answer of the owner of a user or room, with what all nodes add.
#[derive(Serialize)]
struct Detailed<'a, T> {
    #[serde(flatten)]
    brief: T,
    #[serde(flatten)]
    room: Option<RoomState>,
    #[serde(skip_serializing_if = "Option::is_none")]
    conversations: Option<RoomList<'a>>,
    recent: Vec<Activity>,
    missing: Vec<String>,
}

/// A session, with its details unless its node has not answered.
#[derive(Serialize)]
#[serde(untagged)]
enum AnySession<'a> {
    Detailed(&'a SessionDetails),
    Brief(SessionJson<'a>),
}

impl Admin {
    /// `GET /v1/users/{user}`: the sessions, the owner and the inbox of a user, and by default the details.
    pub(super) async fn user(&self, user: &UserId, query: &str) -> Answer {
        let has_details = switch(query, "details")?.unwrap_or(true);
        let known = self.service.user(user).await?;
        let topology = Arc::clone(&self.router.topology());
        let preference = || (topology.view.preference(user.as_str())).map(|it| it.id.as_str());
        if !has_details {
            return Ok(json(200, reply::user(user, &known, preference())));
        }
        let conversations = self.service.conversations(user, RoomsQuery::default());
        let (Survey { found, missing }, conversations) = tokio::join!(
            self.inspector.subject(user.into()),
            timeout(CONVERSATIONS_TIMEOUT, conversations),
        );
        let conversations = conversations.ok().and_then(Result::ok);
        let brief = UserJson::new(user, &known, preference(), |session| {
            let (node, id) = (session.node.as_str(), session.session.to_string());
            let details = (found.sessions.iter()).find(|it| it.node == node && it.session == id);
            details.map_or(AnySession::Brief(session.into()), AnySession::Detailed)
        });
        let reply = Detailed {
            brief,
            room: None,
            conversations: conversations.as_ref().map(Into::into),
            recent: found.recent,
            missing,
        };
        Ok(json(200, reply::encoded(&reply)))
    }

    /// `GET /v1/rooms/{room}`: a page of the users in a room, and on request the details.
    pub(super) async fn room(&self, room: &RoomName, query: &str) -> Answer {
        let ((after, limit), has_details) = (page_of(query)?, switch(query, "details")?);
        let page = self.service.room(room, after.as_ref(), limit).await?;
        if has_details != Some(true) {
            return Ok(json(200, reply::room(room, &page)));
        }
        let Survey { found, missing } = self.inspector.subject(StreamKey::Room(room.clone())).await;
        let reply = Detailed {
            brief: Roster::new(room, &page),
            room: found.room.map(|it| it.state),
            conversations: None,
            recent: found.recent,
            missing,
        };
        Ok(json(200, to_vec(&reply)))
    }

    /// `GET /v1/rooms`: the busiest rooms of the cluster.
    pub(super) async fn rooms(&self, query: &str) -> Answer {
        #[derive(Serialize)]
        struct Listing {
            rooms: Vec<RoomSummary>,
            total: usize,
            missing: Vec<String>,
        }
        let (prefix, limit) = ranking_of(query)?;
        let Survey { found, missing } = self.inspector.rooms(&prefix, limit).await;
        let (rooms, total) = (found.rooms, found.total);
        Ok(json(
            200,
            to_vec(&Listing {
                rooms,
                total,
                missing,
            }),
        ))
    }

    /// `GET /v1/stats`: the last minutes of each node, for the dashboard.
    pub(super) async fn stats(&self, query: &str) -> Answer {
        #[derive(Serialize)]
        struct Stats {
            now: u64,
            nodes: BTreeMap<String, Box<RawValue>>,
            missing: Vec<String>,
        }
        let (inspection, now) = (Inspection::Stats(since_of(query)?), self.router.unix_ms());
        let survey = self
            .inspector
            .survey(self.router.cluster.live_nodes(), &inspection)
            .await;
        let (nodes, missing) = (survey.found, survey.missing);
        Ok(json(
            200,
            to_vec(&Stats {
                now,
                nodes,
                missing,
            }),
        ))
    }

    /// `GET /v1/config`: the running settings of this node, and those in which others differ.
    pub(super) async fn config(&self) -> Answer {
        let nodes = self.router.cluster.live_nodes();
        let survey = self
            .inspector
            .survey::<Map<String, Value>>(nodes, &Inspection::Settings);
        let (Survey { mut found, missing }, node) = (survey.await, self.router.me().as_str());
        let settings = found.remove(node).ok_or_else(not_served)?;
        for other in found.values_mut() {
            other.retain(|key, value| settings.get(key) != Some(value));
        }
        let reply = serde_json::json!({"node": node, "settings": settings, "others": found, "missing": missing});
        Ok(json(200, to_vec(&reply)))
    }

    /// `PUT /v1/log-filter`: replaces the filter of the log on all nodes, or on one.
    pub(super) async fn set_log_filter(
        &self,
        request: &Request<()>,
        body: &mut Incoming,
    ) -> Answer {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Wanted {
            filter: String,
        }
        check_content_type(request)?;
        let controls = self
            .router
            .inspections
            .controls
            .get()
            .ok_or_else(not_served)?;
        let body = Self::body_up_to(body, LOG_FILTER_BYTES_MAX).await?;
        let wanted = serde_json::from_slice::<Wanted>(&body).ok();
        let Some(Wanted { filter }) = wanted.filter(|it| controls.is_log_filter(&it.filter)) else {
            return Err(bad(
                r#"the body must have a filter with a level in each part: {"filter":"info,ringpost=debug"}"#,
            ));
        };
        let mut nodes = self.router.cluster.live_nodes();
        if let Some(only) = parameter(request.uri().query().unwrap_or_default(), "node")? {
            nodes.retain(|it| it.as_str() == only);
            if nodes.is_empty() {
                return Err(bad(format!("{} is no live member", Shown::new(&only))));
            }
        }
        let inspection = Inspection::SetLogFilter(filter);
        let Survey { found, missing } = self.inspector.survey::<String>(nodes, &inspection).await;
        let reply = serde_json::json!({"nodes": found, "missing": missing});
        Ok(json(200, to_vec(&reply)))
    }

    /// `GET /v1/tail`: the activity of a user or room as server-sent events, until the caller hangs up or loses its key.
    ///
    /// The nodes are polled only while the caller reads, so nothing piles up for a slow one.
    pub(super) async fn tail(self: &Arc<Self>, request: Request<()>) -> Answer {
        let query = request.uri().query().unwrap_or_default();
        let (subject, has_bodies) = (subject_of(query)?, switch(query, "bodies")? == Some(true));
        let (tail, first) = self.inspector.open_tail(subject, has_bodies).await?;
        let state = (Arc::clone(self), tail, request);
        let rest = stream::unfold(state, |(admin, mut tail, request)| async move {
            let mut activity = Vec::new();
            for _ in 0..QUIET_POLLS_MAX {
                activity = admin.inspector.follow(&mut tail).await;
                if !activity.is_empty() {
                    break;
                }
            }
            let may_read = admin.rights_of(&request) >= Some(KeyRights::ReadOnly);
            may_read.then_some((activity, (admin, tail, request)))
        });
        let batches = stream::iter([first]).chain(rest);
        let frames = batches.map(|it| Ok::<_, Infallible>(Frame::data(server_sent_events(&it))));
        let mut response = respond(200, "text/event-stream", Bytes::new());
        // nginx would hold the events back.
        set_headers(&mut response, &[("x-accel-buffering", "no")]);
        Ok(response.map(|_| Body::new(StreamBody::new(frames))))
    }
}

/// Returns an event for each activity, or a comment if there is none. Compact JSON has no line break.
fn server_sent_events(activity: &[Activity]) -> Bytes {
    if activity.is_empty() {
        return Bytes::from_static(b":\n\n");
    }
    let event = |it| [&b"data: "[..], &to_vec(it), b"\n\n"].concat();
    activity.iter().flat_map(event).collect()
}

fn not_served() -> Fault {
    let message =
        "this node was not started by `ringpost serve`: its program has the settings and the log";
    Fault::new(ErrorCode::Unsupported, message)
}
