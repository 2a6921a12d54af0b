//! The part of `ringpost status` and `ringpost archive` that explains the state of an archive.

use serde_json::Value;

use super::request::text;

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
    lines.extend(awaiting_import(archive));
    lines
}

/// Returns the line that names the partly imported rooms, if there are any.
pub fn awaiting_import(archive: &Value) -> Option<String> {
    let rooms: Vec<_> = archive["awaiting_import"]
        .as_array()?
        .iter()
        .map(text)
        .collect();
    (!rooms.is_empty()).then(|| {
        format!(
            "import    unfinished in {}; if it was interrupted, run `ringpost import` again",
            rooms.join(", ")
        )
    })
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
