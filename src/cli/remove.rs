//! `ringpost remove`: takes members out of a cluster, and shows the progress.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use hyper::Request;
use ringpost::id::NodeId;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::sleep;

use super::args::RemoveArgs;
use super::ask::{Attempt, ask_admin, attempt, parsed};
use super::outcome::{CommandResult, Failure, rejected};
use super::output::print;

/// Pause between two questions about the members.
const PAUSE: Duration = Duration::from_millis(250);
/// The command gives up after this time without progress. A drain has a limit of its own.
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Live,
    Leaving,
    Absent,
    Gone,
}

/// The answer of `DELETE /v1/cluster/members/{member}`.
#[derive(Debug, PartialEq, Eq, Deserialize)]
struct Report {
    state: State,
    generation: Option<u64>,
    copies: usize,
    only_copies: usize,
    shared_with_absent: usize,
    /// The whole answer.
    #[serde(skip)]
    json: String,
}

/// A removal in progress.
struct Pending<'a> {
    member: &'a NodeId,
    /// The node keeps running, and only its previous data directory is removed.
    stays: bool,
    /// What is being removed, for the output.
    subject: String,
    last: Report,
}

/// Removes the members, and returns when they are gone.
pub async fn run(args: RemoveArgs) -> CommandResult {
    if args.members.len() > 1 && (args.and_higher || !accepts_loss(&args)) {
        return Err(rejected(
            "only --force and --accept-loss take several members at once, and not with --and-higher",
        ));
    }
    let cluster = ask_admin(&args.query, "/v1/cluster").await?;
    let cluster = parsed(&args.query.server.node(), &cluster)?;
    if args.and_higher {
        let (first, found) = (&args.members[0], numbered_from(&args.members[0], &cluster)?);
        if found.is_empty() && !args.query.json {
            print(&format!(
                "no member has the name {first}, or a higher number"
            ));
        }
        // One at a time, so that the last of several absent members with a partition is seen to have its only copy.
        for member in found {
            remove(&args, &[member], &cluster).await?;
        }
    } else {
        remove(&args, &args.members, &cluster).await?;
    }
    Ok(ExitCode::SUCCESS)
}

fn accepts_loss(args: &RemoveArgs) -> bool {
    args.accept_loss || args.force
}

/// Splits an id into its beginning and the number at its end.
fn split_number(id: &str) -> Option<(&str, u64)> {
    let prefix = id.trim_end_matches(|letter: char| letter.is_ascii_digit());
    Some((prefix, id[prefix.len()..].parse().ok()?))
}

/// Returns the nodes in an answer of `/v1/cluster` that are numbered like `first` and not lower, the highest first.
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
        let report = match call(args, member, true).await? {
            Attempt::Done(report) => report,
            Attempt::Later(reason) | Attempt::NoNode(reason) => return Err(reason.into()),
        };
        if report.state == State::Gone {
            // Gossip lists a member for a while after its removal.
            if args.and_higher {
                continue;
            }
            return Err(format!("{member} is no member of this cluster").into());
        }
        if report.state == State::Live && accepts_loss(args) && !args.and_higher {
            return Err(format!(
                "{member} is running, and no data directory of it is missing: to remove it, leave out --accept-loss and --force"
            ).into());
        }
        // The node is running, so only its previous directory can be absent.
        let mut nodes = cluster["members"].as_array().into_iter().flatten();
        let stays = accepts_loss(args)
            && report.state == State::Absent
            && nodes.any(|node| node["id"] == member.as_str() && node["state"] != "down");
        let subject = if stays {
            format!("the previous data directory of {member}")
        } else {
            member.to_string()
        };
        show(args, &subject, &report);
        pending.push(Pending {
            member,
            stays,
            subject,
            last: report,
        });
    }
    if args.force && cluster["majority"] == false && !args.query.json {
        print(
            "without a majority the map may lack its last changes: then all clients hear recovered:false once",
        );
    }
    let mut progress_at = Instant::now();
    // In rounds, because a majority may need the operator's word about several members together.
    while !pending.is_empty() {
        let mut obstacle = "the cluster has not agreed to the removal".to_owned();
        for Pending {
            member,
            stays,
            subject,
            last,
        } in &mut pending
        {
            // Another order would also stop the next process of this node, if a supervisor starts one.
            // A job of an upgrade that was rolled back must not remove the pods that are wanted again.
            let awaits_stop = args.and_higher && last.state == State::Live;
            if awaits_stop {
                obstacle = format!("{member} still runs");
            }
            match call(args, member, awaits_stop || last.state == State::Leaving).await? {
                Attempt::Done(mut report) => {
                    let is_back = last.state == State::Absent && report.state == State::Live;
                    if *stays && is_back {
                        report.state = State::Gone;
                    } else if !*stays
                        && (is_back
                            || (report.generation.is_some()
                                && report.generation != last.generation))
                    {
                        return Err(format!("{member} was started again, and is a member").into());
                    }
                    if report != *last || report.state == State::Leaving {
                        progress_at = Instant::now();
                    }
                    if report != *last {
                        show(args, subject, &report);
                    }
                    *last = report;
                }
                // With `--and-higher` the node has stopped for a signal, and is still a member. The next call may reach another one.
                Attempt::NoNode(_) if cluster["node"] == member.as_str() && !args.and_higher => {
                    if !args.query.json {
                        print(&format!(
                            "{member} has stopped; `ringpost status` at another node shows whether it has left the map"
                        ));
                    }
                    last.state = State::Gone;
                }
                Attempt::Later(reason) | Attempt::NoNode(reason) => obstacle = reason,
            }
        }
        pending.retain(|removal| removal.last.state != State::Gone);
        if progress_at.elapsed() > PATIENCE {
            return Err(format!("no progress for {PATIENCE:?}: {obstacle}").into());
        }
        sleep(PAUSE).await;
    }
    Ok(())
}

async fn call(
    args: &RemoveArgs,
    member: &NodeId,
    is_dry_run: bool,
) -> Result<Attempt<Report>, Failure> {
    let request = Request::delete(format!(
        "/v1/cluster/members/{member}?dry_run={is_dry_run}&accept_loss={}&force={}",
        args.accept_loss, args.force
    ));
    Ok(match attempt(&args.query, request).await? {
        Attempt::Done(json) => {
            let node = args.query.server.node();
            let report: Report = serde_json::from_str(&json)
                .map_err(|error| format!("the answer of {node} is not understood: {error}"))?;
            Attempt::Done(Report { json, ..report })
        }
        Attempt::Later(reason) => Attempt::Later(reason),
        Attempt::NoNode(reason) => Attempt::NoNode(reason),
    })
}

fn show(args: &RemoveArgs, member: &str, report: &Report) {
    if args.query.json {
        return print(&report.json);
    }
    let (copies, only, shared) = (report.copies, report.only_copies, report.shared_with_absent);
    print(&match report.state {
        State::Live => format!("{member} lives, and has copies of {copies} partitions"),
        State::Leaving => format!("{member} is leaving: {copies} partitions are left"),
        State::Absent if only > 0 => format!(
            "{member} is absent, and has the only in-sync copies of {only} partitions: without it, their messages and members may be lost"
        ),
        State::Absent if shared > 0 => format!(
            "{member} is absent; only other absent members have {shared} of its partitions, which may be lost if they are removed, too"
        ),
        State::Absent => format!("{member} is absent; live members have all its partitions"),
        State::Gone => format!("{member} is removed"),
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ids_with_the_same_beginning_and_no_lower_number_are_higher() {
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
