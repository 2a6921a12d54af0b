//! The calls with which an operator looks into all nodes at once. docs/operations/inspecting.md describes them.

use std::collections::BTreeMap;
use std::convert::Infallible;

use axum::body::Body;
use axum::extract::{Request, State};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use ringpost_base::error::ErrorCode;
use ringpost_base::id::{Quoted, StreamKey};
use ringpost_base::metrics::history::Report;
use ringpost_base::util::json::to_vec;
use ringpost_chat::OFFSET_END;
use ringpost_protocol::api::query::Flag;
use ringpost_protocol::api::{Fault, bad, room_name, user_id};
use ringpost_protocol::client::json::schemas::Name;
use ringpost_protocol::inspect::{Activity, Inspection};
use ringpost_protocol::websocket::handshake::set_headers;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Map, Value};
use utoipa::{IntoParams, ToSchema};

use super::extract::{AdminState, Query};
use crate::admin::request::{check_content_type, read_body_up_to};
use crate::admin::response::{Answer, json, respond};
use crate::credentials::KeyPermissions;
use crate::service::Survey;

/// Number of empty polls after which a tail writes a comment: about every two seconds. So both ends notice a dead connection.
const QUIET_POLLS_MAX: usize = 10;
/// Maximum size of the body of `PUT /v1/log-filter`.
const LOG_FILTER_BYTES_MAX: usize = 4096;

/// Live members that have not answered within two seconds. For a user or room also those that are down.
#[derive(Serialize, ToSchema)]
pub(super) struct Missing(pub Vec<String>);

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct StatsQuery {
    /// Return only samples after this time, in milliseconds since the Unix epoch.
    #[param(value_type = Option<u64>, default = 0, maximum = 9_007_199_254_740_991_u64)]
    since: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct Stats {
    /// The time of the node that answers, in milliseconds since the Unix epoch.
    now: u64,
    /// By node id.
    #[schema(value_type = BTreeMap<String, Report>, inline)]
    nodes: BTreeMap<String, Box<RawValue>>,
    /// Live members that did not answer.
    missing: Vec<String>,
}

/// Returns the last 15 minutes and the alerts of every node, for the dashboard
#[utoipa::path(
    get,
    path = "/v1/stats",
    operation_id = "getStats",
    params(StatsQuery),
    responses((status = 200, body = Stats, description = "The reports of the nodes that have answered")),
)]
pub(super) async fn get_stats(State(admin): AdminState, Query(query): Query<StatsQuery>) -> Answer {
    let since_ms = query.since.map_or(Some(0), |text| text.parse().ok());
    let since_ms = since_ms
        .filter(|since_ms| *since_ms < OFFSET_END)
        .ok_or_else(|| bad("`since` must be milliseconds since the Unix epoch"))?;
    let (now, nodes) = (admin.router.unix_ms(), admin.router.cluster.live_nodes());
    let survey = admin
        .inspector
        .survey(nodes, &Inspection::Stats(since_ms))
        .await;
    Ok(json(&Stats {
        now,
        nodes: survey.found,
        missing: survey.missing,
    }))
}

#[derive(Serialize, ToSchema)]
struct RunningSettings<'a> {
    missing: Missing,
    node: &'a str,
    /// For each other node the settings that differ.
    #[schema(value_type = BTreeMap<String, BTreeMap<String, Value>>)]
    others: BTreeMap<String, Map<String, Value>>,
    /// By their keys in a file, and `log_filter`.
    #[schema(value_type = BTreeMap<String, Value>)]
    settings: Map<String, Value>,
}

