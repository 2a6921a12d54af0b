//! The part of `ringpost status` that explains a cluster of proxy nodes.
//!
//! `docs/operations/proxy.md` refers to the label that starts each line.

use serde_json::Value;

use super::request::text;

/// Returns a line for everything that is wrong. A healthy cluster has none, nor has one of `serve`.
pub fn findings(cluster: &Value) -> Vec<String> {
    let me = text(&cluster["node"]);
    let mut lines = Vec::new();
    if cluster["mode"] != "proxy" {
        return lines;
    }
    for member in cluster["members"].as_array().into_iter().flatten() {
        let id = text(&member["id"]);
        let field = |name: &str| member[name].as_str();
        let differing = |name: &str| field(name).filter(|value| cluster[name] != *value);
        let findings = [
            field("why_out")
                .filter(|_| member["app"] != "none")
                .map(|reason| format!("out       {id} is not in the ring: {reason}")),
            field("waiting").map(|advice| format!("waiting   {advice}")),
            field("not_ready").map(|reason| format!("unready   {id}: {reason}")),
            field("app_error")
                .map(|error| format!("app       {id}'s app failed its check: {error}")),
            field("full").map(|reason| format!("full      {id} rejects new WebSockets: {reason}")),
            field("call_error").map(|error| {
                let peer = text(&member["peer"]);
                format!("link      {me} cannot call {id} at {peer}: {error}")
            }),
            differing("key").map(|theirs| {
                let ours = text(&cluster["key"]);
                format!("key       {id} has --key {theirs}, but {me} has {ours}: this splits rooms")
            }),
            differing("digest").map(|_| format!("ring      {id} sees a different ring than {me}")),
        ];
        lines.extend(findings.into_iter().flatten());
    }
    lines
}
