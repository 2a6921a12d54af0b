//! Ringpost's own HTTP API: the route table and the checks that all endpoints share.
//!
//! An endpoint is a handler annotated with `#[utoipa::path]` and listed in [`endpoints`]. The
//! annotation is the single source of truth. It defines the route and the OpenAPI operation, and a
//! request is rejected if it has a query parameter or body that the annotation does not declare.
//!
//! Doc comments on handlers and their types are user-facing. They end up in
//! `docs/api/openapi.json`, and from there in the book and the client libraries, so run
//! `just generate` after changing them.

mod archive;
mod backup;
mod cluster;
mod cluster_changes;
mod constraints;
mod data;
mod extract;
mod inspection;
mod members;
mod messages;
mod openapi;
mod probes;
mod rooms;
mod schemas;
mod send;
mod users;

use std::collections::HashMap;
use std::sync::Arc;

use axum::Router;
use axum::extract::{MatchedPath, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::IntoResponse as _;
use hyper::Method;
use utoipa::openapi::path::{Operation, ParameterIn, PathItem};
use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouter};
use utoipa_axum::routes;

pub use self::cluster_changes::MapWriter;
use ringpost_common::error::ErrorCode;
use ringpost_net::listen::browsers::reject_browsers;
use ringpost_protocol::api::query::check_query;
use ringpost_protocol::api::{Fault, bad};

use super::Admin;
use super::permissions::forbidden;
use super::response::{HandlerResult, wrong_method};

/// The path prefix of the API proper. The probes and `/metrics` are outside it, and ignore any
/// query string or body.
const API_PREFIX: &str = "/v1/";
/// Paths that are served even before the node has joined a cluster, because they help diagnose why
/// it has not.
const DIAGNOSTIC_PATHS: [&str; 4] = ["/v1/cluster", "/v1/stats", "/v1/config", "/v1/log-filter"];
/// The one API path that browsers may request from any origin.
const CROSS_ORIGIN_PATH: &str = "/v1/cluster";
/// The path that the dashboard may post to, even though its requests carry an `Origin`.
const DASHBOARD_SEND_PATH: &str = "/v1/send";

/// Returns all endpoints. Handlers for the same path must share one `routes!` entry.
fn endpoints() -> Vec<UtoipaMethodRouter<Arc<Admin>>> {
    vec![
        routes!(send::send),
        routes!(users::get_user, users::erase_user),
        routes!(members::get_user_rooms),
        routes!(users::disconnect),
        routes!(messages::get_messages, messages::clear_inbox),
        routes!(messages::remove_sent),
        routes!(rooms::list_rooms),
        routes!(rooms::get_room, rooms::erase_room),
        routes!(members::get_members, members::update_members),
        routes!(members::add_member, members::remove_member),
        routes!(data::patch_prefs),
        routes!(data::get_room_data, data::patch_room_data),
        routes!(messages::get_room_messages, messages::clear_room),
        routes!(messages::compact),
        routes!(backup::backup),
        routes!(backup::restore),
        routes!(cluster::cluster),
        routes!(cluster_changes::bootstrap),
        routes!(cluster_changes::remove_node),
        routes!(archive::accept_loss),
        routes!(inspection::tail),
        routes!(inspection::get_stats),
        routes!(inspection::get_config),
        routes!(inspection::set_log_filter),
        routes!(probes::healthz),
        routes!(probes::readyz),
        routes!(probes::metrics),
    ]
}

/// Returns the OpenAPI document for the HTTP API, which is checked in as `docs/api/openapi.json`.
pub fn openapi_json() -> String {
    let router = endpoints()
        .into_iter()
        .fold(OpenApiRouter::default(), OpenApiRouter::routes);
    let document = openapi::complete(router.into_openapi());
    document.to_pretty_json().expect("all keys are strings") + "\n"
}

