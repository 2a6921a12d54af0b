//! The assistant: a backend that answers a customer with a message that grows word by word, as a model's answer would.

use std::time::Duration;

use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::api::{Api, Refusal};
use super::desk::{AGENT, ASSISTANT, ASSISTED_ROOM, SCRIPTED_PREFIX};

const ANSWER: &str = include_str!("answer.txt");
/// Time between two words: slow enough to kill a node during an answer.
const WORD_PAUSE: Duration = Duration::from_millis(130);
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
            Err(refusal) if refusal.status == StatusCode::CONFLICT => {}
            Err(refusal) => tracing::warn!(%refusal, "the assistant cannot answer"),
        }
        sleep(POLL_PAUSE).await;
    }
}

fn is_question(message: &Value) -> bool {
    let from = message["from"].as_str();
    let is_customer = from.is_some_and(|from| from != AGENT && from != ASSISTANT);
    // While the conversation is being created, the customer has the last word for a moment.
    let is_scripted = (message["id"].as_str()).is_some_and(|id| id.starts_with(SCRIPTED_PREFIX));
    is_customer && !is_scripted && message["state"] != "deleted"
}

/// Sends the first word as an open message, and appends each further one when the last is accepted.
async fn answer(api: &Api, turn: u64) -> Result<(), Refusal> {
    let (to, target) = (json!({"room": ASSISTED_ROOM}), format!("answer-{turn}"));
    let words: Vec<_> = ANSWER.trim_end().split_inclusive(' ').collect();
    let open = json!({"from": ASSISTANT, "to": to, "id": target, "body": words[0], "open": true});
    api.send(&open).await?;
    for (number, word) in words.iter().enumerate().skip(1) {
        sleep(WORD_PAUSE).await;
        let append = json!({
            "type": "append",
            "from": ASSISTANT,
            "to": to,
            "id": format!("{target}-{number}"),
            "target": target,
            "text": word,
            "done": number + 1 == words.len(),
        });
        api.send(&append).await?;
    }
    Ok(())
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
