//! The conversations of the demonstration's support desk. The backend only creates them; the page gets all from the nodes.

use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use super::api::{Api, Rejection};

/// The user who works at the desk. The other people are customers.
pub const AGENT: &str = "bob";
/// The user in whose name the assistant writes.
pub const ASSISTANT: &str = "assistant";
/// The conversation in which the assistant answers, and which the page shows first.
pub const ASSISTED_ROOM: &str = "ticket:44";
/// The beginning of the ids of the messages that a conversation has at the start.
pub const SCRIPTED_PREFIX: &str = "start-";
/// Time between two checks that the conversations exist.
const CHECK_PAUSE: Duration = Duration::from_secs(2);

/// A conversation as it is at the start.
struct Conversation {
    room: &'static str,
    title: &'static str,
    members: &'static [&'static str],
    /// Senders and texts. `@NAME` in a text mentions that member.
    messages: &'static [(&'static str, &'static str)],
    /// Those who have reacted to the last message, and how.
    reactions: &'static [(&'static str, &'static str)],
    /// The members whose total counts only the messages that mention them.
    muted_by: &'static [&'static str],
}

/// The oldest first.
const CONVERSATIONS: &[Conversation] = &[
    Conversation {
        room: "lobby",
        title: "Lobby",
        members: &["alice", AGENT, "carol", "dave", "erin", "frank"],
        messages: &[
            (AGENT, "Welcome! This room is for everyone."),
            ("erin", "Hello from Lisbon."),
            ("frank", "And from Oslo. Where are you, @alice?"),
        ],
        reactions: &[("erin", "👋"), ("dave", "👋"), ("carol", "🎉")],
        muted_by: &[AGENT],
    },
    Conversation {
        room: "ticket:39",
        title: "Data export",
        members: &["dave", AGENT],
        messages: &[
            ("dave", "Can I get a copy of all my messages?"),
            (AGENT, "Of course. It is on its way."),
        ],
        reactions: &[("dave", "🎉")],
        muted_by: &[],
    },
    Conversation {
        room: "ticket:40",
        title: "Cannot log in",
        members: &["carol", AGENT],
        messages: &[
            ("carol", "My password no longer works."),
            ("carol", "The link to reset it has expired, too."),
            ("carol", "Are you there, @bob?"),
        ],
        reactions: &[],
        muted_by: &[],
    },
    Conversation {
        room: "ticket:41",
        title: "March invoice",
        members: &["alice", AGENT],
        messages: &[
            ("alice", "The invoice for March has our old address."),
            (AGENT, "Sorry about that. I have sent you a new one."),
        ],
        reactions: &[],
        muted_by: &[],
    },
    Conversation {
        room: ASSISTED_ROOM,
        title: "Node failures",
        members: &["alice", AGENT, ASSISTANT],
        messages: &[
            ("alice", "Hello! We want to run our chat on Ringpost."),
            (
                AGENT,
                "Welcome, Alice. Ask anything here: our assistant answers first, and I read along.",
            ),
        ],
        reactions: &[("alice", "👍")],
        muted_by: &[],
    },
];

/// Creates the conversations, until the process ends: the nodes have no disks, so killing all of them loses everything.
pub async fn run(api: Api) {
    let mut unfinished = [false; CONVERSATIONS.len()];
    loop {
        for (conversation, is_unfinished) in CONVERSATIONS.iter().zip(&mut unfinished) {
            if let Err(rejection) = conversation.complete(&api, is_unfinished).await {
                tracing::warn!(room = conversation.room, %rejection, "a conversation cannot be created");
            }
        }
        sleep(CHECK_PAUSE).await;
    }
}

impl Conversation {
    /// Creates the conversation if it is missing, or if an earlier try `is_unfinished`. Each step is safe to repeat.
    async fn complete(&self, api: &Api, is_unfinished: &mut bool) -> Result<(), Rejection> {
        let members = format!("/v1/rooms/{}/members", self.room);
        if !*is_unfinished && api.get(&members).await?["count"] != 0 {
            return Ok(());
        }
        *is_unfinished = true;
        let to = json!({"room": self.room});
        for (number, (from, text)) in self.messages.iter().enumerate() {
            // A backend cannot read in a member's name. So each joins just before its last message, and has nothing unread up to there.
            let later = &self.messages[number + 1..];
            let is_done = |member: &&&str| later.iter().all(|(from, _)| from != *member);
            let joining: Vec<_> = self.members.iter().filter(is_done).collect();
            api.patch(&members, &json!({"add": joining})).await?;
            if number == 0 {
                // A room takes data only once it has a member.
                let data = format!("/v1/rooms/{}/data", self.room);
                api.patch(&data, &json!({"title": self.title})).await?;
            }
            let is_mentioned = |member: &&&str| text.contains(&format!("@{member}"));
            let mentions: Vec<_> = self.members.iter().filter(is_mentioned).collect();
            let message = json!({
                "from": from,
                "to": to,
                "id": format!("{SCRIPTED_PREFIX}{number}"),
                "body": text,
                "mentions": mentions,
            });
            api.send(&message).await?;
        }
        let last = self.messages.len() - 1;
        for (number, (from, name)) in self.reactions.iter().enumerate() {
            let reaction = json!({
                "type": "react",
                "from": from,
                "to": to,
                "id": format!("{SCRIPTED_PREFIX}reaction-{number}"),
                "author": self.messages[last].0,
                "target": format!("{SCRIPTED_PREFIX}{last}"),
                "name": name,
            });
            api.send(&reaction).await?;
        }
        for member in self.muted_by {
            let prefs = format!("{members}/{member}/prefs");
            api.patch(&prefs, &json!({"alerts": "mentions"})).await?;
        }
        *is_unfinished = false;
        Ok(())
    }
}