/// Builds the router for all endpoints. The caller is responsible for checking API keys.
///
/// `trusts_dashboard` should be set if a request with the dashboard's header can only have come
/// from the node's own dashboard.
pub(super) fn router(admin: &Arc<Admin>, trusts_dashboard: bool) -> Router {
    let mut router = Router::new();
    let mut by_pattern = HashMap::new();
    let mut paths = Vec::new();
    for (_, spec, handlers) in endpoints() {
        for (path, item) in &spec.paths {
            // axum does not match an empty trailing parameter. Route that case too, so that it is
            // reported as an invalid name (400) rather than an unknown path (404).
            let without_name = path.ends_with('}').then(|| path.rsplit_once('{')).flatten();
            for pattern in [path.as_str()].into_iter().chain(without_name.unzip().0) {
                router = router.route(pattern, handlers.clone());
                by_pattern.insert(pattern.to_owned(), Route::new(path, item));
            }
            paths.push(path.clone());
        }
    }
    let checks = Checks {
        admin: Arc::clone(admin),
        routes: by_pattern,
        trusts_dashboard,
    };
    let message = format!("unknown path; the paths are {}", paths.join(", "));
    let unknown = Fault::with_status(404, ErrorCode::BadRequest, message);
    router
        .route_layer(from_fn_with_state(Arc::new(checks), check))
        .fallback(async move || unknown.into_response())
        .with_state(Arc::clone(admin))
}

/// The endpoints at one path.
struct Route {
    path: String,
    endpoints: Vec<Endpoint>,
}

/// The method of one endpoint, and the inputs that it accepts.
struct Endpoint {
    method: Method,
    query_parameters: Vec<String>,
    takes_body: bool,
}

impl Route {
    fn new(path: &str, item: &PathItem) -> Self {
        let operations = [
            (Method::GET, &item.get),
            (Method::HEAD, &item.get),
            (Method::POST, &item.post),
            (Method::PUT, &item.put),
            (Method::PATCH, &item.patch),
            (Method::DELETE, &item.delete),
        ];
        let endpoints = operations
            .into_iter()
            .filter_map(|(method, operation)| Some(Endpoint::new(method, operation.as_ref()?)));
        Self {
            path: path.to_owned(),
            endpoints: endpoints.collect(),
        }
    }

    /// Returns the value for the `Allow` header.
    fn allow(&self) -> String {
        let methods = self
            .endpoints
            .iter()
            .map(|endpoint| endpoint.method.as_str());
        methods.collect::<Vec<_>>().join(", ")
    }
}

impl Endpoint {
    fn new(method: Method, operation: &Operation) -> Self {
        let query_parameters = openapi::parameters(operation)
            .filter(|parameter| parameter.parameter_in == ParameterIn::Query)
            .map(|parameter| parameter.name.clone());
        Self {
            method,
            query_parameters: query_parameters.collect(),
            takes_body: operation.request_body.is_some(),
        }
    }
}

/// State for the [`check`] middleware.
struct Checks {
    admin: Arc<Admin>,
    /// Keyed by axum's matched path pattern.
    routes: HashMap<String, Route>,
    trusts_dashboard: bool,
}

/// Middleware that validates a request against its endpoint's declaration, and checks that the node
/// can serve it.
async fn check(
    State(checks): State<Arc<Checks>>,
    pattern: MatchedPath,
    mut request: Request,
    handler: Next,
) -> HandlerResult {
    let route = &checks.routes[pattern.as_str()];
    let path = route.path.as_str();
    let Some(endpoint) = route
        .endpoints
        .iter()
        .find(|endpoint| endpoint.method == request.method())
    else {
        return Ok(wrong_method(path, &route.allow()));
    };
    if !path.starts_with(API_PREFIX) {
        return Ok(handler.run(request).await);
    }
    // A cross-origin page can only set this header after a CORS preflight, which nodes never
    // approve.
    let is_from_dashboard = path == DASHBOARD_SEND_PATH
        && checks.trusts_dashboard
        && request.headers().contains_key("x-ringpost-dashboard");
    if path != CROSS_ORIGIN_PATH && !is_from_dashboard {
        reject_browsers(&request).map_err(forbidden)?;
    }
    if !DIAGNOSTIC_PATHS.contains(&path) {
        checks.admin.check_available()?;
    }
    let method = endpoint.method.as_str();
    let query = request.uri().query();
    check_query(
        method,
        path,
        &endpoint.query_parameters,
        query.unwrap_or_default(),
    )?;
    if !endpoint.takes_body {
        let body = std::mem::take(request.body_mut());
        if !checks.admin.read_body(body).await?.is_empty() {
            return Err(bad(format!("{method} {path} takes no body")));
        }
    }
    Ok(handler.run(request).await)
}
