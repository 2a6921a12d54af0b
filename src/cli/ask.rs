//! The commands for a running node: `ringpost locate`, `status` and `health` over HTTP, `ringpost send` over a WebSocket.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use super::outcome::Failure;
use hyper::header::HeaderValue;
use ringpost::client::{
    Client, Options, Recipient, SendError, SendOptions, Target, Token, encoded, http,
};
use ringpost::util::json::parse_value;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};
use tokio::time::timeout;

use super::address::explain;
use super::args::{AdminQuery, HealthArgs, LocateArgs, SendArgs, StatusArgs};
use super::outcome::{CommandResult, refused};
use super::output::{complain, print, printable, table};

/// Sends a GET request and returns the body of the answer.
async fn ask(
    node: &Target,
    path: &str,
    authorization: Option<HeaderValue>,
    limit: Duration,
) -> Result<String, Failure> {
    let has_credential = authorization.is_some();
    let answer = timeout(limit, http::get(node, path, authorization)).await;
    let answer = answer.map_err(|_| format!("no answer of {node} within {limit:?}"))?;
    let body = answer.map_err(|error| explain(&error, has_credential))?;
    Ok(String::from_utf8_lossy(&body).into_owned())
}

/// Asks who owns each user, one after the other. Prints the answers even if some are missing.
pub async fn locate(args: LocateArgs) -> CommandResult {
    let roots = args.server.ca.unwrap_or_default();
    let node = args.server.node.trusting(&roots);
    let token = args.server.token.as_ref().map(Token::authorization);
    let token = token.transpose().map_err(|error| error.to_string())?;
    let columns = ["user", "node", "url"];
    let mut rows = Vec::new();
    let mut code = ExitCode::SUCCESS;
    for user in &args.users {
        let path = format!("/locate?user={}", encoded(user));
        let answer = ask(&node, &path, token.clone(), args.timeout).await;
        match answer.and_then(|text| Ok((parsed(&node, &text)?, text))) {
            Ok((_, text)) if args.json => print(&text),
            Ok((located, _)) => rows.push(columns.map(|field| match field {
                // Nodes that do not redirect clients may not know their own URL.
                "url" if located[field].is_null() => node.to_string(),
                _ => text(&located[field]),
            })),
            Err(failure) => {
                complain(&format!("{user}: {failure}"));
                code = ExitCode::FAILURE;
            }
        }
    }
    if !rows.is_empty() {
        print(&table(columns, &rows));
    }
    Ok(code)
}

/// `ringpost status`: prints the cluster as one node sees it.
pub async fn status(args: StatusArgs) -> CommandResult {
    let node = args.query.server.node().to_string();
    show(&args.query, "/v1/cluster", |cluster| shown(cluster, &node)).await
}

/// Asks an admin address, and prints the answer as it is, or as `for_people` writes it.
pub async fn show(
    query: &AdminQuery,
    path: &str,
    for_people: impl FnOnce(&Value) -> String,
) -> CommandResult {
    let answer = ask_admin(query, path).await?;
    if query.json {
        print(&answer);
    } else {
        print(&for_people(&parsed(&query.server.node(), &answer)?));
    }
    Ok(ExitCode::SUCCESS)
}

/// Sends a GET request to an admin address, and returns the body of the answer.
pub async fn ask_admin(query: &AdminQuery, path: &str) -> Result<String, Failure> {
    let key = query.api_key_file.as_deref().map(authorization);
    ask(&query.server.node(), path, key.transpose()?, query.timeout).await
}

/// `ringpost health`: prints whether one node lives, or is ready.
pub async fn health(args: HealthArgs) -> CommandResult {
    let path = if args.ready { "/readyz" } else { "/healthz" };
    print(&ask(&args.server.node(), path, None, args.timeout).await?);
    Ok(ExitCode::SUCCESS)
}

/// Reads the first key of the file for the `Authorization` header.
pub fn authorization(path: &Path) -> Result<HeaderValue, Failure> {
    let (text, path) = (std::fs::read_to_string(path), path.display());
    let text = text.map_err(|error| format!("--api-key-file = {path}: {error}"))?;
    let key = text.split_whitespace().next().unwrap_or_default();
    let key = Token::from(key).authorization();
    key.map_err(|error| format!("--api-key-file = {path}: {error}").into())
}

