//! The admin endpoints for operators, supervisors and Prometheus. They use the paths and fields of
//! `ringpost serve`, so that the same commands work with both.

use hyper::{HeaderMap, Response, StatusCode, Uri};
use ringpost_base::metrics::exposition::{self, Exposition};
use ringpost_base::metrics::proxy::{ProxyReadings, SHARED_COUNTERS};
use ringpost_cluster::ring::view::{AppState, Member, MemberState};
use ringpost_net::peer::Host as _;
use ringpost_net::runtime::process::{count_open_files, read_process};
use serde_json::{Value, json};

use crate::error::{Body, Error, respond, text};
use crate::forward::Forwarder;
use crate::rules::key::{self, KeySource};
use crate::rules::target::{Key, is_in_ring};

pub fn json(value: &Value) -> Response<Body> {
    respond(StatusCode::OK, "application/json", value.to_string())
}

/// Responds to `/healthz` or `/readyz`, which need neither an API key nor TLS.
pub fn probe(node: &Forwarder, path: &str) -> Option<Response<Body>> {
    match path {
        "/healthz" => Some(text(StatusCode::OK, "ok\n")),
        "/readyz" => Some(match node.cluster.why_not_ready() {
            None => text(StatusCode::OK, "ready\n"),
            Some(reason) => text(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
        }),
        _ => None,
    }
}

/// `/v1/cluster`: this node's view of the members.
pub fn cluster(node: &Forwarder) -> Response<Body> {
    let view = node.cluster.view();
    let describe = |member: &Member| {
        json!({
            "id": member.id.as_str(),
            "generation": member.generation.0,
            "state": match member.state {
                MemberState::Alive => "alive",
                MemberState::Suspect => "suspect",
                MemberState::Down => "down",
            },
            "app": match member.app {
                Some(AppState::Passing) => "passing",
                Some(AppState::Failing) => "failing",
                Some(AppState::Down) | None => "down",
            },
            "draining": member.draining,
            "serving": member.standing.is_serving,
            "reached": member.standing.is_reached,
            "in_ring": is_in_ring(&view, &member.id),
            "url": member.url,
            "peer": member.peer,
            "weight": member.weight,
            "share": view.share(&member.id),
        })
    };
    let (not_ready, holds) = (node.cluster.why_not_ready(), node.cluster.holder.count());
    let seeds = node.cluster.failed_seeds();
    let failed_seeds = seeds.list();
    let failed_seeds =
        failed_seeds.map(|(seed, failure)| json!({"seed": seed, "reason": failure.reason}));
    json(&json!({
        "node": view.me.as_str(),
        "mode": "proxy",
        "digest": view.ring.digest.to_string(),
        "sessions": node.metrics.websockets.get(),
        "holds": holds,
        "not_ready": not_ready,
        "members": view.members.iter().map(describe).collect::<Value>(),
        "failed_seeds": failed_seeds.collect::<Value>(),
    }))
}

/// `/locate?user=KEY`: the node that holds a key, or that would take it.
pub async fn locate(node: &Forwarder, uri: &Uri) -> Result<Response<Body>, Error> {
    let source = KeySource::Query("user".to_owned());
    let Ok(Some(key)) = key::find(&[source], uri, &HeaderMap::new()) else {
        return Err(Error::BadRequest("name one key, as in /locate?user=KEY"));
    };
    let view = node.cluster.view();
    if view.ring.is_empty() {
        return Err(Error::Unavailable);
    }
    let member = node.locate(Key::new(&view, &key)).await?;
    Ok(json(&json!({
        "user": String::from_utf8_lossy(&key),
        "node": member.id.as_str(),
        "url": member.url,
        "local": member.id == view.me,
    })))
}

/// `/metrics`, in the Prometheus text format.
pub async fn metrics(node: &Forwarder) -> Response<Body> {
    let open_files = tokio::task::spawn_blocking(count_open_files).await;
    let cluster = &node.cluster;
    let view = cluster.view();
    let mut all = Exposition::new();
    cluster
        .counters
        .expose_some(&mut all, |name| SHARED_COUNTERS.contains(&name));
    node.metrics.expose(&mut all);
    let readings = ProxyReadings {
        ready: cluster.why_not_ready().is_none(),
        proxy_in_ring: is_in_ring(&view, &view.me),
        proxy_ring_members: view.ring.nodes.len(),
        key_files_unusable: node.gauges.key_files_unusable.get(),
    };
    readings.expose(&mut all);
    let started_unix_ms = view.me().map_or(0, |me| me.generation.0);
    read_process(started_unix_ms, open_files.ok().flatten()).expose(&mut all);
    respond(StatusCode::OK, exposition::CONTENT_TYPE, all.finish())
}
