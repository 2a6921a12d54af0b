//! `ringpost archive`: shows the state of the archive, or accepts that its database has lost
//! writes.

use std::process::ExitCode;

use hyper::Request;

use crate::cli::archive_status::{advice, awaiting_import, summary};

use super::args::ArchiveArgs;
use super::request::{Attempt, attempt, get_serve_cluster};
use crate::cli::args::AdminQuery;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{print, printable};
use crate::cli::request::{parse_json, text};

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
    // An operator may have expected this command to open those rooms.
    if !query.json
        && let Ok(cluster) = get_serve_cluster(query).await
        && let Some(line) = awaiting_import(&cluster["archive"])
    {
        print(&printable(&line));
    }
    Ok(ExitCode::SUCCESS)
}
