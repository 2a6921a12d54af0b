//! `ringpost remove`: removes members from a cluster and reports progress.
//!
//! The command starts with a dry run to show what depends on each member. It then repeats
//! `DELETE /v1/cluster/members/{member}` until every member is gone.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use hyper::Request;
use ringpost::id::NodeId;
use ringpost_protocol::api::removal::{NodeRemoval, RemovalState as State};
use serde_json::Value;
use tokio::time::sleep;

use super::request::{Attempt, attempt};
use crate::cli::args::RemoveArgs;
use crate::cli::outcome::{CommandResult, Failure, rejected};
use crate::cli::output::print;

/// Delay between rounds of requests.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait without progress. A drain counts as progress, as it has its own timeout.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A removal in progress.
struct PendingRemoval<'a> {
    member: &'a NodeId,
    /// Whether the node keeps running, so that only its previous data directory is removed.
    keeps_running: bool,
    /// A description of what is being removed, for progress messages.
    subject: String,
    last: NodeRemoval,
}

/// Removes the members and waits until they are gone. `cluster` is the node's `/v1/cluster`.
pub async fn run(args: &RemoveArgs, cluster: &Value) -> CommandResult {
    if args.members.len() > 1 && (args.and_higher || !accepts_loss(args)) {
        return Err(rejected(
            "only --force and --accept-loss accept several members, and not with --and-higher",
        ));
    }
    let parse = |name: &String| {
        NodeId::new(name).map_err(|error| rejected(format!("{name:?} is not a node ID: {error}")))
    };
    let members: Vec<_> = args.members.iter().map(parse).collect::<Result<_, _>>()?;
    if args.and_higher {
        let first = &members[0];
        let found = numbered_from(first, cluster)?;
        if found.is_empty() && !args.query.json {
            print(&format!(
                "no member is named {first} or has a higher number"
            ));
        }
        // Remove members one at a time. If several absent members share a partition, the last of
        // them is then correctly reported as holding its only replica.
        for member in found {
            remove(args, &[member], cluster).await?;
        }
    } else {
        remove(args, &members, cluster).await?;
    }
    Ok(ExitCode::SUCCESS)
}

fn accepts_loss(args: &RemoveArgs) -> bool {
    args.accept_loss || args.force
}

/// Splits a node ID into its prefix and trailing number.
fn split_number(id: &str) -> Option<(&str, u64)> {
    let prefix = id.trim_end_matches(|letter: char| letter.is_ascii_digit());
    Some((prefix, id[prefix.len()..].parse().ok()?))
}

/// Returns the members of `cluster` whose ID has the same prefix as `first` and an equal or higher
/// number, highest first.
fn numbered_from(first: &NodeId, cluster: &Value) -> Result<Vec<NodeId>, Failure> {
    let (prefix, lowest) = split_number(first.as_str())
        .ok_or_else(|| rejected("--and-higher needs a NAME that ends with a number"))?;
    let list = |field: &str| cluster[field].as_array().into_iter().flatten();
    let ids = list("members")
        .map(|member| &member["id"])
        .chain(list("absent"));
    let found = ids.filter_map(Value::as_str).filter_map(|id| {
        let (own_prefix, number) = split_number(id)?;
        (own_prefix == prefix && number >= lowest).then_some((number, NodeId::new(id).ok()?))
    });
    let found: BTreeMap<_, _> = found.collect();
    Ok(found.into_values().rev().collect())
}

