//! `ringpost archive`: shows the state of the archive, or accepts that its database has lost
//! writes.

use std::process::ExitCode;

use hyper::Request;
use serde_json::Value;

use super::args::{AdminQuery, ArchiveArgs};
use super::outcome::CommandResult;
use super::output::{print, printable};
use super::request::{Attempt, attempt, get_serve_cluster, parse_json, text};

pub async fn run(ArchiveArgs { query, accept_loss }: ArchiveArgs) -> CommandResult {
    if accept_loss {
        return accept(&query).await;
    }
    let node = query.server.node();
    let cluster = get_serve_cluster(&query).await?;
    let archive = &cluster["archive"];
    if archive.is_null() {
        return Err(format!("{node} has no archive: start it with --archive").into());
    }
    if query.json {
        print(&archive.to_string());
    } else {
        let advice = advice(archive, &node.to_string());
        for line in summary(archive).into_iter().chain(advice) {
            print(&printable(&line));
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn accept(query: &AdminQuery) -> CommandResult {
    let request = Request::post("/v1/cluster/archive/accept-loss");
    let body = match attempt(query, request).await? {
        Attempt::Done(body) => body,
        Attempt::Retry(reason) | Attempt::Unreachable(reason) => return Err(reason.into()),
    };
    let loss = parse_json(&query.server.node(), &body)?;
    let (partitions, count) = (&loss["partitions"], &loss["room_count"]);
    if query.json {
        print(&body);
    } else if partitions == 0 && count == 0 && loss["tables"] == 0 {
        print("nothing to do: no partition is behind, and no conversation is missing");
    } else {
        print(&format!(
            "accepted the loss in {partitions} partitions, and gave up {count} conversations; \
             reissue the removals and erasures from the lost period"
        ));
        if let Some(tables @ 1..) = loss["tables"].as_u64() {
            print(&format!("created   {tables} missing tables"));
        }
        for room in loss["rooms"].as_array().into_iter().flatten() {
            print(&printable(&format!("gave up   {}", text(room))));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the lines that describe the `archive` field of `GET /v1/cluster`, if it is present.
pub fn summary(archive: &Value) -> Vec<String> {
    let owner = &archive["owner"];
    let state = match archive["state"].as_str() {
        None => return Vec::new(),
        Some("other_cluster") => {
            let owner = match (owner["partitions"].as_u64(), owner["cluster_id"].as_str()) {
                (Some(count), _) => format!("a cluster with {count} partitions"),
                (None, Some(id)) => format!("cluster {id}"),
                (None, None) => format!("a cluster named {}", owner["name"]),
            };
            format!("belongs to {owner}, so rooms cannot store messages")
        }
        Some("unavailable") => "unavailable: see this node's log".to_owned(),
        Some(state) => state.to_owned(),
    };
    let mut lines = vec![format!("archive   {}, {state}", text(&archive["database"]))];
    if let Some(count @ 1..) = archive["partitions_behind"].as_u64() {
        lines.push(format!(
            "behind    the database has lost writes to {count} partitions, whose archived data is \
             unavailable"
        ));
    }
    lines
}

/// Returns the safe action, the destructive alternative and what that would lose, if the archive is
/// waiting for an operator. `address` is the admin port for the suggested commands.
pub fn advice(archive: &Value, address: &str) -> Vec<String> {
    let owner = &archive["owner"];
    let required = match owner["partitions"].as_u64() {
        Some(count) => Some(format!("--partitions {count}")),
        None => (owner.is_object() && owner["cluster_id"].is_null())
            .then(|| format!("--cluster {}", text(&owner["name"]))),
    };
    if let Some(flag) = required {
        return vec![format!(
            "help      give this cluster its own database or schema; to recover that cluster \
             instead, start empty nodes with {flag}"
        )];
    }
    let [safe, destructive, loss] = if owner.is_object() {
        let safe = if owner["durable"] == true {
            "start that cluster's nodes with their data directories, or give this cluster its own \
             database"
        } else {
            "stop that cluster and wait a few seconds, or give this cluster its own database"
        };
        [
            safe,
            &format!(
                "only if that cluster is gone for good: ringpost bootstrap --from-archive --node \
                 {address}"
            ),
            "whatever that cluster has not archived; if it is running, its rooms stop storing",
        ]
        .map(str::to_owned)
    } else if archive["partitions_behind"].as_u64() > Some(0) {
        [
            "wait a few seconds for the nodes to rewrite what they can; if this persists, bring \
             back the database that has the lost writes",
            &format!(
                "only if that database is gone for good: ringpost archive --accept-loss --node \
                 {address}"
            ),
            "the lost period's changes to conversations that are no longer in memory, including \
             removals",
        ]
        .map(str::to_owned)
    } else {
        return Vec::new();
    };
    vec![
        format!("help      {safe}"),
        format!("or        {destructive}"),
        format!("loses     {loss}"),
    ]
}
