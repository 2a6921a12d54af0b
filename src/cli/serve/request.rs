//! Helpers for the commands that call the admin API of `serve`.

use std::process::ExitCode;

use bytes::Bytes;
use ringpost_client::{Error, http};
use serde_json::Value;
use tokio::time::timeout;

use crate::cli::address::{explain, is_a_proxy};
use crate::cli::args::AdminQuery;
use crate::cli::outcome::{CommandResult, Failure};
use crate::cli::output::print;
use crate::cli::request::{authorization, get_admin, parse_json};

/// Fetches `path` from the admin API and prints the response: raw with `--json`, and formatted by
/// `render` otherwise.
pub async fn show(
    query: &AdminQuery,
    path: &str,
    render: impl FnOnce(&Value) -> String,
) -> CommandResult {
    let response = get_admin(query, path).await?;
    if query.json {
        print(&response);
    } else {
        print(&render(&parse_json(&query.server.node(), &response)?));
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns `/v1/cluster`, for a command that cannot work with a proxy node.
pub async fn get_serve_cluster(query: &AdminQuery) -> Result<Value, Failure> {
    let node = query.server.node();
    let cluster = parse_json(&node, &get_admin(query, "/v1/cluster").await?)?;
    if cluster["mode"] == "proxy" {
        return Err(is_a_proxy(&node).into());
    }
    Ok(cluster)
}

/// The outcome of a request that either succeeded or is worth retrying.
pub enum Attempt<T> {
    Done(T),
    /// The request timed out or failed temporarily, for the given reason.
    Retry(String),
    /// The connection could not be established, for the given reason.
    Unreachable(String),
}

/// Sends a bodiless request to the admin API once, leaving retries to the caller. A rejection with
/// a status below 503 is permanent, and is returned as an error.
pub async fn attempt(
    query: &AdminQuery,
    request: hyper::http::request::Builder,
) -> Result<Attempt<String>, Failure> {
    const RESPONSE_BYTES_MAX: usize = 64 * 1024;
    let node = query.server.node();
    let limit = query.timeout;
    let key = query.api_key_file.as_deref().map(authorization);
    let response = http::send(
        &node,
        request,
        key.transpose()?,
        Bytes::new(),
        RESPONSE_BYTES_MAX,
    );
    let error = match timeout(limit, response).await {
        Err(_) => {
            return Ok(Attempt::Retry(format!(
                "no response from {node} within {limit:?}"
            )));
        }
        Ok(Ok(body)) => return Ok(Attempt::Done(String::from_utf8_lossy(&body).into_owned())),
        Ok(Err(error)) => error,
    };
    let reason = explain(&error, query.api_key_file.is_some());
    match error {
        Error::Connect { .. } => Ok(Attempt::Unreachable(reason)),
        Error::Rejected { status, .. } if status < 503 => Err(reason.into()),
        _ => Ok(Attempt::Retry(reason)),
    }
}
