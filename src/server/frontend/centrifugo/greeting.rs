//! The reply to `connect`, while it is put together.
//!
//! It lists the server-side subscriptions that a client has from the start. So it is complete only when the node has accepted
//! the session, and has joined the rooms of the token and the user's conversations.

use ringpost_base::id::{RoomName, StreamKey};
use ringpost_messaging::auth::login::SubscriptionOptions;
use ringpost_protocol::client::centrifugo::channel_of;
use ringpost_protocol::client::room::Start;
use ringpost_protocol::client::{JoinRoom, Welcome};

use super::messages::{VERSION, answer, data, subscribed, time_to_live};
use super::proto::{self, ConnectResult, SubscribeResult};

/// The unfinished reply to a `connect` command.
#[derive(Debug)]
pub(super) struct Greeting {
    result: ConnectResult,
    /// What the token's claim `subs` says about each of its channels.
    options: Vec<(Box<str>, SubscriptionOptions)>,
    waits_for_rooms: bool,
    waits_for_conversations: bool,
}

impl Greeting {
    /// Begins a reply. A client without a WebSocket sends its commands to `session_name`. `login_data` is JSON from the
    /// backend that has logged the client in.
    pub fn new(
        session_name: String,
        login_data: Option<&str>,
        options: Vec<(Box<str>, SubscriptionOptions)>,
    ) -> Self {
        Self {
            result: ConnectResult {
                version: VERSION.to_owned(),
                pong: true,
                data: login_data.map(data).unwrap_or_default(),
                session: session_name,
                ..ConnectResult::default()
            },
            options,
            waits_for_rooms: false,
            waits_for_conversations: false,
        }
    }

    /// Makes the reply wait for the join of a room.
    pub fn wait_for(&mut self, room: &JoinRoom) {
        self.waits_for_rooms = true;
        self.waits_for_conversations |= room.is_conversation;
    }

    /// Returns whether the reply needs [`Self::add_rooms`].
    pub fn waits_for_rooms(&self) -> bool {
        self.waits_for_rooms
    }

    /// Returns whether any of these rooms is a conversation.
    pub fn waits_for_conversations(&self) -> bool {
        self.waits_for_conversations
    }

    /// Adds what the node says when it accepts the session, and where the client starts in its inbox, if that is known.
    pub fn add_session(&mut self, welcome: &Welcome, inbox_start: Option<Start>, now_ms: u64) {
        let result = &mut self.result;
        result.client = welcome.session.to_string();
        result.node = welcome.node.to_string();
        (result.expires, result.ttl) = time_to_live(welcome.expires_at, now_ms);
        // The client gives up on a ping that is later than this, and the interval varies by a tenth.
        let ping_seconds = (welcome.heartbeat_ms / 10 * 11).div_ceil(1000);
        result.ping = ping_seconds.try_into().unwrap_or(u32::MAX);
        if !welcome.user.is_anonymous() {
            // Listed even without a position, because a library drops the transient messages of an unlisted channel.
            let inbox = channel_of(&StreamKey::from(&welcome.user));
            result
                .subs
                .insert(inbox, inbox_start.map(subscribed).unwrap_or_default());
        }
    }

    /// Adds the rooms that are joined, each with the data that the token has for it.
    pub fn add_rooms(&mut self, rooms: Vec<(RoomName, SubscribeResult)>) {
        let subs = &mut self.result.subs;
        subs.extend(
            rooms
                .into_iter()
                .map(|(room, result)| (room.to_string(), result)),
        );
        for (channel, options) in &self.options {
            if let (Some(result), Some(json)) = (subs.get_mut(&**channel), &options.data) {
                result.data = data(json);
            }
        }
    }

    /// Returns the reply to the command `id`.
    pub fn into_reply(self, id: u32) -> proto::Reply {
        answer(id, |reply| reply.connect = Some(Box::new(self.result)))
    }
}
