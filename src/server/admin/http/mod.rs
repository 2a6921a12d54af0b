//! Ringpost's own HTTP API: the list of its calls, and the checks that all of them share.
//!
//! A call is a handler with `#[utoipa::path]`, and its line in [`calls`]. That attribute is the only declaration of the call.
//! The route comes from it, and so does `api/openapi.json`. A request is refused if it has a query parameter or a body that the
//! attribute does not name. The comments of a handler and of its types are the descriptions that users read.
//!
//! After a change, `just openapi` writes that file again.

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

pub(crate) use self::cluster_changes::MapWriter;
use ringpost_base::error::ErrorCode;
use ringpost_protocol::api::query::check_query;
use ringpost_protocol::api::{Fault, bad};

use super::Admin;
use super::browsers::reject_browsers;
use super::response::{Answer, wrong_method};

/// The beginning of the paths of the API. The others, which are the probes and the metrics, ignore a query and a body.
const API_PREFIX: &str = "/v1/";
/// The paths that a node also serves while it has no cluster, because they help to find out why.
const WITHOUT_CLUSTER: [&str; 4] = ["/v1/cluster", "/v1/stats", "/v1/config", "/v1/log-filter"];
/// The path that pages of any origin may ask for.
const FOR_ANY_PAGE: &str = "/v1/cluster";
/// The path to which the dashboard may post, although its requests have an `Origin`.
const FOR_THE_DASHBOARD: &str = "/v1/send";

/// Returns all calls. The handlers of one path share a line.
fn calls() -> Vec<UtoipaMethodRouter<Arc<Admin>>> {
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
        routes!(inspection::tail),
        routes!(inspection::get_stats),
        routes!(inspection::get_config),
        routes!(inspection::set_log_filter),
        routes!(probes::healthz),
        routes!(probes::readyz),
        routes!(probes::metrics),
    ]
}

/// Returns the description of the HTTP API, as in `api/openapi.json`.
pub fn openapi_json() -> String {
    let router = calls()
        .into_iter()
        .fold(OpenApiRouter::default(), OpenApiRouter::routes);
    let document = openapi::complete(router.into_openapi());
    document.to_pretty_json().expect("all keys are strings") + "\n"
}

/// Returns the service for all calls. The caller checks the key of a request.
///
/// `trusts_dashboard`: a request with the header of the dashboard can only come from the node's own page.
pub(super) fn router(admin: &Arc<Admin>, trusts_dashboard: bool) -> Router {
    let (mut router, mut by_pattern, mut paths) = (Router::new(), HashMap::new(), Vec::new());
    for (_, described, handlers) in calls() {
        for (path, item) in &described.paths {
            // axum matches no empty name at the end of a path. It is a wrong name (400), not an unknown path (404).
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

/// The calls of one path.
struct Route {
    path: String,
    calls: Vec<Call>,
}

/// What a request of one call may have.
struct Call {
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
        let calls = operations
            .into_iter()
            .filter_map(|(method, operation)| Some(Call::new(method, operation.as_ref()?)));
        Self {
            path: path.to_owned(),
            calls: calls.collect(),
        }
    }

    /// Returns the value of the header `Allow`.
    fn allow(&self) -> String {
        let methods = self.calls.iter().map(|call| call.method.as_str());
        methods.collect::<Vec<_>>().join(", ")
    }
}

impl Call {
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

/// The state of [`check`].
struct Checks {
    admin: Arc<Admin>,
    /// By the pattern that axum has matched.
    routes: HashMap<String, Route>,
    trusts_dashboard: bool,
}

/// Passes a request on to its handler, unless the call does not take it or the node cannot serve it.
async fn check(
    State(checks): State<Arc<Checks>>,
    pattern: MatchedPath,
    mut request: Request,
    handler: Next,
) -> Answer {
    let route = &checks.routes[pattern.as_str()];
    let path = route.path.as_str();
    let Some(call) = route
        .calls
        .iter()
        .find(|call| call.method == request.method())
    else {
        return Ok(wrong_method(path, &route.allow()));
    };
    if !path.starts_with(API_PREFIX) {
        return Ok(handler.run(request).await);
    }
    // A browser lets a page of another origin set this header only after a preflight, which no node answers.
    let is_of_dashboard = path == FOR_THE_DASHBOARD
        && checks.trusts_dashboard
        && request.headers().contains_key("x-ringpost-dashboard");
    if path != FOR_ANY_PAGE && !is_of_dashboard {
        reject_browsers(&request)?;
    }
    if !WITHOUT_CLUSTER.contains(&path) {
        checks.admin.check_has_cluster()?;
    }
    let (method, query) = (call.method.as_str(), request.uri().query());
    check_query(
        method,
        path,
        &call.query_parameters,
        query.unwrap_or_default(),
    )?;
    if !call.takes_body {
        let body = std::mem::take(request.body_mut());
        if !checks.admin.read_body(body).await?.is_empty() {
            return Err(bad(format!("{method} {path} takes no body")));
        }
    }
    Ok(handler.run(request).await)
}
