//! A scripted assistant that imitates an AI model: it makes a tool call, and then streams its
//! response word by word.

use std::time::Duration;

use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::api::{Api, Rejection};
use super::desk::{AGENT, ASSISTANT, ASSISTED_ROOM, SCRIPTED_PREFIX};

const RESPONSE: &str = include_str!("answer.txt");
/// Delay between words, long enough for a visitor to kill a node mid-response.
const WORD_DELAY: Duration = Duration::from_millis(130);
/// Simulated duration of the tool call, long enough to be visible in the UI.
const TOOL_DELAY: Duration = Duration::from_millis(900);
/// How often to poll the room. A backend with many rooms would use webhooks instead.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Responds whenever the latest message in the assistant's room is from a customer. Runs until the
/// process exits.
pub async fn run(api: Api) {
    let latest = format!("/v1/rooms/{ASSISTED_ROOM}/messages?limit=1");
    for turn in 0..=u64::MAX {
        let outcome = match api.get(&latest).await {
            Ok(page) if is_question(&page["messages"][0]) => respond(&api, turn).await,
            other => other.map(drop),
        };
        match outcome {
            Ok(()) => {}
            // The message was closed because someone pressed the stop button.
            Err(rejection) if rejection.status == StatusCode::CONFLICT => {}
            Err(rejection) => {
                tracing::warn!(%rejection, "the assistant failed to respond");
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn is_question(message: &Value) -> bool {
    let from = message["from"].as_str();
    let is_customer = from.is_some_and(|from| from != AGENT && from != ASSISTANT);
    // While the conversation is being seeded, a scripted customer message is briefly the latest.
    let is_scripted = message["id"]
        .as_str()
        .is_some_and(|id| id.starts_with(SCRIPTED_PREFIX));
    is_customer && !is_scripted && message["state"] != "deleted"
}

/// Streams one response as an open message with three parts: a tool call, its result and the text.
/// Each word is appended only after the previous one has been accepted.
async fn respond(api: &Api, turn: u64) -> Result<(), Rejection> {
    let to = json!({"room": ASSISTED_ROOM});
    let target = format!("answer-{turn}");
    let call = json!({"type": "tool-call", "name": "check_cluster"});
    let open = json!({"from": ASSISTANT, "to": to, "id": target, "body": [call], "open": true});
    api.send(&open).await?;
    sleep(TOOL_DELAY).await;
    let result = json!({"type": "tool-result", "output": check_cluster(api).await?});
    let words: Vec<_> = RESPONSE.trim_end().split_inclusive(' ').collect();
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
        sleep(WORD_DELAY).await;
    }
    Ok(())
}

/// The assistant's only tool, which lists the running nodes.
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
    fn scripted_messages_are_not_questions() {
        assert!(is_question(&json!({"from": "alice", "id": "m1"})));
        assert!(!is_question(&json!({"from": "alice", "id": "start-0"})));
    }
}
