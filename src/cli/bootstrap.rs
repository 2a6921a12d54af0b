//! `ringpost bootstrap`: starts a new cluster without waiting for the missing seeds.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use hyper::Request;

use super::args::BootstrapArgs;
use super::ask::{Attempt, ask_admin, attempt, parsed};
use super::outcome::CommandResult;
use super::output::{print, printable};

const RETRY_PAUSE: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns when the node belongs to a cluster.
pub async fn run(BootstrapArgs { query }: BootstrapArgs) -> CommandResult {
    let node = query.server.node();
    let before = parsed(&node, &ask_admin(&query, "/v1/cluster").await?)?;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let obstacle = match attempt(&query, Request::post("/v1/cluster/bootstrap")).await? {
            Attempt::Done(body) => {
                if let Some(id) = parsed(&node, &body)?["cluster_id"].as_str().map(printable) {
                    print(&if query.json {
                        body
                    } else if before["cluster_id"].is_null() {
                        format!("cluster {id} is bootstrapped")
                    } else {
                        format!("nothing to do: the node already belongs to cluster {id}")
                    });
                    return Ok(ExitCode::SUCCESS);
                }
                "see `ringpost status` and the node's log".to_owned()
            }
            Attempt::Later(reason) | Attempt::NoNode(reason) => reason,
        };
        if Instant::now() >= deadline {
            return Err(format!("no cluster after {TIMEOUT:?}: {obstacle}").into());
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}
