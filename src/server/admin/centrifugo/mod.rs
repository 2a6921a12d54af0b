//! Centrifugo's HTTP server API, for the backend libraries that speak it. It is a second encoding of [`BackendService`], and
//! keeps no state of its own. Channels are named as for clients; see [`ringpost_protocol::client::centrifugo`].
//!
//! | | |
//! | --- | --- |
//! | this file | HTTP: paths, keys, and the three forms of a call: one command, a batch, and the old form |
//! | `methods` | carries out a command by way of the service |
//! | `requests` | the JSON of commands, and their checks |
//! | `results`, `error` | the JSON of results and errors |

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
use ringpost_base::error::ErrorCode;
use ringpost_base::util::json::to_vec;
use ringpost_protocol::api::{Fault, bad};
use ringpost_protocol::websocket::handshake::single;
use tokio::sync::{Semaphore, oneshot};

use self::methods::Call;
use self::requests::{Batch, Command, Form, NotJson, OldCommand};
use self::results::{BatchReplies, BatchReply, Response};
use super::Admin;
use super::browsers::reject_browsers;
use super::request::{check_content_type, trace_of};
use super::response::{Answer, encoded_json, wrong_method};
#[cfg(doc)]
use crate::service::BackendService;

/// The path of the old form. The other paths add a slash and a method.
const PREFIX: &str = "/api";
/// Maximum number of calls in progress. More wait, before their bodies are read.
const CALLS_MAX: usize = 1024;
/// Number of the commands of a parallel batch that are in progress at a time.
const PARALLEL_COMMANDS: usize = 64;

/// The slots for calls in progress. A call needs one because it outlives its connection.
pub(crate) struct CallSlots(Arc<Semaphore>);

impl Default for CallSlots {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(CALLS_MAX)))
    }
}

/// Returns the method in a path of this API: empty for the old form, and `None` for any other path.
pub(super) fn method_of(path: &str) -> Option<&str> {
    match path.strip_prefix(PREFIX)? {
        "" => Some(""),
        rest => rest.strip_prefix('/'),
    }
}

/// Returns the keys that a request for this API shows in Centrifugo's three ways.
pub(super) fn keys_of<B>(request: &Request<B>) -> Vec<Cow<'_, str>> {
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
    /// Answers a request for a path of this API. The caller has checked its key.
    pub(super) async fn call_centrifugo(self: &Arc<Self>, request: Request<Body>) -> Answer {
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
        reject_browsers(&request)?;
        if self.api_keys.is_none() {
            // Centrifugo takes any type. That is safe only with keys, which no form of another site has.
            check_content_type(request.headers())?;
        }
        self.check_has_cluster()?;
        let wants_status =
            single(request.headers(), "x-centrifugo-error-mode") == Some("transport");
        let trace = trace_of(request.headers());
        let read_at = self.router.since_start();
        let slot = Arc::clone(&self.centrifugo_calls.0).acquire_owned().await;
        let body = self.read_body(request.into_body()).await?;

        // A backend that does not wait for the answer must not get half a broadcast, so the call has a task of its own.
        let (admin, (sender, answer)) = (Arc::clone(self), oneshot::channel());
        self.tasks.spawn(async move {
            let call = Call::new(&admin, trace, read_at);
            // The backend may have closed its connection.
            let _ = sender.send(respond(&call, form, &body, wants_status).await);
            drop(slot);
        });
        answer
            .await
            .unwrap_or_else(|_| Err(ErrorCode::Unknown.into()))
    }
}

/// Carries out the commands in a body, or none if it cannot be read. `wants_status`: the error of a single command is told
/// by the HTTP status.
async fn respond(call: &Call<'_>, form: Form, body: &[u8], wants_status: bool) -> Answer {
    let unreadable = |error: NotJson| bad(error.to_string());
    Ok(match form {
        Form::Single(method) => {
            let command = Command::parse(method, body).map_err(unreadable)?;
            match call.execute(command).await {
                Err(error) if wants_status => encoded_json(error.status(), to_vec(&error)),
                outcome => encoded_json(200, to_vec(&Response::from(outcome))),
            }
        }
        Form::Batch => {
            let batch = Batch::parse(body).map_err(unreadable)?;
            let replies = batch.commands.into_iter().map(|(method, command)| {
                call.execute(command)
                    .map(move |outcome| BatchReply { method, outcome })
            });
            // Collected, because the compiler cannot prove that a closure may be held across an `await`.
            let replies = stream::iter(replies.collect::<Vec<_>>());
            let at_once = if batch.is_parallel {
                PARALLEL_COMMANDS
            } else {
                1
            };
            let replies = replies.buffered(at_once).collect().await;
            encoded_json(200, to_vec(&BatchReplies { replies }))
        }
        Form::Old => {
            let mut lines = Vec::new();
            for OldCommand { id, command } in OldCommand::parse_all(body).map_err(unreadable)? {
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
