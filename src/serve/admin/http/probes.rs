//! Health probes for supervisors and load balancers, and the metrics endpoint.

use axum::extract::State;
use axum::response::Response;
use ringpost_base::metrics::exposition;

use super::extract::AdminState;
use crate::response::{respond, text};

/// The `/readyz` response of a node that cannot reach any seed. It does not list the seeds, because
/// the endpoint is unauthenticated.
const READY_BUT_ALONE: &str =
    "ready, but alone: --seeds names other nodes, and none of them responds\n";

/// Check liveness
///
/// Reports whether the process and its network threads are running. No API key is required.
#[utoipa::path(
    get,
    path = "/healthz",
    responses(
        (status = 200, body = String, description = "The node is healthy."),
        (status = 503, body = String,
            description = "The node is unhealthy. The body gives the reason."),
    ),
)]
pub(super) async fn healthz(State(admin): AdminState) -> Response {
    match admin.readiness.liveness().why_not_healthy() {
        None => text(200, "ok\n"),
        Some(reason) => text(503, format!("{reason}\n")),
    }
}

/// Check readiness
///
/// Reports whether the node is ready to serve clients. No API key is required.
#[utoipa::path(
    get,
    path = "/readyz",
    responses(
        (status = 200, body = String, description = "The node is ready."),
        (status = 503, body = String,
            description = "The node is not ready. The body gives the reason."),
    ),
)]
pub(super) async fn readyz(State(admin): AdminState) -> Response {
    match admin.readiness.why_not_ready() {
        None if admin.readiness.is_alone_despite_seeds() => text(200, READY_BUT_ALONE),
        None => text(200, "ready\n"),
        Some(reason) => text(503, format!("{reason}\n")),
    }
}

/// Retrieve metrics
///
/// Returns the node's metrics in the Prometheus text format.
#[utoipa::path(
    get,
    path = "/metrics",
    responses((status = 200, body = String, description = "All metrics.")),
)]
pub(super) async fn metrics(State(admin): AdminState) -> Response {
    respond(200, exposition::CONTENT_TYPE, admin.scrape())
}
