//! The commands for a running node: `ringpost locate` and `health` over HTTP, `ringpost send` over a WebSocket.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::HeaderValue;
use ringpost::client::{
    Client, Error, Options, Recipient, SendError, SendOptions, Target, Token, encoded, http,
};
use ringpost_base::util::json::parse_value;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};
use tokio::time::timeout;

use super::address::explain;
use super::args::{AdminQuery, HealthArgs, LocateArgs, SendArgs};
use super::outcome::Failure;
use super::outcome::{CommandResult, rejected};
use super::output::{complain, print, table};

/// Sends a GET request and returns the body of the answer.
async fn ask(
    node: &Target,
    path: &str,
    authorization: Option<HeaderValue>,
    limit: Duration,
) -> Result<String, Failure> {
    let has_credential = authorization.is_some();
    let answer = timeout(limit, http::get(node, path, authorization)).await;
    let answer = answer.map_err(|_| format!("no answer of {node} within {limit:?}"))?;
    let body = answer.map_err(|error| explain(&error, has_credential))?;
    Ok(String::from_utf8_lossy(&body).into_owned())
}

/// Asks who owns each user, one after the other. Prints the answers even if some are missing.
pub async fn locate(args: LocateArgs) -> CommandResult {
    let roots = args.server.ca.unwrap_or_default();
    let node = args.server.node.trusting(&roots);
    let token = args.server.token.as_ref().map(Token::authorization);
    let token = token.transpose().map_err(|error| error.to_string())?;
    let columns = ["user", "node", "url"];
    let mut rows = Vec::new();
    let mut code = ExitCode::SUCCESS;
    for user in &args.users {
        let path = format!("/locate?user={}", encoded(user));
        let answer = ask(&node, &path, token.clone(), args.timeout).await;
        match answer.and_then(|text| Ok((parsed(&node, &text)?, text))) {
            Ok((_, text)) if args.json => print(&text),
            Ok((located, _)) => rows.push(columns.map(|field| match field {
                // Nodes that do not redirect clients may not know their own URL.
                "url" if located[field].is_null() => node.to_string(),
                _ => text(&located[field]),
            })),
            Err(failure) => {
                complain(&format!("{user}: {failure}"));
                code = ExitCode::FAILURE;
            }
        }
    }
    if !rows.is_empty() {
        print(&table(columns, &rows));
    }
    Ok(code)
}

/// Asks an admin address, and prints the answer as it is, or as `for_people` writes it.
pub async fn show(
    query: &AdminQuery,
    path: &str,
    for_people: impl FnOnce(&Value) -> String,
) -> CommandResult {
    let answer = ask_admin(query, path).await?;
    if query.json {
        print(&answer);
    } else {
        print(&for_people(&parsed(&query.server.node(), &answer)?));
    }
    Ok(ExitCode::SUCCESS)
}

/// Sends a GET request to an admin address, and returns the body of the answer.
pub async fn ask_admin(query: &AdminQuery, path: &str) -> Result<String, Failure> {
    let key = query.api_key_file.as_deref().map(authorization);
    ask(&query.server.node(), path, key.transpose()?, query.timeout).await
}

/// The result of a call that the node has not rejected for good.
pub enum Attempt<T> {
    Done(T),
    /// A retry may succeed. Has the reason.
    Later(String),
    /// No connection could be made. Has the reason.
    NoNode(String),
}

/// Sends a request without a body to an admin address, for a command that retries.
pub async fn attempt(
    query: &AdminQuery,
    request: hyper::http::request::Builder,
) -> Result<Attempt<String>, Failure> {
    const RESPONSE_BYTES_MAX: usize = 64 * 1024;
    let (node, limit) = (query.server.node(), query.timeout);
    let key = query.api_key_file.as_deref().map(authorization);
    let sending = http::send(
        &node,
        request,
        key.transpose()?,
        Bytes::new(),
        RESPONSE_BYTES_MAX,
    );
    let error = match timeout(limit, sending).await {
        Err(_) => {
            return Ok(Attempt::Later(format!(
                "no answer of {node} within {limit:?}"
            )));
        }
        Ok(Ok(body)) => return Ok(Attempt::Done(String::from_utf8_lossy(&body).into_owned())),
        Ok(Err(error)) => error,
    };
    let reason = explain(&error, query.api_key_file.is_some());
    match error {
        Error::Connect { .. } => Ok(Attempt::NoNode(reason)),
        Error::Rejected { status, .. } if status < 503 => Err(reason.into()),
        _ => Ok(Attempt::Later(reason)),
    }
}

/// `ringpost health`: prints whether one node lives, or is ready.
pub async fn health(args: HealthArgs) -> CommandResult {
    let path = if args.ready { "/readyz" } else { "/healthz" };
    print(&ask(&args.server.node(), path, None, args.timeout).await?);
    Ok(ExitCode::SUCCESS)
}

/// Reads the first key of the file for the `Authorization` header.
pub fn authorization(path: &Path) -> Result<HeaderValue, Failure> {
    let (text, path) = (std::fs::read_to_string(path), path.display());
    let text = text.map_err(|error| format!("--api-key-file = {path}: {error}"))?;
    let key = text.split_whitespace().next().unwrap_or_default();
    let key = Token::from(key).authorization();
    key.map_err(|error| format!("--api-key-file = {path}: {error}").into())
}

/// Reads the JSON of an answer.
pub fn parsed(node: &Target, answer: &str) -> Result<Value, Failure> {
    parse_value(answer.as_bytes())
        .map_err(|error| format!("the answer of {node} is not understood: {error}").into())
}

/// The text of a field, without quotes.
pub fn text(field: &Value) -> String {
    field
        .as_str()
        .map_or_else(|| field.to_string(), str::to_owned)
}

/// `ringpost send`: sends one message, and prints its receipt.
pub async fn send(args: SendArgs) -> CommandResult {
    if args.everyone && args.qos == Some(1) {
        let reason = "--everyone goes with --qos 0 only: what goes to everyone is not kept";
        return Err(rejected(reason));
    }
    let body = if args.json_body {
        serde_json::from_str(&args.text)
    } else {
        to_raw_value(&args.text)
    };
    let body = body.map_err(|error| {
        let advice = "leave out --json-body for a string";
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
    // The limit for the whole command replaces the limits of the client.
    options.connect_timeout = args.timeout.saturating_mul(2);
    // Messages to the sender stay unread: its next connection gets them. They must not keep the client from reading.
    options.auto_ack = false;
    options.catch_up = false;
    options.events_ahead = usize::MAX;
    let connected = Client::connect(&args.server.node.to_string(), options).await;
    let client = connected.map_err(|error| explain(&error, args.server.token.is_some()))?;
    let to = match (args.to, args.to_room) {
        (Some(user), _) => Recipient::user(user.as_str()),
        (_, Some(room)) => Recipient::room(room.as_str()),
        _ => Recipient::Everyone,
    };
    let how = match args.qos {
        Some(0) => SendOptions::at_most_once(),
        _ => SendOptions::default(),
    };
    let code = match client.send(&to, body, how).await {
        Ok(receipt) => {
            print(&receipt.json);
            ExitCode::SUCCESS
        }
        Err(ref error @ SendError::Failed(ref failure)) => {
            print(&failure.json);
            // The receipt is about the last try only.
            if !failure.definite {
                complain(&error.to_string());
            }
            ExitCode::FAILURE
        }
        Err(error) => return Err(error.to_string().into()),
    };
    client.close().await;
    Ok(code)
}
