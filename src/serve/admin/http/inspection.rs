//! Operator endpoints that query all nodes at once. See `docs/reference/http-api.md`.

use std::collections::BTreeMap;
use std::convert::Infallible;

use axum::body::Body;
use axum::extract::{Request, State};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use ringpost_base::id::Quoted;
use ringpost_base::util::json::to_vec;
use ringpost_base::util::raw_json::OwnedJson;
use ringpost_chat::OFFSET_END;
use ringpost_common::error::ErrorCode;
use ringpost_common::id::StreamKey;
use ringpost_common::metrics::history::Report;
use ringpost_net::credentials::KeyPermissions;
use ringpost_protocol::api::query::Flag;
use ringpost_protocol::api::{Fault, bad};
use ringpost_protocol::client::json::schemas::Name;
use ringpost_protocol::client::{checked_room, checked_user};
use ringpost_protocol::inspect::{Activity, Inspection};
use ringpost_protocol::websocket::handshake::set_headers;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::{IntoParams, ToSchema};

use super::extract::{AdminState, Query};
use crate::inspector::Survey;
use crate::request::{check_content_type, read_body_up_to};
use crate::response::{HandlerResult, json, respond};

/// Number of empty polls, about two seconds' worth, after which a tail sends a keepalive comment.
/// This lets both ends detect a dead connection.
const IDLE_POLLS_MAX: usize = 10;
/// Maximum body size for `PUT /v1/log-filter`.
const LOG_FILTER_BYTES_MAX: usize = 4096;

/// The IDs of live nodes that did not respond within two seconds. For a user or room, this also
/// includes nodes that are down.
#[derive(Serialize, ToSchema)]
pub(super) struct Missing(pub Vec<String>);

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct StatsQuery {
    /// Return only samples after this time, in milliseconds since the Unix epoch.
    #[param(value_type = Option<u64>, default = 0, maximum = 9_007_199_254_740_991_u64)]
    since: Option<String>,
}

/// Recent metric samples and alerts from all nodes.
#[derive(Serialize, ToSchema)]
struct Stats {
    /// The current time on the node that served the request, in milliseconds since the Unix epoch.
    now: u64,
    /// Each node's report, keyed by node ID.
    #[schema(value_type = BTreeMap<String, Report>, inline)]
    nodes: BTreeMap<String, OwnedJson>,
    /// The IDs of live nodes that did not respond.
    missing: Vec<String>,
}

/// Retrieve recent statistics
///
/// Returns every node's active alerts and its last 15 minutes of metric samples. The dashboard uses
/// this endpoint.
#[utoipa::path(
    get,
    path = "/v1/stats",
    operation_id = "getStats",
    params(StatsQuery),
    responses(
        (status = 200, body = Stats, description = "The reports of the nodes that responded."),
    ),
)]
pub(super) async fn get_stats(
    State(admin): AdminState,
    Query(query): Query<StatsQuery>,
) -> HandlerResult {
    let since_ms = query.since.map_or(Some(0), |text| text.parse().ok());
    let since_ms = since_ms
        .filter(|since_ms| *since_ms < OFFSET_END)
        .ok_or_else(|| bad("`since` must be milliseconds since the Unix epoch"))?;
    let now = admin.router.unix_ms();
    let nodes = admin.router.cluster.live_nodes();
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
    /// The nodes that did not respond.
    missing: Missing,
    /// The ID of the node that served the request.
    node: &'a str,
    /// For each other node, the settings that differ from `settings`.
    #[schema(value_type = BTreeMap<String, BTreeMap<String, Value>>)]
    others: BTreeMap<String, Map<String, Value>>,
    /// This node's settings, keyed as in a configuration file, plus `log_filter`.
    #[schema(value_type = BTreeMap<String, Value>)]
    settings: Map<String, Value>,
}

