//! `ringpost bootstrap`: starts a new cluster without waiting for missing seeds, and optionally
//! takes over the archive.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use hyper::Request;

use super::args::BootstrapArgs;
use super::request::{Attempt, attempt, get_serve_cluster};
use crate::cli::outcome::CommandResult;
use crate::cli::output::{print, printable};
use crate::cli::request::parse_json;

const RETRY_DELAY: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(30);

/// Requests a bootstrap, and retries until the node belongs to a cluster or [`TIMEOUT`] elapses.
pub async fn run(args: BootstrapArgs) -> CommandResult {
    let query = args.query;
    let path = format!("/v1/cluster/bootstrap?from_archive={}", args.from_archive);
    let node = query.server.node();
    let before = get_serve_cluster(&query).await?;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let last_error = match attempt(&query, Request::post(&path)).await? {
            Attempt::Done(body) => {
                if let Some(id) = parse_json(&node, &body)?["cluster_id"]
                    .as_str()
                    .map(printable)
                {
                    print(&if query.json {
                        body
                    } else if args.from_archive {
                        format!("cluster {id} now owns the archive")
                    } else if before["cluster_id"].is_null() {
                        format!("bootstrapped cluster {id}")
                    } else {
                        format!("nothing to do: the node already belongs to cluster {id}")
                    });
                    return Ok(ExitCode::SUCCESS);
                }
                "see `ringpost status` and the node's log".to_owned()
            }
            Attempt::Retry(reason) | Attempt::Unreachable(reason) => reason,
        };
        if Instant::now() >= deadline {
            return Err(format!("not done after {TIMEOUT:?}: {last_error}").into());
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
