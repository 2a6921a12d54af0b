//! The nodes' HTTP API, as the demonstration's backend calls it: at any running node, until one answers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, Request};
use ringpost::client::{Error, Target, http};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, Machine, State};

/// Maximum time for one attempt. A call waits while another node takes a room over.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after all running nodes have failed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Maximum size of an answer, in bytes. A page of messages has about 64 KB.
const ANSWER_BYTES_MAX: usize = 1024 * 1024;

/// A node has refused a call, and a repeat would be refused as well.
#[derive(Debug, thiserror::Error)]
#[error("{answer}")]
pub struct Rejection {
    pub status: u16,
    answer: String,
}

/// The admin addresses of the cluster. Its calls may be repeated, so they go on through the loss of any node.
#[derive(Clone)]
pub struct Api(pub Arc<Cluster>);

impl Api {
    /// Reads a resource.
    pub async fn get(&self, path: &str) -> Result<Value, Rejection> {
        self.call(&Method::GET, path, Bytes::new()).await
    }

    /// Changes a resource.
    pub async fn patch(&self, path: &str, change: &Value) -> Result<(), Rejection> {
        let body = change.to_string().into();
        self.call(&Method::PATCH, path, body).await.map(drop)
    }

    /// Sends a message or a change, and waits until it is accepted. Nodes recognise a repeat by its `id`.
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
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Calls one node. Returns nothing if another attempt may succeed.
async fn attempt(
    machine: &Machine,
    method: &Method,
    path: &str,
    body: Bytes,
) -> Option<Result<Value, Rejection>> {
    let admin: Target = machine.config.admin_listen.to_string().parse().ok()?;
    let request = Request::builder().method(method).uri(path);
    let call = http::send(&admin, request, None, body, ANSWER_BYTES_MAX);
    match timeout(ATTEMPT_TIMEOUT, call).await.ok()? {
        Ok(answer) => serde_json::from_slice(&answer).ok().map(Ok),
        Err(Error::Rejected { status, answer, .. }) if status < 500 && status != 429 => {
            Some(Err(Rejection { status, answer }))
        }
        Err(_) => None,
    }
}
