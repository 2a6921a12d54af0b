//! Seeds the demo's support desk with conversations.
//!
//! The backend only creates the conversations. The web app loads them directly from the nodes.

use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use super::api::{Api, Rejection};

/// The support agent. All other human users are customers.
pub const AGENT: &str = "bob";
/// The user that the assistant sends messages as.
pub const ASSISTANT: &str = "assistant";
/// The conversation that the assistant responds in. The UI opens it first.
pub const ASSISTED_ROOM: &str = "ticket:44";
/// The ID prefix of seeded messages.
pub const SCRIPTED_PREFIX: &str = "start-";
/// Delay before a conversation is created again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The initial contents of a conversation.
struct Conversation {
    room: &'static str,
    title: &'static str,
    members: &'static [&'static str],
    /// `(sender, text)` pairs. `@NAME` in a text mentions that member.
    messages: &'static [(&'static str, &'static str)],
    /// `(user, emoji)` reactions to the last message.
    reactions: &'static [(&'static str, &'static str)],
    /// Members who have muted the conversation, so only mentions count toward their unread total.
    muted_by: &'static [&'static str],
}

/// Ordered from oldest to newest.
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

/// Creates the conversations. The archive keeps them, even if all nodes are killed.
pub async fn run(api: Api) {
    for conversation in CONVERSATIONS {
        // A step fails if all nodes were killed before the previous one had been archived.
        while let Err(rejection) = conversation.create(&api).await {
            let room = conversation.room;
            tracing::warn!(room, %rejection, "failed to create a conversation");
            sleep(RETRY_DELAY).await;
        }
    }
}

impl Conversation {
    /// Creates the conversation. Every step is idempotent.
    async fn create(&self, api: &Api) -> Result<(), Rejection> {
        let members = format!("/v1/rooms/{}/members", self.room);
        let to = json!({"room": self.room});
        for (number, (from, text)) in self.messages.iter().enumerate() {
            // A backend cannot mark messages as read for a member. Instead, add each member just
            // before their own last message, so that nothing earlier counts as unread.
            let later = &self.messages[number + 1..];
            let has_no_later_message =
                |member: &&&str| later.iter().all(|(from, _)| from != *member);
            let joining: Vec<_> = self.members.iter().filter(has_no_later_message).collect();
            api.patch(&members, &json!({"add": joining})).await?;
            if number == 0 {
                // Room data can only be set once the room has a member.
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
        Ok(())
    }
}