async fn remove(args: &RemoveArgs, members: &[NodeId], cluster: &Value) -> Result<(), Failure> {
    let mut pending = Vec::new();
    for member in members {
        let (report, json) = match request_removal(args, member, true).await? {
            Attempt::Done(response) => response,
            Attempt::Retry(reason) | Attempt::Unreachable(reason) => return Err(reason.into()),
        };
        if report.state == State::Gone {
            // Gossip keeps listing a member for a while after it is removed.
            if args.and_higher {
                continue;
            }
            return Err(format!("{member} is not a member of this cluster").into());
        }
        if report.state == State::Live && accepts_loss(args) && !args.and_higher {
            return Err(format!(
                "{member} is running and has no missing data directory: to remove it, omit \
                 --accept-loss and --force"
            )
            .into());
        }
        // If an absent member's node is running, what is missing is its previous data directory.
        let mut nodes = cluster["members"].as_array().into_iter().flatten();
        let keeps_running = accepts_loss(args)
            && report.state == State::Absent
            && nodes.any(|node| node["id"] == member.as_str() && node["state"] != "down");
        let subject = if keeps_running {
            format!("the previous data directory of {member}")
        } else {
            member.to_string()
        };
        print_report(args, &subject, &report, &json);
        pending.push(PendingRemoval {
            member,
            keeps_running,
            subject,
            last: report,
        });
    }
    if args.force && cluster["quorum"] == false && !args.query.json {
        print(
            "no quorum: if the partition map is stale, all clients will receive recovered:false once",
        );
    }
    let mut progress_at = Instant::now();
    // Advance all removals in each round, because restoring the quorum may require several members
    // to be removed together.
    while !pending.is_empty() {
        let mut blocker = "the cluster has not agreed to the removal".to_owned();
        for PendingRemoval {
            member,
            keeps_running,
            subject,
            last,
        } in &mut pending
        {
            // Only poll, using a dry run, in two cases. If the member is already leaving, repeating
            // the request would also stop any replacement that a supervisor starts. With
            // `--and-higher`, a live member is left alone, because a job left over from a
            // rolled-back upgrade must not remove pods that are needed again.
            let awaits_stop = args.and_higher && last.state == State::Live;
            if awaits_stop {
                blocker = format!("{member} is still running");
            }
            match request_removal(args, member, awaits_stop || last.state == State::Leaving).await?
            {
                Attempt::Done((mut report, json)) => {
                    let is_back = last.state == State::Absent && report.state == State::Live;
                    if *keeps_running && is_back {
                        report.state = State::Gone;
                    } else if !*keeps_running
                        && (is_back
                            || (report.generation.is_some()
                                && report.generation != last.generation))
                    {
                        return Err(format!("{member} restarted and is still a member").into());
                    }
                    if report != *last || report.state == State::Leaving {
                        progress_at = Instant::now();
                    }
                    if report != *last {
                        print_report(args, subject, &report, &json);
                    }
                    *last = report;
                }
                // The node serving these requests was the one being removed, and it has exited.
                // With `--and-higher`, it was stopped by a signal instead and is still a member, so
                // keep trying: the next request may reach another node.
                Attempt::Unreachable(_)
                    if cluster["node"] == member.as_str() && !args.and_higher =>
                {
                    if !args.query.json {
                        print(&format!(
                            "{member} has stopped; run `ringpost status` against another node to \
                             confirm the removal"
                        ));
                    }
                    last.state = State::Gone;
                }
                Attempt::Retry(reason) | Attempt::Unreachable(reason) => blocker = reason,
            }
        }
        pending.retain(|removal| removal.last.state != State::Gone);
        if progress_at.elapsed() > STALL_TIMEOUT {
            return Err(format!("no progress for {STALL_TIMEOUT:?}: {blocker}").into());
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Sends one removal request, and returns the report along with its raw JSON for `--json`. A dry
/// run only reports the member's state.
async fn request_removal(
    args: &RemoveArgs,
    member: &NodeId,
    is_dry_run: bool,
) -> Result<Attempt<(NodeRemoval, String)>, Failure> {
    let request = Request::delete(format!(
        "/v1/cluster/members/{member}?dry_run={is_dry_run}&accept_loss={}&force={}",
        args.accept_loss, args.force
    ));
    Ok(match attempt(&args.query, request).await? {
        Attempt::Done(json) => {
            let node = args.query.server.node();
            let report: NodeRemoval = serde_json::from_str(&json)
                .map_err(|error| format!("invalid response from {node}: {error}"))?;
            Attempt::Done((report, json))
        }
        Attempt::Retry(reason) => Attempt::Retry(reason),
        Attempt::Unreachable(reason) => Attempt::Unreachable(reason),
    })
}

fn print_report(args: &RemoveArgs, member: &str, report: &NodeRemoval, json: &str) {
    if args.query.json {
        return print(json);
    }
    let replicas = report.replicas;
    let only = report.only_replicas;
    let shared = report.shared_with_absent;
    print(&match report.state {
        State::Live => format!("{member} is live and holds replicas of {replicas} partitions"),
        State::Leaving => format!("{member} is leaving: {replicas} partitions remaining"),
        State::Absent if only > 0 => format!(
            "{member} is absent and holds the only in-sync replicas of {only} partitions: \
             removing it may lose their messages and members"
        ),
        State::Absent if shared > 0 => format!(
            "{member} is absent; {shared} of its partitions are replicated only on other absent \
             members, and may be lost if those are also removed"
        ),
        State::Absent => {
            format!("{member} is absent; all of its partitions are replicated on live members")
        }
        State::Gone => format!("{member} has been removed"),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn and_higher_selects_ids_by_prefix_and_number() {
        let cluster = serde_json::json!({
            "members": [{"id": "chat-2"}, {"id": "chat-3"}, {"id": "chat-10"}, {"id": "chat-eu-4"}, {"id": "chat"}],
            "absent": ["chat-1", "chat-4", "chat-10"],
        });
        let from = |first| numbered_from(&NodeId::new(first).unwrap(), &cluster).ok();
        let higher = ["chat-10", "chat-4", "chat-3"].map(|id| NodeId::new(id).unwrap());
        assert_eq!(from("chat-3"), Some(higher.to_vec()));
        assert_eq!(from("chat-11"), Some(Vec::new()));
        assert_eq!(from("chat"), None);
    }
}
