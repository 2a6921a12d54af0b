//! Centrifugo's HTTP server API, so that existing Centrifugo backend libraries work unchanged.
//!
//! This is a stateless adapter over [`BackendService`]. Channel names map to streams in the same
//! way as they do for clients; see [`ringpost_protocol::client::centrifugo`].
//!
//! This file handles routing, API keys and the three request [forms](Form): a single command, a
//! batch, and the legacy form. The submodules do the rest:
//!
//! - `requests` parses and validates commands.
//! - `methods` executes them.
//! - `results` and `error` encode the responses.

mod error;
mod methods;
mod requests;
mod results;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::sync::Arc;

use axum::body::Body;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use hyper::header::AUTHORIZATION;
use hyper::{Method, Request};
use percent_encoding::percent_decode_str;
use ringpost_base::util::json::to_vec;
use ringpost_common::error::ErrorCode;
use ringpost_net::listen::browsers::reject_browsers;
use ringpost_protocol::api::{Fault, bad};
use ringpost_protocol::websocket::handshake::single;
use tokio::sync::{Semaphore, oneshot};

use self::methods::Call;
use self::requests::{Batch, Command, Form, LegacyCommand, ParseError};
use self::results::{BatchReplies, BatchReply, Response};
use super::Admin;
use super::permissions::forbidden;
use super::request::{check_content_type, trace_context};
use super::response::{HandlerResult, encoded_json, wrong_method};
#[cfg(doc)]
use ringpost_engine::service::BackendService;

/// The path of the legacy endpoint. All other endpoints are at `/api/METHOD`.
const PREFIX: &str = "/api";
/// Maximum number of requests in progress. Further requests wait before their bodies are read.
const CALLS_MAX: usize = 1024;
/// Maximum number of commands from one parallel batch that run concurrently.
const PARALLEL_COMMANDS: usize = 64;

/// Limits the number of requests in progress. The connection limit is not enough, because a request
/// keeps running after its connection closes.
pub struct CallSlots(Arc<Semaphore>);

impl Default for CallSlots {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(CALLS_MAX)))
    }
}

/// Extracts the method name from a path. Returns an empty string for the legacy endpoint, and
/// `None` if the path is not part of this API.
pub(super) fn method_of(path: &str) -> Option<&str> {
    match path.strip_prefix(PREFIX)? {
        "" => Some(""),
        rest => rest.strip_prefix('/'),
    }
}

/// Returns the API keys that a request presents in any of the ways Centrifugo supports:
/// `X-API-Key`, `Authorization: apikey`, or the `api_key` query parameter. These are only accepted
/// on this API's paths.
pub(super) fn presented_keys<B>(request: &Request<B>) -> Vec<Cow<'_, str>> {
    if method_of(request.uri().path()).is_none() {
        return Vec::new();
    }
    let authorization =
        single(request.headers(), AUTHORIZATION).and_then(|value| value.split_once(' '));
    let authorization = authorization.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("apikey"));
    let in_headers = [
        single(request.headers(), "x-api-key"),
        authorization.map(|(_, key)| key),
    ];
    let mut query = request.uri().query().unwrap_or_default().split('&');
    let in_query = query.find_map(|part| part.strip_prefix("api_key="));
    let in_query = in_query.map(|key| percent_decode_str(key).decode_utf8_lossy());
    in_headers
        .into_iter()
        .flatten()
        .map(Cow::from)
        .chain(in_query)
        .collect()
}

impl Admin {
    /// Handles a request to this API. The caller must have checked the API key.
    pub(super) async fn call_centrifugo(self: &Arc<Self>, request: Request<Body>) -> HandlerResult {
        let Some(form) = method_of(request.uri().path()).and_then(Form::of) else {
            return Err(Fault::with_status(
                404,
                ErrorCode::BadRequest,
                "there is no such method",
            ));
        };
        if request.method() != Method::POST {
            return Ok(wrong_method("this path", "POST"));
        }
        reject_browsers(&request).map_err(forbidden)?;
        if self.api_keys.is_none() {
            // Centrifugo accepts any content type. That is only safe when API keys are required,
            // since a cross-site form cannot supply one.
            check_content_type(request.headers())?;
        }
        self.check_available()?;
        let is_transport_mode =
            single(request.headers(), "x-centrifugo-error-mode") == Some("transport");
        let trace = trace_context(request.headers());
        let read_at = self.router.since_start();
        let slot = Arc::clone(&self.centrifugo_calls.0).acquire_owned().await;
        let body = self.read_body(request.into_body()).await?;

        // Run the commands in their own task, so that a backend that disconnects early does not
        // leave a broadcast half sent.
        let admin = Arc::clone(self);
        let (sender, response) = oneshot::channel();
        self.tasks.spawn(async move {
            let call = Call::new(&admin, trace, read_at);
            // The backend may have disconnected.
            let _ = sender.send(respond(&call, form, &body, is_transport_mode).await);
            drop(slot);
        });
        response
            .await
            .unwrap_or_else(|_| Err(ErrorCode::Unknown.into()))
    }
}

/// Parses and executes the commands in `body`. Nothing is executed if parsing fails.
///
/// In Centrifugo's `transport` error mode, a single command's error is reported through the HTTP
/// status instead of in a 200 response.
async fn respond(
    call: &Call<'_>,
    form: Form,
    body: &[u8],
    is_transport_mode: bool,
) -> HandlerResult {
    let bad_request = |error: ParseError| bad(error.to_string());
    Ok(match form {
        Form::Single(method) => {
            let command = Command::parse(method, body).map_err(bad_request)?;
            match call.execute(command).await {
                Err(error) if is_transport_mode => encoded_json(error.status(), to_vec(&error)),
                outcome => encoded_json(200, to_vec(&Response::from(outcome))),
            }
        }
        Form::Batch => {
            let batch = Batch::parse(body).map_err(bad_request)?;
            let replies = batch.commands.into_iter().map(|(method, command)| {
                call.execute(command)
                    .map(move |outcome| BatchReply { method, outcome })
            });
            // Collect first, because the compiler cannot prove that the closure is safe to hold
            // across an `await`.
            let replies = stream::iter(replies.collect::<Vec<_>>());
            let concurrency = if batch.is_parallel {
                PARALLEL_COMMANDS
            } else {
                1
            };
            let replies = replies.buffered(concurrency).collect().await;
            encoded_json(200, to_vec(&BatchReplies { replies }))
        }
        Form::Legacy => {
            let mut lines = Vec::new();
            for LegacyCommand { id, command } in
                LegacyCommand::parse_all(body).map_err(bad_request)?
            {
                let outcome = call.execute(command).await;
                lines.push(to_vec(&Response {
                    id,
                    ..outcome.into()
                }));
            }
            encoded_json(200, lines.join(&b'\n'))
        }
    })
}
