//! Calls the admin address of a node, and repeats a call while the cluster recovers.

use std::time::Duration;

use bytes::Bytes;
use hyper::Request;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use ringpost::client::{Error, Target, http};
use ringpost_protocol::api::backup::{
    BLOCK_BYTES_MAX, BackupPage, MEDIA_TYPE, RestoreReply, RestoreRequest,
};
use ringpost_protocol::wire::{Wire as _, WireError};
use tokio::time::{Instant, sleep, timeout_at};

use crate::cli::address::explain;
use crate::cli::args::BackupNode;
use crate::cli::ask::authorization;
use crate::cli::outcome::Failure;
use crate::cli::output::complain_as;

/// Pause before a call is repeated.
const RETRY: Duration = Duration::from_millis(500);

/// Why a call has failed in the end.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// A node has no memory for a part of a block.
    #[error("{0}")]
    Full(Failure),
    #[error("{0}")]
    Other(Failure),
}

/// The outcome of one attempt that has not succeeded.
enum AttemptError {
    /// The cluster may recover from this.
    Temporary(Failure),
    Final(CallError),
}

/// The node through which a command reaches the cluster.
#[derive(Debug)]
pub struct Node {
    target: Target,
    key: Option<HeaderValue>,
    /// Time for which one call is repeated.
    patience: Duration,
    /// Until the node has answered once, a failed connection is taken for a wrong address, and is not tried again.
    has_answered: bool,
}

impl Node {
    /// Reads the key, if the flags name one.
    pub fn new(args: &BackupNode) -> Result<Self, Failure> {
        Ok(Self {
            target: args.server.node(),
            key: args
                .api_key_file
                .as_deref()
                .map(authorization)
                .transpose()?,
            patience: args.timeout,
            has_answered: false,
        })
    }

    /// Returns the page after a cursor. Unless `may_lack`, it waits for nodes that may have more, and fails during a restore.
    pub async fn page(
        &mut self,
        after: Option<&str>,
        may_lack: bool,
    ) -> Result<BackupPage, CallError> {
        let query = after
            .map(|cursor| format!("?after={cursor}"))
            .unwrap_or_default();
        let (path, node) = (format!("/v1/backup{query}"), self.target.clone());
        let read = |body: &[u8]| match BackupPage::decode(body) {
            // Not `Temporary`: the pages before may be from the middle of that restore.
            Ok(page) if page.is_restoring && !may_lack => Err(AttemptError::Final(
                CallError::Other(Failure::from(format!(
                    "a restore into the cluster of {node} is not finished: finish it, or give --allow-incomplete"
                ))),
            )),
            Ok(page) if page.may_lack && !may_lack => {
                Err(AttemptError::Temporary(Failure::from(format!(
                    "{node} does not reach nodes that may have the only copies of some messages: bring them back, ask \
                     another node, or save what is left with --allow-incomplete"
                ))))
            }
            page => page.map_err(|error| not_understood(&node, error)),
        };
        self.call("GET", &path, Bytes::new(), read).await
    }

    /// Carries out one step of a restore.
    pub async fn restore(&mut self, request: RestoreRequest) -> Result<RestoreReply, CallError> {
        let node = self.target.clone();
        let read =
            |body: &[u8]| RestoreReply::decode(body).map_err(|error| not_understood(&node, error));
        let body = request.encode_to_vec().into();
        self.call("POST", "/v1/restore", body, read).await
    }

    async fn call<T>(
        &mut self,
        method: &str,
        path: &str,
        body: Bytes,
        read: impl Fn(&[u8]) -> Result<T, AttemptError>,
    ) -> Result<T, CallError> {
        let (deadline, mut last) = (Instant::now() + self.patience, None);
        while Instant::now() < deadline {
            let request = Request::builder().method(method).uri(path);
            let request = request.header(CONTENT_TYPE, MEDIA_TYPE);
            let key = self.key.clone();
            let answer = http::send(&self.target, request, key, body.clone(), BLOCK_BYTES_MAX);
            let Ok(answer) = timeout_at(deadline, answer).await else {
                break;
            };
            self.has_answered |= matches!(answer, Ok(_) | Err(Error::Rejected { .. }));
            match answer
                .map_err(|error| self.classify(&error))
                .and_then(|body| read(&body))
            {
                Ok(value) => return Ok(value),
                Err(AttemptError::Final(error)) => return Err(error),
                Err(AttemptError::Temporary(failure)) => {
                    if last.as_ref() != Some(&failure) {
                        complain_as("waiting: ", &failure.sentence);
                    }
                    last = Some(failure);
                }
            }
            sleep(RETRY).await;
        }
        let why = last.map_or_else(
            || format!("{} does not answer", self.target),
            |failure| failure.sentence,
        );
        let sentence = format!("no progress within {:?}: {why}", self.patience);
        Err(CallError::Other(sentence.into()))
    }

    fn classify(&self, error: &Error) -> AttemptError {
        let failure = Failure::from(explain(error, self.key.is_some()));
        match error {
            Error::Rejected { status: 507, .. } => AttemptError::Final(CallError::Full(failure)),
            Error::Rejected {
                status: 502..=504, ..
            } => AttemptError::Temporary(failure),
            Error::Connect { .. } | Error::Strange { .. } if self.has_answered => {
                AttemptError::Temporary(failure)
            }
            _ => AttemptError::Final(CallError::Other(failure)),
        }
    }
}

fn not_understood(node: &Target, error: WireError) -> AttemptError {
    let sentence = format!("the answer of {node} is not understood: it has {error}");
    AttemptError::Final(CallError::Other(sentence.into()))
}
