//! The admin endpoints for operators, supervisors and Prometheus. They use the paths and fields of
//! `ringpost serve`, so that the same commands work with both.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hyper::{HeaderMap, Response, StatusCode, Uri};
use ringpost_base::config::address::dialable_host;
use ringpost_base::metrics::exposition::{self, Exposition};
use ringpost_base::util::lock::locked;
use ringpost_net::runtime::log_queue::dropped_lines;
use ringpost_net::runtime::process::{count_open_files, read_process};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use crate::advice;
use crate::error::{Body, Cause, Error, json, respond, text, with_sources};
use crate::forward::Forwarder;
use crate::metrics::ProxyReadings;
use crate::peers::Call;
use crate::rules::holds::HOLDS_MAX;
use crate::rules::key::{self, KeySource};
use crate::rules::member::{AppState, Link, ProcessId, Status};
use crate::rules::roster::DismissError;
use crate::rules::roster::seeds::Obstacle;
use crate::rules::target::Key;
use crate::rules::view::Member;
use crate::wire::encode;

/// How long an operator waits for the other nodes, one of which may be frozen.
const SURVEY_TIMEOUT: Duration = Duration::from_millis(500);

/// Asks a node about itself, on behalf of an operator.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Survey {
    /// A new log filter to apply first.
    log_filter: Option<String>,
}

/// What only a node itself knows.
#[derive(Debug, Serialize, Deserialize)]
pub struct Report {
    holds: usize,
    /// Its `--key`.
    key: String,
    /// The digest of its ring.
    digest: String,
    not_ready: Option<String>,
    /// Why its app failed the last check, if it did.
    app_error: Option<String>,
    /// Why it rejects new streams, if it does.
    full: Option<String>,
    /// Its log filter, if the survey has changed that.
    log_filter: Option<String>,
}

pub fn report(node: &Forwarder, survey: &Survey) -> Report {
    let filter = survey.log_filter.as_deref();
    Report {
        holds: node.cluster.holder.count(),
        key: node.cluster.key_sources.clone(),
        digest: node.cluster.view().ring.digest.to_string(),
        not_ready: node.why_not_ready(),
        app_error: node.health.error(),
        full: node
            .with_room(|capacity| capacity.why_full().map_or(Ok(()), Err))
            .err(),
        log_filter: filter.and_then(|filter| node.controls.set_log_filter(filter)),
    }
}

/// Returns the report of each of these members, or why there is none.
async fn survey<'a>(
    node: &Forwarder,
    members: impl Iterator<Item = &'a Arc<Member>>,
    survey: &Survey,
) -> BTreeMap<ProcessId, Result<Report, String>> {
    let mut calls = Vec::new();
    for member in members {
        calls.push(async move {
            if member.process == node.cluster.process {
                return (member.process, Ok(report(node, survey)));
            }
            let calling = node.peers.exchange(member, &Call::Survey, encode(survey));
            let result = timeout(SURVEY_TIMEOUT, calling).await;
            let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
            (member.process, result.map_err(|error| with_sources(&error)))
        });
    }
    join_all(calls).await.into_iter().collect()
}

/// Responds to `/healthz` or `/readyz`, which need neither an API key nor TLS.
pub fn probe(node: &Forwarder, path: &str) -> Option<Response<Body>> {
    let (problem, ok) = match path {
        // A stopping app answers nothing while it saves, and must not be restarted for that.
        "/healthz" if locked(&node.lifecycle).is_stopping() => (None, "ok\n".to_owned()),
        "/healthz" => (node.health.why_dead(), "ok\n".to_owned()),
        "/readyz" => {
            // The other keys are still served, so a wait is no reason to send clients elsewhere.
            let view = node.cluster.view();
            let lines = ["ready".to_owned()].into_iter().chain(advice::waits(&view));
            (
                node.why_not_ready(),
                lines.map(|line| line + "\n").collect(),
            )
        }
        _ => return None,
    };
    Some(match problem {
        None => text(StatusCode::OK, ok),
        Some(reason) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    })
}