/// Reads the JSON of an answer.
pub fn parsed(node: &Target, answer: &str) -> Result<Value, Failure> {
    parse_value(answer.as_bytes())
        .map_err(|error| format!("the answer of {node} is not understood: {error}").into())
}

/// The text of a field, without quotes.
pub fn text(field: &Value) -> String {
    (field.as_str()).map_or_else(|| field.to_string(), str::to_owned)
}

/// Returns a table with these fields of each member.
fn members_table<const N: usize>(columns: [&str; N], members: &[Value]) -> String {
    let cell = |column, value: &Value| match (column, value) {
        ("draining", Value::Bool(true)) => "yes".to_owned(),
        ("draining", _) => "no".to_owned(),
        ("zone", Value::Null) => "-".to_owned(),
        ("share", share) => format!("{:.1}%", 100.0 * share.as_f64().unwrap_or_default()),
        _ => text(value),
    };
    let row = |member: &Value| columns.map(|column| cell(column, &member[column]));
    table(columns, &members.iter().map(row).collect::<Vec<_>>())
}

/// Returns the lines about the majority and the partitions. A healthy cluster of three or more has none. The commands in them
/// name the admin address `asked`, since the default may be another cluster.
fn availability(cluster: &Value, asked: &str) -> Vec<String> {
    let names = |field: &str| -> Vec<String> {
        let all = cluster[field].as_array().into_iter().flatten();
        all.map(text).collect()
    };
    let (voters, absent, partitions) = (names("voters"), names("absent"), &cluster["partitions"]);
    let counts = |field: &str| partitions[field].as_object().into_iter().flatten();
    let mut lines = Vec::new();
    if !absent.is_empty() {
        lines.push(format!("absent    {}", absent.join(" ")));
    }
    if cluster["majority"] == false {
        lines.push("majority  no: this node stores nothing".to_owned());
    }
    if let Some(count @ 1..) = partitions["unavailable"].as_u64() {
        let total = &partitions["total"];
        lines.push(format!(
            "waiting   {count} of {total} partitions are unavailable"
        ));
    }
    for (node, count) in counts("waiting_for") {
        lines.push(format!("waiting   {count} partitions wait for {node}"));
    }
    for (node, count) in counts("copying") {
        lines.push(format!("copying   {count} partitions to {node}"));
    }
    // A node that has just been removed is no member, but stays a voter until the others have committed that.
    let members = || cluster["members"].as_array().into_iter().flatten();
    let is_gone =
        |voter: &&String| absent.contains(voter) || members().all(|member| member["id"] != **voter);
    let absent_voters = voters.iter().filter(is_gone).count();
    let advice =
        "help      start the absent nodes; only if they are gone for good: ringpost remove";
    if !absent.is_empty() && absent_voters > 0 && 2 * absent_voters >= voters.len() {
        lines.push(format!(
            "{advice} --force {} --node {asked}",
            absent.join(" ")
        ));
    } else {
        let awaited = counts("waiting_for").filter(|(node, _)| absent.contains(node));
        lines.extend(
            awaited.map(|(node, _)| format!("{advice} --accept-loss {node} --node {asked}")),
        );
    }
    if voters.len() == 2 {
        let note = "note      a cluster of two stops storing when one node dies, until that is back or removed";
        lines.push(note.to_owned());
    }
    lines.iter().map(String::as_str).map(printable).collect()
}

