//! `ringpost status`: shows the state of a cluster, and what an operator should do about it.
//!
//! Each line below the member table starts with a label, such as `absent` or `help`. The runbooks
//! in `docs/operations` refer to these labels.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::Value;

use super::args::StatusArgs;
use super::outcome::CommandResult;
use super::output::{print, printable, table};
use super::request::{get_admin, parse_from_node, text};
use super::{archive_status, proxy_status};

/// Prints one node's view of the cluster.
pub async fn run(args: StatusArgs) -> CommandResult {
    let node = args.query.server.node();
    let response = get_admin(&args.query, "/v1/cluster").await?;
    let cluster = parse_from_node(&node, &response)?;
    print(&if args.query.json {
        response
    } else {
        render(&cluster, &node.to_string())
    });
    Ok(ExitCode::SUCCESS)
}

/// Formats the member table. Each column shows the JSON field of the same name.
fn members_table<const N: usize>(columns: [&str; N], members: &[Value]) -> String {
    let cell = |column, value: &Value| match (column, value) {
        ("draining" | "in_ring", Value::Bool(true)) => "yes".to_owned(),
        ("draining" | "in_ring", _) => "no".to_owned(),
        ("zone" | "holds", Value::Null) => "-".to_owned(),
        ("share", share) => format!("{:.1}%", 100.0 * share.as_f64().unwrap_or_default()),
        _ => text(value),
    };
    let row = |member: &Value| columns.map(|column| cell(column, &member[column]));
    table(columns, &members.iter().map(row).collect::<Vec<_>>())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn names(list: &Value) -> Vec<String> {
    items(list).map(text).collect()
}

/// Returns the lines about the quorum and partition availability. A healthy cluster has none.
fn availability(cluster: &Value) -> Vec<String> {
    let absent = names(&cluster["absent"]);
    let partitions = &cluster["partitions"];
    let counts = |field: &str| partitions[field].as_object().into_iter().flatten();
    let mut lines = Vec::new();
    if !absent.is_empty() {
        lines.push(format!("absent    {}", absent.join(" ")));
    }
    for node in names(&cluster["missing_directories"]) {
        lines.push(format!(
            "missing   {node} is running without its previous data directory"
        ));
    }
    if cluster["quorum"] == false {
        // Skip the partition counts, because without a quorum the map may be far out of date.
        lines.push("quorum    no: this node cannot store messages".to_owned());
        return lines;
    }
    if let Some(count @ 1..) = partitions["unavailable"].as_u64() {
        let total = &partitions["total"];
        lines.push(format!(
            "waiting   {count} of {total} partitions are unavailable"
        ));
    }
    for (node, count) in counts("waiting_for") {
        lines.push(format!(
            "waiting   {count} partitions are waiting for {node}"
        ));
    }
    for (node, count) in counts("copying") {
        lines.push(format!("copying   {count} partitions to {node}"));
    }
    lines
}

fn failed_disks(cluster: &Value) -> impl Iterator<Item = String> {
    let failed = items(&cluster["members"])
        .filter(|member| member["disk"] == "failed" && member["state"] != "down");
    failed.map(|member| text(&member["id"]))
}

/// Returns the lines about conflicts, failed disks and accepted losses.
fn incidents(cluster: &Value) -> Vec<String> {
    let conflicts = items(&cluster["conflicts"]).map(|conflict| {
        let [node, address, id] =
            ["node", "address", "cluster_id"].map(|field| text(&conflict[field]));
        let problem = match conflict["reason"].as_str() {
            Some("forced_out") if cluster["forced_out"] == true => {
                "cannot be joined: this node was forced out"
            }
            Some("forced_out") => {
                "was forced out, and cannot rejoin until its data directory is emptied"
            }
            Some("diverged") => "has continued this cluster separately",
            _ => &format!(
                "belongs to cluster {id}: check the seeds and data directories on both sides"
            ),
        };
        format!("conflict  {node} at {address} {problem}")
    });
    let disks = failed_disks(cluster)
        .map(|node| format!("disk      the disk on {node} is full, hung or failing: see its log"));
    let losses = items(&cluster["accepted_losses"]).map(|loss| {
        let time = UNIX_EPOCH + Duration::from_millis(loss["ts"].as_u64().unwrap_or_default());
        let node = text(&loss["node"]);
        let time = humantime::format_rfc3339_seconds(time);
        format!("loss      an operator accepted the loss of {node}'s data at {time}")
    });
    conflicts.chain(disks).chain(losses).collect()
}

/// Returns advice for a cluster that is waiting for an operator: the safe action, the destructive
/// alternative, and what that alternative would lose.
///
/// Suggested commands always include `--node {address}`, because the default address may belong to
/// a different cluster.
fn advice(cluster: &Value, address: &str) -> Vec<String> {
    let choice = |safe: &str, destructive: &str, loss: &str| {
        vec![
            format!("help      {safe}"),
            format!("or        {destructive}"),
            format!("loses     {loss}"),
        ]
    };
    if cluster["forced_out"] == true {
        return choice(
            &format!(
                "this data directory was forced out; to save its data, restart this node and run: \
                 ringpost backup --allow-incomplete --to FILE --node {address}"
            ),
            "to rejoin: stop this node, empty its data directory, and start it again",
            "any data that exists only in this directory",
        );
    }
    if cluster["cluster_id"].is_null() && cluster["conflicts"].is_array() {
        let safe = "correct --seeds so that they all belong to one cluster, and restart this node";
        return vec![format!("help      {safe}")];
    }
    if let Some(members) = cluster["bootstrap"]["missing_members"].as_u64() {
        let mut pending = names(&cluster["bootstrap"]["missing_seeds"]);
        if members > 0 {
            pending.push(format!("{members} more for --min-members"));
        }
        return choice(
            &format!(
                "start the nodes that the first bootstrap is waiting for: {}",
                pending.join(", ")
            ),
            &format!("only if none of them has data: ringpost bootstrap --node {address}"),
            "the data of any cluster that they belong to: this starts a separate, empty one",
        );
    }
    let [voters, mut absent, missing] =
        ["voters", "absent", "missing_directories"].map(|field| names(&cluster[field]));
    // A node that was just removed is no longer a member, but remains a voter until that change is
    // committed.
    let lost_votes = voters.iter().filter(|voter| {
        absent.contains(voter)
            || missing.contains(voter)
            || items(&cluster["members"]).all(|member| member["id"] != **voter)
    });
    let lacks_quorum = cluster["quorum"] == false && 2 * lost_votes.count() >= voters.len();
    if cluster["quorum"] == false && (!lacks_quorum || absent.len() + missing.len() == 0) {
        let safe = if failed_disks(cluster).next().is_some() {
            "free space on the failed disks or repair them, and start any absent nodes"
        } else {
            "if this persists, run status against the other nodes, and check that they can reach \
             this node's peer address"
        };
        return vec![format!("help      {safe}")];
    }
    let partitions = &cluster["partitions"];
    absent.retain(|node| lacks_quorum || partitions["waiting_for"][node].is_number());
    let steps = [
        (
            &absent,
            "start the absent nodes with their data directories, or restore the network to them",
        ),
        (
            &missing,
            "mount the previous data directories, and restart their nodes",
        ),
    ];
    let steps = steps.iter().filter(|(nodes, _)| !nodes.is_empty());
    let steps: Vec<_> = steps
        .map(|(nodes, step)| format!("{step} ({})", nodes.join(" ")))
        .collect();
    if steps.is_empty() {
        return Vec::new();
    }
    let nodes: BTreeSet<&str> = absent.iter().chain(&missing).map(String::as_str).collect();
    let nodes = Vec::from_iter(nodes).join(" ");
    let (flag, unknown) = if lacks_quorum {
        ("--force", ", and anything accepted without this node")
    } else {
        ("--accept-loss", "")
    };
    choice(
        &steps.join("; "),
        &format!(
            "only if that data is gone for good: ringpost remove {flag} {nodes} --node {address}"
        ),
        &format!(
            "messages and members in {} of {} partitions{unknown}",
            partitions["at_risk"], partitions["total"]
        ),
    )
}

/// Formats the response from `GET /v1/cluster`, which was fetched from the admin port `address`.
fn render(cluster: &Value, address: &str) -> String {
    const COLUMNS: [&str; 9] = [
        "id",
        "state",
        "draining",
        "generation",
        "weight",
        "share",
        "url",
        "peer",
        "zone",
    ];
    const PROXY_COLUMNS: [&str; 9] = [
        "id", "state", "app", "in_ring", "holds", "weight", "share", "url", "peer",
    ];
    let is_proxy = cluster["mode"] == "proxy";
    let list = |name: &str| cluster[name].as_array().cloned().unwrap_or_default();
    let members = list("members");
    let failed_seeds = list("failed_seeds");
    let table = if is_proxy {
        members_table(PROXY_COLUMNS, &members)
    } else if members.iter().any(|member| member["zone"].is_string()) {
        members_table(COLUMNS, &members)
    } else {
        let [without_zone @ .., _] = COLUMNS;
        members_table(without_zone, &members)
    };
    let [node, digest, sessions] =
        ["node", "digest", "sessions"].map(|field| printable(&text(&cluster[field])));
    let summary = format!("seen by   {node}\ndigest    {digest}\nsessions  {sessions}");
    let voters: Vec<String> = list("voters").iter().map(text).collect();
    let map = match cluster["coordinator"].as_str() {
        _ if voters.is_empty() => "none yet".to_owned(),
        Some(coordinator) => format!("coordinator {coordinator}, voters {}", voters.join(" ")),
        None => format!("no coordinator, voters {}", voters.join(" ")),
    };
    let mut parts = vec![table, summary];
    parts.extend((!is_proxy).then(|| format!("map       {}", printable(&map))));
    let id = cluster["cluster_id"]
        .as_str()
        .map(|id| format!("cluster   {id}"));
    let caveat = "note      a two-node cluster accepts no writes while either node is down";
    let lines = id
        .into_iter()
        .chain(proxy_status::findings(cluster))
        .chain(incidents(cluster))
        .chain(availability(cluster))
        .chain(advice(cluster, address))
        .chain(archive_status::summary(&cluster["archive"]))
        .chain(archive_status::advice(&cluster["archive"], address))
        .chain((voters.len() == 2).then(|| caveat.to_owned()));
    parts.extend(lines.map(|line| printable(&line)));
    for failed in &failed_seeds {
        let [seed, reason] = ["seed", "reason"].map(|field| printable(&text(&failed[field])));
        parts.push(format!("seed      {seed} failed: {reason}"));
    }
    for warning in &list("warnings") {
        parts.push(format!("warning   {}", printable(&text(warning))));
    }
    let live = members.iter().filter(|member| member["state"] != "down");
    if !failed_seeds.is_empty() && live.count() == 1 {
        parts.push(format!(
            "{node} is alone, although --seeds lists other nodes"
        ));
    }
    parts.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_a_member_table_and_a_summary() {
        let cluster = serde_json::from_str(
            r#"{"node":"n1","digest":"00ab","sessions":7,"coordinator":"n22","voters":["n1","n22"],"members":[
                {"id":"n1","generation":1732350000123,"state":"alive","draining":false,
                 "url":"ws://127.0.0.1:7001","peer":"127.0.0.1:7101","weight":1,"share":0.334,
                 "under_replicated":0},
                {"id":"n22","generation":5,"state":"suspect","draining":true,
                 "url":"ws://a","peer":"b:1","weight":2,"zone":"eu-1a","share":0.666}],
                "warnings":["the zones are uneven"]}"#,
        )
        .unwrap();
        let text = render(&cluster, "a:1");
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(
            lines[0],
            "ID   STATE    DRAINING  GENERATION     WEIGHT  SHARE  URL                  PEER            ZONE"
        );
        assert_eq!(
            lines[1],
            "n1   alive    no        1732350000123  1       33.4%  ws://127.0.0.1:7001  127.0.0.1:7101  -"
        );
        assert_eq!(
            lines[2],
            "n22  suspect  yes       5              2       66.6%  ws://a               b:1             eu-1a"
        );
        assert_eq!(
            lines[4..],
            [
                "seen by   n1",
                "digest    00ab",
                "sessions  7",
                "map       coordinator n22, voters n1 n22",
                "note      a two-node cluster accepts no writes while either node is down",
                "warning   the zones are uneven"
            ]
        );
    }

    #[test]
    fn a_removed_node_that_is_still_a_voter_counts_against_the_quorum() {
        let cluster = serde_json::json!({
            "members": [{"id": "n1"}, {"id": "n2"}],
            "voters": ["n1", "n2", "n3"],
            "absent": ["n2"],
            "quorum": false,
            "partitions": {"waiting_for": {"n2": 5}},
        });
        let lines = advice(&cluster, "a:1");
        assert!(
            lines[1].ends_with("remove --force n2 --node a:1"),
            "{lines:?}"
        );
    }

    #[test]
    fn reports_a_node_that_cannot_reach_its_seeds() {
        let cluster = serde_json::from_str(
            r#"{"node":"n1","digest":"00ab","sessions":7,"members":[
                {"id":"n1","generation":5,"state":"alive","draining":false,
                 "url":"ws://a","peer":"a:1","weight":1,"share":1.0}],
                "failed_seeds":[{"seed":"b:1","reason":"refused"}]}"#,
        )
        .unwrap();
        let text = render(&cluster, "a:1");
        assert!(text.contains("\nseed      b:1 failed: refused\n"), "{text}");
        assert!(text.ends_with("n1 is alone, although --seeds lists other nodes"));
    }
}