/// `/v1/cluster`: this node's view of the members, and what each says about itself.
pub async fn cluster(node: &Forwarder) -> Response<Body> {
    let view = node.cluster.view();
    let reports = survey(node, view.members.iter(), &Survey::default()).await;
    let describe = |member: &Arc<Member>| {
        let result = reports.get(&member.process).map(Result::as_ref);
        let (report, profile) = (result.and_then(Result::ok), &member.profile);
        json!({
            "id": member.name.as_str(),
            "generation": profile.generation.0,
            "state": match member.link {
                Link::Up => "alive",
                Link::Late => "suspect",
                Link::Unreachable | Link::Silent => "down",
            },
            "app": match profile.app {
                AppState::Passing => "passing",
                AppState::Failing => "failing",
                AppState::Starting | AppState::Down => "down",
                AppState::Absent => "none",
            },
            "draining": profile.status == Status::Draining,
            "serving": profile.has_joined(),
            // Only a process that has answered becomes a member, and only then can it join.
            "reached": profile.has_joined() || member.process != view.me.process,
            "in_ring": member.is_in_ring,
            "why_out": why_out_of_ring(member),
            "waiting": advice::waiting_for(member),
            "url": profile.url,
            "peer": profile.address,
            "weight": profile.weight,
            "share": view.share(member),
            "holds": report.map(|it| it.holds),
            "key": report.map(|it| &it.key),
            "digest": report.map(|it| &it.digest),
            "not_ready": report.map(|it| &it.not_ready),
            "app_error": report.map(|it| &it.app_error),
            "full": report.map(|it| &it.full),
            "call_error": result.and_then(Result::err),
        })
    };
    let mut members = view.members.clone();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let members = members.iter().map(describe).collect::<Value>();
    let (not_ready, holds) = (node.why_not_ready(), node.cluster.holder.count());
    let failed_seeds = node.membership.seeds.failures().into_iter();
    let failed_seeds = failed_seeds.map(|it| json!({"seed": it.seed, "reason": it.reason}));
    json(&json!({
        "node": view.me.name.as_str(),
        "mode": "proxy",
        "digest": view.ring.digest.to_string(),
        "key": node.cluster.key_sources,
        "sessions": node.cluster.metrics.counts.websockets.get(),
        "holds": holds,
        "not_ready": not_ready,
        "members": members,
        "failed_seeds": failed_seeds.collect::<Value>(),
    }))
}

fn why_out_of_ring(member: &Member) -> Option<&'static str> {
    Some(match (member.profile.status, member.profile.app) {
        _ if member.is_in_ring => return None,
        (Status::Draining, _) => "it is stopping",
        (Status::Joining, _) => "it has not joined a ring",
        (_, AppState::Absent) => "it is a witness",
        (_, AppState::Starting) => "its app is starting",
        _ => "its app is down",
    })
}

/// `DELETE /v1/cluster/members/ADDRESS`: removes a member on the operator's word. Its ID works too.
pub async fn remove(node: &Forwarder, name: &str) -> Result<Response<Body>, Error> {
    let view = node.cluster.view();
    let member = view.members.iter().find(|it| it.name.as_str() == name);
    let address = member.map_or(name, |it| &it.profile.address);
    let result = match dialable_host(address) {
        Ok(_) => node.membership.dismiss(address).await,
        Err(_) => Err(DismissError::Unknown),
    };
    result.map_err(|error| Error::NotRemoved(name.to_owned(), error))?;
    Ok(json(
        &json!({"node": view.me.name.as_str(), "removed": address}),
    ))
}

