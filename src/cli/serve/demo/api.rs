//! The demo backend's client for the HTTP API. It tries each running node until one responds.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, Request};
use ringpost_client::{Error, Target, http};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, Machine, State};

/// Timeout for one attempt. A request can block while its room fails over to another node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before retrying once every running node has failed.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Maximum response size. A page of messages is about 64 KB.
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;

/// A permanent rejection, which retrying would not fix.
#[derive(Debug, thiserror::Error)]
#[error("{detail}")]
pub struct Rejection {
    pub status: u16,
    detail: String,
}

/// A client for the cluster's admin API. All requests are idempotent and are retried indefinitely,
/// so they survive the loss of any node.
#[derive(Clone)]
pub struct Api(pub Arc<Cluster>);

impl Api {
    /// Fetches a resource.
    pub async fn get(&self, path: &str) -> Result<Value, Rejection> {
        self.call(&Method::GET, path, Bytes::new()).await
    }

    /// Updates a resource.
    pub async fn patch(&self, path: &str, change: &Value) -> Result<(), Rejection> {
        let body = change.to_string().into();
        self.call(&Method::PATCH, path, body).await.map(drop)
    }

    /// Sends a message or a change to one, and waits until it is accepted. Nodes deduplicate
    /// retries by `id`.
    pub async fn send(&self, message: &Value) -> Result<(), Rejection> {
        let body = message.to_string().into();
        self.call(&Method::POST, "/v1/send", body).await.map(drop)
    }

    async fn call(&self, method: &Method, path: &str, body: Bytes) -> Result<Value, Rejection> {
        loop {
            for machine in self
                .0
                .machines()
                .filter(|machine| machine.state() == State::Running)
            {
                if let Some(outcome) = attempt(machine, method, path, body.clone()).await {
                    return outcome;
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Sends a request to one node. Returns `None` if it should be retried.
async fn attempt(
    machine: &Machine,
    method: &Method,
    path: &str,
    body: Bytes,
) -> Option<Result<Value, Rejection>> {
    let admin: Target = machine.config.admin_listen.to_string().parse().ok()?;
    let request = Request::builder().method(method).uri(path);
    let call = http::send(&admin, request, None, body, RESPONSE_BYTES_MAX);
    match timeout(ATTEMPT_TIMEOUT, call).await.ok()? {
        Ok(response) => serde_json::from_slice(&response).ok().map(Ok),
        Err(Error::Rejected {
            status,
            response: detail,
            ..
        }) if status < 500 && status != 429 => Some(Err(Rejection { status, detail })),
        Err(_) => None,
    }
}
