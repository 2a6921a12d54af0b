//! The probes for supervisors and load balancers, and the metrics.

use axum::extract::State;
use axum::response::Response;
use ringpost_base::metrics::exposition;

use super::extract::AdminState;
use crate::admin::response::{respond, text};

/// An answer of `/readyz`, which names no seed, because the request needs no key.
const ALONE: &str = "ready, but alone: --seeds names other nodes, and none of them answers\n";

/// Returns whether the process lives
#[utoipa::path(
    get,
    path = "/healthz",
    responses(
        (status = 200, body = String, description = "The process lives"),
        (status = 503, body = String, description = "The node is not healthy; the body gives the reason"),
    ),
)]
pub(super) async fn healthz(State(admin): AdminState) -> Response {
    match admin.readiness.liveness().why_not_healthy() {
        None => text(200, "ok\n"),
        Some(why) => text(503, format!("{why}\n")),
    }
}

/// Returns whether the node is ready for clients
#[utoipa::path(
    get,
    path = "/readyz",
    responses(
        (status = 200, body = String, description = "The node is ready"),
        (status = 503, body = String, description = "The node is not ready; the body gives the reason"),
    ),
)]
pub(super) async fn readyz(State(admin): AdminState) -> Response {
    match admin.readiness.why_not_ready() {
        None if admin.readiness.is_alone_in_spite_of_seeds() => text(200, ALONE),
        None => text(200, "ready\n"),
        Some(why) => text(503, format!("{why}\n")),
    }
}

/// Returns the metrics as Prometheus text
#[utoipa::path(get, path = "/metrics", responses((status = 200, body = String, description = "All metrics")))]
pub(super) async fn metrics(State(admin): AdminState) -> Response {
    respond(200, exposition::CONTENT_TYPE, admin.scrape())
}