/// Returns the running settings, without secrets
#[utoipa::path(
    get,
    path = "/v1/config",
    operation_id = "getConfig",
    responses(
        (status = 200, body = inline(RunningSettings), description = "The settings"),
        (status = 501, description = "`unsupported`: the node was not started by `ringpost serve`"),
    ),
)]
pub(super) async fn get_config(State(admin): AdminState) -> Answer {
    let (node, nodes) = (
        admin.router.me().as_str(),
        admin.router.cluster.live_nodes(),
    );
    let survey = admin
        .inspector
        .survey::<Map<String, Value>>(nodes, &Inspection::Settings);
    let Survey { mut found, missing } = survey.await;
    let settings = found.remove(node).ok_or_else(not_served)?;
    for other in found.values_mut() {
        other.retain(|key, value| settings.get(key) != Some(value));
    }
    Ok(json(&RunningSettings {
        missing: Missing(missing),
        node,
        others: found,
        settings,
    }))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct LogFilterQuery {
    /// Only on this node, which must be a live member.
    #[param(pattern = "^[A-Za-z0-9._-]{1,64}$")]
    node: Option<String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct LogFilter {
    /// As in `RUST_LOG`, but each module needs a level. An empty one brings back that of the start.
    filter: String,
}

#[derive(Serialize, ToSchema)]
struct LogFilters {
    missing: Missing,
    nodes: BTreeMap<String, String>,
}

/// Replaces the filter of the log until the next restart
#[utoipa::path(
    put,
    path = "/v1/log-filter",
    operation_id = "setLogFilter",
    params(LogFilterQuery),
    request_body(content = inline(LogFilter), description = "The filter"),
    responses(
        (status = 200, body = inline(LogFilters), description = "The new filter of each node"),
        (status = 413, description = "`too_large`: the body has more than 4 KiB"),
        (status = 415, description = "`bad_request`: the body is not JSON by its Content-Type"),
        (status = 501, description = "`unsupported`: the node was not started by `ringpost serve`"),
    ),
)]
pub(super) async fn set_log_filter(
    State(admin): AdminState,
    Query(query): Query<LogFilterQuery>,
    request: Request,
) -> Answer {
    check_content_type(request.headers())?;
    let controls = admin
        .router
        .inspections
        .controls
        .get()
        .ok_or_else(not_served)?;
    let body = read_body_up_to(request.into_body(), LOG_FILTER_BYTES_MAX).await?;
    let filter = serde_json::from_slice(&body).map(|LogFilter { filter }| filter);
    let Some(filter) = filter.ok().filter(|filter| controls.is_log_filter(filter)) else {
        return Err(bad(
            r#"the body must have a filter with a level in each part: {"filter":"info,ringpost=debug"}"#,
        ));
    };
    let mut nodes = admin.router.cluster.live_nodes();
    if let Some(only) = query.node {
        nodes.retain(|node| node.as_str() == only);
        if nodes.is_empty() {
            return Err(bad(format!("{} is no live member", Quoted::new(&only))));
        }
    }
    let survey = admin
        .inspector
        .survey(nodes, &Inspection::SetLogFilter(filter))
        .await;
    Ok(json(&LogFilters {
        missing: Missing(survey.missing),
        nodes: survey.found,
    }))
}

fn not_served() -> Fault {
    let message =
        "this node was not started by `ringpost serve`: its program has the settings and the log";
    Fault::new(ErrorCode::Unsupported, message)
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct TailQuery {
    /// The user to follow. Exactly one of `user` and `room` is required.
    #[param(value_type = Option<Name>)]
    user: Option<String>,
    /// The room to follow.
    #[param(value_type = Option<Name>)]
    room: Option<String>,
    /// Include the bodies of messages.
    #[param(value_type = Option<bool>, default = false)]
    bodies: Option<Flag>,
}

/// Follows a user or a room on all nodes
///
/// The answer goes on until the caller hangs up, or its key is no longer valid.
#[utoipa::path(
    get,
    path = "/v1/tail",
    params(TailQuery),
    responses(
        (status = 200, body = String, content_type = "text/event-stream",
            description = "Server-sent events. The data of each is an `Activity`."),
        (status = 429, description = "`rate_limited`: the cluster has 32 tails"),
    ),
)]
pub(super) async fn tail(
    State(admin): AdminState,
    Query(query): Query<TailQuery>,
    request: Request,
) -> Answer {
    let subject = match (&query.user, &query.room) {
        (Some(user), None) => StreamKey::Inbox(user_id(user)?),
        (None, Some(room)) => StreamKey::Room(room_name(room)?),
        _ => return Err(bad("give either `user` or `room`")),
    };
    let has_bodies = query.bodies == Some(Flag(true));
    let (tail, first) = admin.inspector.open_tail(subject, has_bodies).await?;
    // The nodes are polled only while the caller reads, so nothing piles up for a slow one.
    let state = (admin, tail, request.map(drop));
    let rest = stream::unfold(state, |(admin, mut tail, request)| async move {
        let mut activity = Vec::new();
        for _ in 0..QUIET_POLLS_MAX {
            activity = admin.inspector.follow(&mut tail).await;
            if !activity.is_empty() {
                break;
            }
        }
        let may_read = admin.permissions_of(&request) >= Some(KeyPermissions::ReadOnly);
        may_read.then_some((activity, (admin, tail, request)))
    });
    let batches = stream::iter([first]).chain(rest);
    let events = batches.map(|batch| Ok::<_, Infallible>(server_sent_events(&batch)));
    let mut response = respond(200, "text/event-stream", Body::from_stream(events));
    // nginx would hold the events back.
    set_headers(&mut response, &[("x-accel-buffering", "no")]);
    Ok(response)
}

/// Returns an event for each activity, or a comment if there is none. Compact JSON has no line break.
fn server_sent_events(batch: &[Activity]) -> Bytes {
    if batch.is_empty() {
        return Bytes::from_static(b":\n\n");
    }
    let event = |activity| [&b"data: "[..], &to_vec(activity), b"\n\n"].concat();
    batch.iter().flat_map(event).collect()
}
