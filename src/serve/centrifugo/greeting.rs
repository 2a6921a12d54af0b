//! Builds the reply to `connect`.
//!
//! The reply lists the client's initial server-side subscriptions. It can therefore be sent only
//! after the node has accepted the session and joined both the token's rooms and the user's
//! conversations.

use ringpost_common::id::{RoomName, StreamKey};
use ringpost_messaging::auth::login::SubscriptionOptions;
use ringpost_protocol::client::centrifugo::channel_name;
use ringpost_protocol::client::centrifugo::proto::{self, ConnectResult, SubscribeResult};
use ringpost_protocol::client::room::Start;
use ringpost_protocol::client::{JoinRoom, Welcome};

use super::messages::{VERSION, data, reply_with, subscribed, time_to_live};

/// A `connect` reply under construction.
#[derive(Debug)]
pub(super) struct Greeting {
    result: ConnectResult,
    /// Per-channel options from the token's `subs` claim.
    options: Vec<(Box<str>, SubscriptionOptions)>,
    waits_for_rooms: bool,
    waits_for_conversations: bool,
}

impl Greeting {
    /// Starts a reply. `session_name` is the name that a client on an HTTP transport addresses its
    /// commands to. `login_data` is the JSON returned by the backend's login callback, if any.
    pub fn new(
        session_name: String,
        login_data: Option<&str>,
        options: Vec<(Box<str>, SubscriptionOptions)>,
    ) -> Self {
        Self {
            result: ConnectResult {
                version: VERSION.to_owned(),
                pong: true,
                data: login_data.map_or_default(data),
                session: session_name,
                ..ConnectResult::default()
            },
            options,
            waits_for_rooms: false,
            waits_for_conversations: false,
        }
    }

    /// Records that the reply must wait until `room` is joined.
    pub fn wait_for(&mut self, room: &JoinRoom) {
        self.waits_for_rooms = true;
        self.waits_for_conversations |= room.is_conversation;
    }

    /// Returns whether the reply must wait for [`Self::add_rooms`].
    pub fn waits_for_rooms(&self) -> bool {
        self.waits_for_rooms
    }

    /// Returns whether any of the awaited rooms is a conversation.
    pub fn waits_for_conversations(&self) -> bool {
        self.waits_for_conversations
    }

    /// Fills in the session details from `welcome`, and the client's starting position in its inbox
    /// if that is known.
    pub fn add_session(&mut self, welcome: &Welcome, inbox_start: Option<Start>, now_ms: u64) {
        let result = &mut self.result;
        result.client = welcome.session.to_string();
        result.node = welcome.node.to_string();
        (result.expires, result.ttl) = time_to_live(welcome.expires_at, now_ms);
        // The client disconnects if a ping takes longer than this, so allow for the 10% jitter.
        let ping_seconds = (welcome.heartbeat_ms / 10 * 11).div_ceil(1000);
        result.ping = ping_seconds.try_into().unwrap_or(u32::MAX);
        if !welcome.user.is_anonymous() {
            // List the inbox even if it has no position, because the SDKs drop transient messages
            // for channels that are not listed.
            let inbox = channel_name(&StreamKey::from(&welcome.user));
            result
                .subs
                .insert(inbox, inbox_start.map_or_default(subscribed));
        }
    }

    /// Adds the joined rooms, along with any per-channel data from the token.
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

    /// Finishes the reply to the command `id`.
    pub fn into_reply(self, id: u32) -> proto::Reply {
        reply_with(id, |reply| reply.connect = Some(Box::new(self.result)))
    }
}
