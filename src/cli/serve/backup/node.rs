//! A client for the backup and restore endpoints, which retries while the cluster recovers.

use std::time::Duration;

use bytes::Bytes;
use hyper::Request;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use ringpost::id::UserId;
use ringpost_client::{Error, Target, http, percent_encode};
use ringpost_protocol::api::backup::{
    BLOCK_BYTES_MAX, BackupPage, MEDIA_TYPE, RestoreReply, RestoreRequest,
};
use ringpost_protocol::wire::{Wire as _, WireError};
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::time::{Instant, sleep, timeout_at};

use crate::cli::address::explain;
use crate::cli::outcome::Failure;
use crate::cli::output::print_stderr;
use crate::cli::request::authorization;
use crate::cli::serve::args::BackupNode;

/// Delay between retries.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A request failure that retrying did not or cannot fix.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// A node does not have enough memory to store part of a block.
    #[error("{0}")]
    Full(Failure),
    #[error("{0}")]
    Other(Failure),
}

/// The failure of a single attempt.
enum AttemptError {
    /// The cluster may recover, so the request should be retried.
    Temporary(Failure),
    Final(CallError),
}

/// The cluster that a node belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cluster {
    /// 0 if the node has yet to join one.
    pub id: u64,
    pub has_archive: bool,
}

/// The node that a backup or restore sends its requests to.
#[derive(Debug)]
pub struct Node {
    target: Target,
    key: Option<HeaderValue>,
    /// How long to keep retrying each request.
    retry_timeout: Duration,
    /// Whether the node has ever responded. Until it has, a connection failure probably means a
    /// wrong address, and is not retried.
    has_responded: bool,
}

impl Node {
    /// Creates a client, loading the API key if `--api-key-file` is set.
    pub fn new(args: &BackupNode) -> Result<Self, Failure> {
        Ok(Self {
            target: args.server.node(),
            key: args
                .api_key_file
                .as_deref()
                .map(authorization)
                .transpose()?,
            retry_timeout: args.timeout,
            has_responded: false,
        })
    }

    /// Asks the node for its cluster.
    pub async fn cluster(&mut self) -> Result<Cluster, CallError> {
        #[derive(Deserialize)]
        struct Status {
            cluster_id: Option<String>,
            archive: Option<IgnoredAny>,
        }
        let node = self.target.clone();
        let decode_body = |body: &[u8]| {
            let invalid = || invalid_response(&node, WireError::Invalid("cluster status"));
            let status: Status = serde_json::from_slice(body).map_err(|_| invalid())?;
            let id = u64::from_str_radix(status.cluster_id.as_deref().unwrap_or("0"), 16);
            Ok(Cluster {
                id: id.map_err(|_| invalid())?,
                has_archive: status.archive.is_some(),
            })
        };
        self.call("GET", "/v1/cluster", Bytes::new(), decode_body)
            .await
    }

    /// Fetches the backup page that follows the cursor `after`. `query` selects the content.
    ///
    /// Unless `allow_incomplete` is set, this waits for absent nodes that may hold more data, and
    /// fails if a restore is in progress.
    pub async fn page(
        &mut self,
        query: &str,
        after: Option<&str>,
        allow_incomplete: bool,
    ) -> Result<BackupPage, CallError> {
        let path = with_cursor(&format!("/v1/backup?{query}"), after);
        let node = self.target.clone();
        let decode_body = |body: &[u8]| match BackupPage::decode(body) {
            // Retrying would not help: the earlier pages may already contain partially restored
            // data.
            Ok(page) if page.is_restoring && !allow_incomplete => Err(AttemptError::Final(
                CallError::Other(Failure::from(format!(
                    "a restore into the cluster at {node} is not finished: finish it, or pass \
                     --allow-incomplete"
                ))),
            )),
            Ok(page) if page.may_lack && !allow_incomplete => {
                Err(AttemptError::Temporary(Failure::from(format!(
                    "{node} cannot reach nodes that may hold the only replicas of some messages: \
                     bring them back, try another node, or save the available data with \
                     --allow-incomplete"
                ))))
            }
            page => page.map_err(|error| invalid_response(&node, error)),
        };
        self.call("GET", &path, Bytes::new(), decode_body).await
    }

