//! The assistant: a backend that answers a customer as a model would, with a tool call and then word by word.

use std::time::Duration;

use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::api::{Api, Rejection};
use super::desk::{AGENT, ASSISTANT, ASSISTED_ROOM, SCRIPTED_PREFIX};

const ANSWER: &str = include_str!("answer.txt");
/// Time between two words: slow enough to kill a node during an answer.
const WORD_PAUSE: Duration = Duration::from_millis(130);
/// Time that the tool seems to take: long enough to see that it runs.
const TOOL_PAUSE: Duration = Duration::from_millis(900);
/// Time between two looks at the room. A backend with more rooms would take webhooks.
const POLL_PAUSE: Duration = Duration::from_millis(200);

/// Answers whenever a customer has the last word in the assistant's room, until the process ends.
pub async fn run(api: Api) {
    let latest = format!("/v1/rooms/{ASSISTED_ROOM}/messages?limit=1");
    for turn in 0_u64.. {
        let outcome = match api.get(&latest).await {
            Ok(page) if is_question(&page["messages"][0]) => answer(&api, turn).await,
            other => other.map(drop),
        };
        match outcome {
            Ok(()) => {}
            // The code is `closed`: someone has pressed the stop button.
            Err(rejection) if rejection.status == StatusCode::CONFLICT => {}
            Err(rejection) => tracing::warn!(%rejection, "the assistant cannot answer"),
        }
        sleep(POLL_PAUSE).await;
    }
}

fn is_question(message: &Value) -> bool {
    let from = message["from"].as_str();
    let is_customer = from.is_some_and(|from| from != AGENT && from != ASSISTANT);
    // While the conversation is being created, the customer has the last word for a moment.
    let is_scripted = message["id"]
        .as_str()
        .is_some_and(|id| id.starts_with(SCRIPTED_PREFIX));
    is_customer && !is_scripted && message["state"] != "deleted"
}

/// Opens a list of parts: a tool call, its result, and a text. Appends each word when the last is accepted.
async fn answer(api: &Api, turn: u64) -> Result<(), Rejection> {
    let (to, target) = (json!({"room": ASSISTED_ROOM}), format!("answer-{turn}"));
    let call = json!({"type": "tool-call", "name": "check_cluster"});
    let open = json!({"from": ASSISTANT, "to": to, "id": target, "body": [call], "open": true});
    api.send(&open).await?;
    sleep(TOOL_PAUSE).await;
    let result = json!({"type": "tool-result", "output": check_cluster(api).await?});
    let words: Vec<_> = ANSWER.trim_end().split_inclusive(' ').collect();
    for (number, word) in words.iter().enumerate() {
        let mut append = json!({
            "type": "append",
            "from": ASSISTANT,
            "to": to,
            "id": format!("{target}-{number}"),
            "target": target,
            "text": word,
            "done": number + 1 == words.len(),
        });
        if number == 0 {
            append["parts"] = json!([result, {"type": "text", "text": ""}]);
        }
        api.send(&append).await?;
        sleep(WORD_PAUSE).await;
    }
    Ok(())
}

/// The assistant's tool: says which nodes are running.
async fn check_cluster(api: &Api) -> Result<String, Rejection> {
    let cluster = api.get("/v1/cluster").await?;
    let members = cluster["members"].as_array().into_iter().flatten();
    let running: Vec<_> = members
        .filter(|member| member["state"] == "alive")
        .filter_map(|member| member["id"].as_str())
        .collect();
    Ok(format!("Running: {}", running.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scripted_message_is_no_question() {
        assert!(is_question(&json!({"from": "alice", "id": "m1"})));
        assert!(!is_question(&json!({"from": "alice", "id": "start-0"})));
    }
}