fn shown(cluster: &Value, asked: &str) -> String {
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
    let list = |name: &str| cluster[name].as_array().cloned().unwrap_or_default();
    let (members, failed_seeds) = (list("members"), list("failed_seeds"));
    let table = if members.iter().any(|member| member["zone"].is_string()) {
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
    let mut parts = vec![table, summary, format!("map       {}", printable(&map))];
    parts.extend(availability(cluster, asked));
    for failed in &failed_seeds {
        let [seed, reason] = ["seed", "reason"].map(|field| printable(&text(&failed[field])));
        parts.push(format!("no answer {seed}: {reason}"));
    }
    for warning in &list("warnings") {
        parts.push(format!("warning   {}", printable(&text(warning))));
    }
    let live = members.iter().filter(|member| member["state"] != "down");
    if !failed_seeds.is_empty() && live.count() == 1 {
        parts.push(format!(
            "{node} is alone, although its seeds name other nodes"
        ));
    }
    parts.join("\n")
}

/// `ringpost send`: sends one message, and prints its receipt.
pub async fn send(args: SendArgs) -> CommandResult {
    if args.everyone && args.qos == Some(1) {
        let reason = "--everyone goes with --qos 0 only: what goes to everyone is not kept";
        return Err(refused(reason));
    }
    let body = if args.json_body {
        serde_json::from_str(&args.text)
    } else {
        to_raw_value(&args.text)
    };
    let body = body.map_err(|error| {
        let advice = "leave out --json-body for a string";
        refused(format!("TEXT is not JSON ({error}); {advice}"))
    })?;
    let limit = args.timeout;
    let sent = timeout(limit, deliver(args, &body)).await;
    sent.map_err(|_| {
        format!("no receipt within {limit:?}; the message may or may not have been delivered")
    })?
}

async fn deliver(args: SendArgs, body: &RawValue) -> CommandResult {
    let mut options = Options::for_user(args.from.as_str());
    options.root_certificates = args.server.ca.clone().unwrap_or_default();
    options.token.clone_from(&args.server.token);
    // The limit for the whole command replaces the limits of the client.
    options.connect_timeout = args.timeout.saturating_mul(2);
    // Messages to the sender stay unread: its next connection gets them. They must not keep the client from reading.
    options.auto_ack = false;
    options.catch_up = false;
    options.events_ahead = usize::MAX;
    let connected = Client::connect(&args.server.node.to_string(), options).await;
    let client = connected.map_err(|error| explain(&error, args.server.token.is_some()))?;
    let to = match (args.to, args.to_room) {
        (Some(user), _) => Recipient::user(user.as_str()),
        (_, Some(room)) => Recipient::room(room.as_str()),
        _ => Recipient::Everyone,
    };
    let how = match args.qos {
        Some(0) => SendOptions::at_most_once(),
        _ => SendOptions::default(),
    };
    let code = match client.send(&to, body, how).await {
        Ok(receipt) => {
            print(&receipt.json);
            ExitCode::SUCCESS
        }
        Err(ref error @ SendError::Failed(ref failure)) => {
            print(&failure.json);
            // The receipt is about the last try only.
            if !failure.definite {
                complain(&error.to_string());
            }
            ExitCode::FAILURE
        }
        Err(error) => return Err(error.to_string().into()),
    };
    client.close().await;
    Ok(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_shown_as_a_table_with_digest_and_sessions_below() {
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
        let text = shown(&cluster, "a:1");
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
                "note      a cluster of two stops storing when one node dies, until that is back or removed",
                "warning   the zones are uneven"
            ]
        );
    }

    #[test]
    fn a_removed_node_that_is_still_a_voter_counts_against_the_majority() {
        let cluster = serde_json::json!({
            "members": [{"id": "n1"}, {"id": "n2"}],
            "voters": ["n1", "n2", "n3"],
            "absent": ["n2"],
            "partitions": {"waiting_for": {"n2": 5}},
        });
        let lines = availability(&cluster, "a:1");
        assert!(
            lines
                .last()
                .unwrap()
                .ends_with("remove --force n2 --node a:1"),
            "{lines:?}"
        );
    }

    #[test]
    fn a_node_that_is_alone_despite_its_seeds_is_reported() {
        let cluster = serde_json::from_str(
            r#"{"node":"n1","digest":"00ab","sessions":7,"members":[
                {"id":"n1","generation":5,"state":"alive","draining":false,
                 "url":"ws://a","peer":"a:1","weight":1,"share":1.0}],
                "failed_seeds":[{"seed":"b:1","reason":"refused"}]}"#,
        )
        .unwrap();
        let text = shown(&cluster, "a:1");
        assert!(text.contains("\nno answer b:1: refused\n"), "{text}");
        assert!(text.ends_with("n1 is alone, although its seeds name other nodes"));
    }
}
