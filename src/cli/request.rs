//! The one-shot commands `locate`, `health` and `send`, and the HTTP helpers that other commands
//! use to call a node.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::HeaderValue;
use ringpost::client::{
    Client, Error, Options, Recipient, SendError, SendOptions, Target, Token, http, percent_encode,
};
use ringpost_base::util::json::parse_value;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};
use tokio::time::timeout;

use super::address::{explain, is_a_proxy};
use super::args::{AdminQuery, HealthArgs, LocateArgs, SendArgs};
use super::outcome::Failure;
use super::outcome::{CommandResult, rejected};
use super::output::{print, print_diagnostic, table};

/// Sends a GET request and returns the response body.
async fn get(
    node: &Target,
    path: &str,
    authorization: Option<HeaderValue>,
    limit: Duration,
) -> Result<String, Failure> {
    let has_credential = authorization.is_some();
    let body = timeout(limit, http::get(node, path, authorization))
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
        let response = get(&node, &path, token.clone(), args.timeout).await;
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

/// Sends a GET request to the admin API and returns the response body.
pub async fn get_admin(query: &AdminQuery, path: &str) -> Result<String, Failure> {
    let key = query.api_key_file.as_deref().map(authorization);
    get(&query.server.node(), path, key.transpose()?, query.timeout).await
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

/// `ringpost health`: runs a liveness or readiness check against one node.
pub async fn health(args: HealthArgs) -> CommandResult {
    let path = if args.ready { "/readyz" } else { "/healthz" };
    print(&get(&args.server.node(), path, None, args.timeout).await?);
    Ok(ExitCode::SUCCESS)
}

/// Builds an `Authorization` header from the first API key in a file.
pub fn authorization(path: &Path) -> Result<HeaderValue, Failure> {
    let text = std::fs::read_to_string(path);
    let path = path.display();
    let text = text.map_err(|error| format!("--api-key-file = {path}: {error}"))?;
    let key = text.split_whitespace().next().unwrap_or_default();
    let key = Token::from(key).authorization();
    key.map_err(|error| format!("--api-key-file = {path}: {error}").into())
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

/// `ringpost send`: sends one message and prints its receipt.
pub async fn send(args: SendArgs) -> CommandResult {
    if args.everyone && args.qos == Some(1) {
        let reason = "--everyone requires --qos 0, because broadcasts are not stored";
        return Err(rejected(reason));
    }
    let body = if args.json_body {
        serde_json::from_str(&args.text)
    } else {
        to_raw_value(&args.text)
    };
    let body = body.map_err(|error| {
        let advice = "omit --json-body to send it as a string";
        rejected(format!("TEXT is not JSON ({error}); {advice}"))
    })?;
    let limit = args.timeout;
    let sent = timeout(limit, deliver(args, &body)).await;
    sent.map_err(|_| {
        format!("no receipt within {limit:?}; the message may or may not have been delivered")
    })?
}

async fn deliver(args: SendArgs, body: &RawValue) -> CommandResult {
    let mut options = Options::for_user(args.from.as_str());
    options.root_certificates = args.server.ca.clone().unwrap_or_default();
    options.token.clone_from(&args.server.token);
    // Make sure that `--timeout` fires before the client's own timeout.
    options.connect_timeout = args.timeout.saturating_mul(2);
    // Leave the sender's incoming messages unacknowledged for its next connection. Nothing consumes
    // them here, so buffer them without limit, or they would block the receipt.
    options.auto_ack = false;
    options.catch_up = false;
    options.queued_events_max = usize::MAX;
    let connected = Client::connect(&args.server.node.to_string(), options).await;
    let client = connected.map_err(|error| explain(&error, args.server.token.is_some()))?;
    let to = match (args.to, args.to_room) {
        (Some(user), _) => Recipient::user(user.as_str()),
        (_, Some(room)) => Recipient::room(room.as_str()),
        _ => Recipient::Everyone,
    };
    let send_options = match args.qos {
        Some(0) => SendOptions::at_most_once(),
        _ => SendOptions::default(),
    };
    let code = match client.send(&to, body, send_options).await {
        Ok(receipt) => {
            print(&receipt.json);
            ExitCode::SUCCESS
        }
        Err(ref error @ SendError::Failed(ref failure)) => {
            print(&failure.json);
            // The receipt only describes the last attempt. An earlier one may have succeeded.
            if !failure.definite {
                print_diagnostic(&error.to_string());
            }
            ExitCode::FAILURE
        }
        Err(error) => return Err(error.to_string().into()),
    };
    client.close().await;
    Ok(code)
}