/// `PUT /v1/log-filter[?node=ID]`: changes the log filter of all live nodes, or of one.
pub async fn set_log_filter(
    node: &Forwarder,
    uri: &Uri,
    body: &[u8],
) -> Result<Response<Body>, Error> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct LogFilter {
        filter: String,
    }
    let filter = serde_json::from_slice(body).map(|LogFilter { filter }| filter);
    let log_filter = filter.ok().filter(|it| node.controls.is_log_filter(it));
    if log_filter.is_none() {
        return Err(Error::BadRequest(
            r#"the body must have a filter with a level in each part: {"filter":"info,ringpost=debug"}"#,
        ));
    }
    let (view, only) = (node.cluster.view(), query_value(uri, "node")?);
    let is_wanted = |name: &str| only.as_ref().is_none_or(|it| it == name.as_bytes());
    let members = view
        .members
        .iter()
        .filter(|member| is_wanted(member.name.as_str()));
    let reports = survey(node, members, &Survey { log_filter }).await;
    if reports.is_empty() {
        return Err(Error::BadRequest("that node is not a live member"));
    }
    let (mut nodes, mut missing) = (Map::new(), Vec::new());
    for (process, report) in reports {
        let id = view.name(process);
        match report.ok().and_then(|report| report.log_filter) {
            Some(filter) => drop(nodes.insert(id.to_string(), filter.into())),
            None => missing.push(id),
        }
    }
    missing.sort();
    Ok(json(&json!({"missing": missing, "nodes": nodes})))
}

fn query_value(uri: &Uri, name: &str) -> Result<Option<Vec<u8>>, Error> {
    let source = KeySource::Query(name.to_owned());
    key::find(&[source], uri, &HeaderMap::new())
        .map_err(|_| Error::BadRequest("a query parameter is repeated"))
}

/// `/locate?user=KEY`: the node that holds a key, or that would take it.
pub async fn locate(node: &Forwarder, uri: &Uri) -> Result<Response<Body>, Error> {
    let key = query_value(uri, "user")?;
    let key = key.ok_or(Error::BadRequest("name one key, as in /locate?user=KEY"))?;
    let view = node.cluster.view();
    if view.ring.is_empty() {
        return Err(not_serving(node));
    }
    let member = node.locate(Key::new(&view, &key)).await?;
    Ok(json(&json!({
        "user": String::from_utf8_lossy(&key),
        "node": member.name.as_str(),
        "url": member.profile.url,
        "local": member.process == view.me.process,
    })))
}

/// Returns the error of a node that knows no ring.
pub fn not_serving(node: &Forwarder) -> Error {
    let reason = node.why_not_ready().unwrap_or_default();
    Error::Unavailable(Cause::new(&node.cluster.me, reason))
}

/// `/metrics`, in the Prometheus text format.
pub async fn metrics(node: &Forwarder) -> Response<Body> {
    let open_files = tokio::task::spawn_blocking(count_open_files).await;
    let cluster = &node.cluster;
    let (view, holds, metrics) = (cluster.view(), cluster.holder.count(), &cluster.metrics);
    let mut all = Exposition::new();
    cluster.shared_metrics.expose(&mut all);
    let readings = ProxyReadings {
        ready: node.why_not_ready().is_none(),
        proxy_in_ring: view.me.is_in_ring,
        proxy_ring_members: view.ring.nodes.len(),
        proxy_app_up: view.me.profile.app.is_healthy() || node.config.is_witness,
        proxy_awaited_nodes: match node.membership.obstacle() {
            Some(obstacle) => usize::from(matches!(obstacle, Obstacle::Silent(_))),
            None => advice::waits(&view).count(),
        },
        proxy_holds: holds,
        proxy_stranded_keys: cluster.holder.with(|holds, _| holds.stranded()),
        proxy_dropped_holds: cluster.holder.with(|holds, _| holds.dropped()),
        log_lines_dropped: dropped_lines(),
    };
    let connections_max = node.config.node.connections.connections_max;
    let usage = [
        (
            "connections",
            metrics.client_connections.get(),
            connections_max,
        ),
        ("holds", holds, HOLDS_MAX),
    ];
    let usage = [usage, node.capacity.usage()].concat();
    metrics.expose(&mut all, &readings, &cluster.key_sources, &usage);
    let started_unix_ms = view.me.profile.generation.0;
    read_process(started_unix_ms, open_files.ok().flatten()).expose(&mut all);
    respond(StatusCode::OK, exposition::CONTENT_TYPE, all.finish())
}
