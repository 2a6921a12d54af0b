//! The one-shot commands `locate` and `health`, and the HTTP helpers that other commands
//! use to call a node.

use std::fmt::Display;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use hyper::Request;
use hyper::header::HeaderValue;
use hyper::http::request::Builder;
use ringpost_base::config::read_file;
use ringpost_base::util::json::parse_value;
use ringpost_base::util::key_file;
use ringpost_client::{Target, Token, http, percent_encode};
use serde_json::Value;
use tokio::time::timeout;

use super::address::explain;
use super::args::{AdminQuery, HealthArgs, LocateArgs};
use super::outcome::CommandResult;
use super::outcome::Failure;
use super::output::{print, print_diagnostic, table};

/// Far more than the cluster view of 1,000 members.
const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Sends a request without a body, and returns the response body.
async fn call(
    node: &Target,
    request: Builder,
    authorization: Option<HeaderValue>,
    limit: Duration,
) -> Result<String, Failure> {
    let has_credential = authorization.is_some();
    let sending = http::send(
        node,
        request,
        authorization,
        Bytes::new(),
        RESPONSE_BYTES_MAX,
    );
    let body = timeout(limit, sending)
        .await
        .map_err(|_| format!("no response from {node} within {limit:?}"))?
        .map_err(|error| explain(&error, has_credential))?;
    Ok(String::from_utf8_lossy(&body).into_owned())
}

/// `ringpost locate`: looks up each user's owner in turn. A failed lookup sets the exit code, but
/// does not prevent the other results from being printed.
pub async fn locate(args: LocateArgs) -> CommandResult {
    let roots = args.server.ca.unwrap_or_default();
    let node = args.server.node.with_root_certificates(&roots);
    let token = args.server.token.as_ref().map(Token::authorization);
    let token = token.transpose().map_err(|error| error.to_string())?;
    let key = args.api_key_file.as_deref().map(authorization);
    let token = key.transpose()?.or(token);
    let columns = ["user", "node", "url"];
    let mut rows = Vec::new();
    let mut code = ExitCode::SUCCESS;
    for user in &args.users {
        let path = format!("/locate?user={}", percent_encode(user));
        let response = call(&node, Request::get(path), token.clone(), args.timeout).await;
        match response.and_then(|text| Ok((parse_from_node(&node, &text)?, text))) {
            Ok((_, text)) if args.json => print(&text),
            Ok((located, _)) => rows.push(columns.map(|field| match field {
                // A node with redirects disabled may not know its own URL.
                "url" if located[field].is_null() => node.to_string(),
                _ => text(&located[field]),
            })),
            Err(failure) => {
                print_diagnostic(&format!("{user}: {failure}"));
                code = ExitCode::FAILURE;
            }
        }
    }
    if !rows.is_empty() {
        print(&table(columns, &rows));
    }
    Ok(code)
}

/// Sends a GET request to the admin API and returns the response body.
pub async fn get_admin(query: &AdminQuery, path: &str) -> Result<String, Failure> {
    call_admin(query, Request::get(path)).await
}

/// Like [`get_admin`], with any method.
pub async fn call_admin(query: &AdminQuery, request: Builder) -> Result<String, Failure> {
    let key = query.api_key_file.as_deref().map(authorization);
    call(
        &query.server.node(),
        request,
        key.transpose()?,
        query.timeout,
    )
    .await
}

/// `ringpost health`: runs a liveness or readiness check against one node.
pub async fn health(args: HealthArgs) -> CommandResult {
    let path = if args.ready { "/readyz" } else { "/healthz" };
    print(&call(&args.server.node(), Request::get(path), None, args.timeout).await?);
    Ok(ExitCode::SUCCESS)
}

/// Builds an `Authorization` header from the first API key in a file.
pub fn authorization(path: &Path) -> Result<HeaderValue, Failure> {
    let reject = |error: &dyn Display| format!("--api-key-file = {}: {error}", path.display());
    let file = read_file(path, key_file::BYTES_MAX).map_err(|error| reject(&error))?;
    let keys = key_file::secrets(&file).map_err(|error| reject(&error))?;
    // In a node's own file, a scope may follow the key.
    let key = keys[0].text.split_whitespace().next().unwrap_or_default();
    let key = Token::from(key).authorization();
    key.map_err(|error| reject(&error).into())
}

/// Parses a response body as JSON. `node` is only used in the error message.
pub fn parse_json(node: &Target, response: &str) -> Result<Value, Failure> {
    parse_value(response.as_bytes())
        .map_err(|error| format!("invalid response from {node}: {error}").into())
}

/// Like [`parse_json`], but fails unless the response names a node. Behind a proxy node's client
/// port, the app may answer any path.
pub fn parse_from_node(node: &Target, response: &str) -> Result<Value, Failure> {
    let value = parse_json(node, response)
        .ok()
        .filter(|value| value["node"].is_string());
    let hint = "for `ringpost proxy`, pass its admin address, as in --node 127.0.0.1:7201";
    value.ok_or_else(|| format!("invalid response from {node}; {hint}").into())
}

/// Formats a JSON value for display, without quotes if it is a string.
pub fn text(field: &Value) -> String {
    field
        .as_str()
        .map_or_else(|| field.to_string(), str::to_owned)
}