/// Retrieve the configuration
///
/// Returns the settings that this node is running with, and the settings that differ on each other
/// node. Secrets are omitted.
#[utoipa::path(
    get,
    path = "/v1/config",
    operation_id = "getConfig",
    responses(
        (status = 200, body = inline(RunningSettings), description = "The running configuration."),
        (status = 501,
            description = "`unsupported`: the node was not started by `ringpost serve`."),
    ),
)]
pub(super) async fn get_config(State(admin): AdminState) -> HandlerResult {
    let node = admin.router.me().as_str();
    let nodes = admin.router.cluster.live_nodes();
    let survey = admin
        .inspector
        .survey::<Map<String, Value>>(nodes, &Inspection::Settings);
    let Survey { mut found, missing } = survey.await;
    let settings = found.remove(node).ok_or_else(embedded_node_error)?;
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
    /// Change the filter only on this node, which must be a live member.
    #[param(pattern = "^[A-Za-z0-9._-]{1,64}$")]
    node: Option<String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct LogFilter {
    /// A filter in `RUST_LOG` syntax, except that every module needs an explicit level. An empty
    /// string restores the filter from startup.
    filter: String,
}

#[derive(Serialize, ToSchema)]
struct LogFilters {
    /// The nodes that did not respond.
    missing: Missing,
    /// Each node's new filter, keyed by node ID.
    nodes: BTreeMap<String, String>,
}

/// Set the log filter
///
/// Replaces the log filter on all live nodes, or on one of them, until the next restart.
#[utoipa::path(
    put,
    path = "/v1/log-filter",
    operation_id = "setLogFilter",
    params(LogFilterQuery),
    request_body(content = inline(LogFilter), description = "The new filter."),
    responses(
        (status = 200, body = inline(LogFilters), description = "Each node's new filter."),
        (status = 413, description = "`too_large`: the body exceeds 4 KiB."),
        (status = 415, description = "`bad_request`: the `Content-Type` is not JSON."),
        (status = 501,
            description = "`unsupported`: the node was not started by `ringpost serve`."),
    ),
)]
pub(super) async fn set_log_filter(
    State(admin): AdminState,
    Query(query): Query<LogFilterQuery>,
    request: Request,
) -> HandlerResult {
    check_content_type(request.headers())?;
    let controls = admin
        .router
        .inspections
        .controls
        .get()
        .ok_or_else(embedded_node_error)?;
    let body = read_body_up_to(request.into_body(), LOG_FILTER_BYTES_MAX).await?;
    let filter = serde_json::from_slice(&body).map(|LogFilter { filter }| filter);
    let Some(filter) = filter.ok().filter(|filter| controls.is_log_filter(filter)) else {
        return Err(bad(concat!(
            "the body must have a filter with a level in each part: ",
            r#"{"filter":"info,ringpost=debug"}"#,
        )));
    };
    let mut nodes = admin.router.cluster.live_nodes();
    if let Some(only) = query.node {
        nodes.retain(|node| node.as_str() == only);
        if nodes.is_empty() {
            return Err(bad(format!("{} is not a live member", Quoted::new(&only))));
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

fn embedded_node_error() -> Fault {
    let message =
        "this node was not started by `ringpost serve`: its application manages settings and logs";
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
    /// Include message bodies in the events.
    #[param(value_type = Option<bool>, default = false)]
    bodies: Option<Flag>,
}

/// Tail a user or room
///
/// Streams live events for a user or room from all nodes. The stream stays open until you
/// disconnect or your API key is revoked.
#[utoipa::path(
    get,
    path = "/v1/tail",
    params(TailQuery),
    responses(
        (status = 200, body = String, content_type = "text/event-stream",
            description = "A stream of server-sent events. Each event's data is an `Activity`."),
        (status = 429, description = "`rate_limited`: the cluster already has 32 open tails."),
    ),
)]
pub(super) async fn tail(
    State(admin): AdminState,
    Query(query): Query<TailQuery>,
    request: Request,
) -> HandlerResult {
    let subject = match (&query.user, &query.room) {
        (Some(user), None) => StreamKey::Inbox(checked_user(user)?),
        (None, Some(room)) => StreamKey::Room(checked_room(room)?),
        _ => return Err(bad("specify either `user` or `room`")),
    };
    let has_bodies = query.bodies == Some(Flag(true));
    let (tail, first) = admin.inspector.open_tail(subject, has_bodies).await?;
    // The nodes are polled only as the caller reads, so events do not pile up behind a slow reader.
    let state = (admin, tail, request.map(drop));
    let rest = stream::unfold(state, |(admin, mut tail, request)| async move {
        let mut activity = Vec::new();
        for _ in 0..IDLE_POLLS_MAX {
            activity = admin.inspector.follow(&mut tail).await;
            if !activity.is_empty() {
                break;
            }
        }
        // Check the key on every batch, so that revoking it ends the stream.
        let may_read = admin.request_permissions(&request) >= Some(KeyPermissions::ReadOnly);
        may_read.then_some((activity, (admin, tail, request)))
    });
    let batches = stream::iter([first]).chain(rest);
    let events = batches.map(|batch| Ok::<_, Infallible>(server_sent_events(&batch)));
    let mut response = respond(200, "text/event-stream", Body::from_stream(events));
    // Stop nginx from buffering the events.
    set_headers(&mut response, &[("x-accel-buffering", "no")]);
    Ok(response)
}

/// Encodes a batch as server-sent events, or as a keepalive comment if it is empty. Compact JSON
/// contains no newlines, so each event fits on one `data` line.
fn server_sent_events(batch: &[Activity]) -> Bytes {
    if batch.is_empty() {
        return Bytes::from_static(b":\n\n");
    }
    let event = |activity| [&b"data: "[..], &to_vec(activity), b"\n\n"].concat();
    batch.iter().flat_map(event).collect()
}