    /// Fetches a page of a user's room list. Returns the names, and the next page's cursor.
    pub async fn rooms_of(
        &mut self,
        user: &UserId,
        after: Option<&str>,
    ) -> Result<(Vec<String>, Option<String>), CallError> {
        #[derive(Deserialize)]
        struct Page {
            rooms: Vec<Room>,
            next: Option<String>,
            #[serde(default)]
            partial: bool,
            #[serde(default)]
            unavailable: Vec<String>,
        }
        #[derive(Deserialize)]
        struct Room {
            room: String,
        }
        let user = percent_encode(user.as_str());
        let path = with_cursor(&format!("/v1/users/{user}/rooms?limit=1000"), after);
        let node = self.target.clone();
        let decode_body = |body: &[u8]| match serde_json::from_slice::<Page>(body) {
            Ok(page) if page.partial => Err(AttemptError::Temporary(Failure::from(
                "the user's room list is incomplete".to_owned(),
            ))),
            Ok(page) => {
                let names = page.rooms.into_iter().map(|listed| listed.room);
                // These are missing from all pages. Exporting them waits for their owners.
                Ok((names.chain(page.unavailable).collect(), page.next))
            }
            Err(_) => Err(invalid_response(&node, WireError::Invalid("room list"))),
        };
        self.call("GET", &path, Bytes::new(), decode_body).await
    }

    /// Executes one step of a restore.
    pub async fn restore(&mut self, request: RestoreRequest) -> Result<RestoreReply, CallError> {
        let node = self.target.clone();
        let decode_body = |body: &[u8]| {
            RestoreReply::decode(body).map_err(|error| invalid_response(&node, error))
        };
        let body = request.encode_to_vec().into();
        self.call("POST", "/v1/restore", body, decode_body).await
    }

    /// Sends a request and decodes the response, retrying temporary failures until the timeout.
    async fn call<T>(
        &mut self,
        method: &str,
        path: &str,
        body: Bytes,
        decode_body: impl Fn(&[u8]) -> Result<T, AttemptError>,
    ) -> Result<T, CallError> {
        let deadline = Instant::now() + self.retry_timeout;
        let mut last_failure = None;
        while Instant::now() < deadline {
            let request = Request::builder()
                .method(method)
                .uri(path)
                .header(CONTENT_TYPE, MEDIA_TYPE);
            let key = self.key.clone();
            let response = http::send(&self.target, request, key, body.clone(), BLOCK_BYTES_MAX);
            let Ok(response) = timeout_at(deadline, response).await else {
                break;
            };
            self.has_responded |= matches!(response, Ok(_) | Err(Error::Rejected { .. }));
            match response
                .map_err(|error| self.classify(&error))
                .and_then(|body| decode_body(&body))
            {
                Ok(value) => return Ok(value),
                Err(AttemptError::Final(error)) => return Err(error),
                Err(AttemptError::Temporary(failure)) => {
                    if last_failure.as_ref() != Some(&failure) {
                        print_stderr("waiting: ", &failure.message);
                    }
                    last_failure = Some(failure);
                }
            }
            sleep(RETRY_DELAY).await;
        }
        let reason = last_failure.map_or_else(
            || format!("{} is not responding", self.target),
            |failure| failure.message,
        );
        let message = format!("no progress within {:?}: {reason}", self.retry_timeout);
        Err(CallError::Other(message.into()))
    }

    fn classify(&self, error: &Error) -> AttemptError {
        let failure = Failure::from(explain(error, self.key.is_some()));
        match error {
            Error::Rejected { status: 507, .. } => AttemptError::Final(CallError::Full(failure)),
            Error::Rejected {
                status: 502..=504, ..
            } => AttemptError::Temporary(failure),
            Error::Connect { .. } | Error::UnexpectedResponse { .. } if self.has_responded => {
                AttemptError::Temporary(failure)
            }
            _ => AttemptError::Final(CallError::Other(failure)),
        }
    }
}

fn with_cursor(path: &str, after: Option<&str>) -> String {
    match after {
        Some(cursor) => format!("{path}&after={}", percent_encode(cursor)),
        None => path.to_owned(),
    }
}

fn invalid_response(node: &Target, error: WireError) -> AttemptError {
    let message = format!("invalid response from {node}: it has {error}");
    AttemptError::Final(CallError::Other(message.into()))
}
