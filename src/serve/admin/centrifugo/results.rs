//! Response types for Centrifugo's server API. Fields are omitted wherever Centrifugo omits them.

use std::collections::BTreeMap;

use ringpost_base::id::NodeId;
use ringpost_base::util::raw_json::{OwnedJson, RawJson};
use ringpost_chat::Position;
use ringpost_common::id::SessionId;
use ringpost_protocol::api::sessions::NodeReport;
use ringpost_protocol::client::Message;
use ringpost_protocol::client::centrifugo::publication_tags;
use ringpost_protocol::client::presence::ClientEntry;
use serde::ser::SerializeMap as _;
use serde::{Serialize, Serializer};

use super::error::ApiError;

/// A command's encoded result, or its error.
pub(super) type MethodResult = Result<OwnedJson, ApiError>;

/// The response to one command, or the outcome for one channel of a broadcast.
#[derive(Serialize)]
pub(super) struct Response<T> {
    /// Echoes the command ID in the legacy form.
    #[serde(skip_serializing_if = "is_default")]
    pub id: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<ApiError>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<T>,
}

impl<T> From<Result<T, ApiError>> for Response<T> {
    fn from(outcome: Result<T, ApiError>) -> Self {
        let (error, result) = match outcome {
            Ok(result) => (None, Some(result)),
            Err(error) => (Some(error), None),
        };
        Self {
            id: 0,
            error,
            result,
        }
    }
}

/// The response to a batch.
#[derive(Serialize)]
pub(super) struct BatchReplies {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replies: Vec<BatchReply>,
}

/// The response to one command in a batch. The result is keyed by the method name.
pub(super) struct BatchReply {
    pub method: &'static str,
    pub outcome: MethodResult,
}

impl Serialize for BatchReply {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = serializer.serialize_map(Some(1))?;
        match &self.outcome {
            Ok(result) => object.serialize_entry(self.method, result)?,
            Err(error) => object.serialize_entry("error", error)?,
        }
        object.end()
    }
}

/// The result of a command that returns no data.
#[derive(Serialize)]
pub(super) struct Empty {}

/// The result of `publish`. Empty for a transient message.
#[derive(Default, Serialize)]
pub(super) struct Published {
    #[serde(skip_serializing_if = "is_default")]
    offset: u64,
    #[serde(skip_serializing_if = "is_default")]
    epoch: String,
}

impl From<Position> for Published {
    fn from(Position { epoch, offset }: Position) -> Self {
        let epoch = epoch.to_string();
        Self { offset, epoch }
    }
}

/// The result of `broadcast`, with one response per channel, in request order.
#[derive(Serialize)]
pub(super) struct Broadcast {
    pub responses: Vec<Response<Published>>,
}

/// The result of `history`. `epoch` and `offset` are the stream's latest position.
#[derive(Serialize)]
pub(super) struct History<'a> {
    pub publications: Vec<Publication<'a>>,
    pub epoch: String,
    pub offset: u64,
}

/// A message in a [`History`].
#[derive(Serialize)]
pub(super) struct Publication<'a> {
    data: Option<RawJson<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    info: Option<ClientInfo<'a>>,
    offset: u64,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    tags: BTreeMap<String, String>,
}

impl<'a> From<Message<'a>> for Publication<'a> {
    fn from(message: Message<'a>) -> Self {
        let Message { from, meta, .. } = message;
        let sender = || ClientInfo::new(from, meta.session, meta.session_info, meta.room_info);
        Self {
            data: raw(message.body),
            info: (!meta.is_unsigned).then(sender),
            offset: message.position.map_or(0, |at| at.offset),
            // The message ID is only needed to apply changes, so plain messages carry no tags.
            tags: if meta.tags.is_empty() && meta.state.is_none() && meta.change.is_none() {
                BTreeMap::new()
            } else {
                publication_tags(&message)
            },
        }
    }
}

/// A connection, along with the `info` claims from its tokens.
#[derive(Serialize)]
pub(super) struct ClientInfo<'a> {
    user: &'a str,
    pub client: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    conn_info: Option<RawJson<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    chan_info: Option<RawJson<'a>>,
}

impl<'a> ClientInfo<'a> {
    /// Falls back to the user ID if the session is unknown, as the client protocol does.
    /// `conn_info` and `chan_info` are JSON values or empty strings.
    fn new(
        user: &'a str,
        session: Option<SessionId>,
        conn_info: &'a str,
        chan_info: &'a str,
    ) -> Self {
        Self {
            user,
            client: session.map_or_else(|| user.to_owned(), |session| session.to_string()),
            conn_info: raw(conn_info),
            chan_info: raw(chan_info),
        }
    }
}

impl<'a> From<&'a ClientEntry> for ClientInfo<'a> {
    fn from(entry: &'a ClientEntry) -> Self {
        let ClientEntry {
            user,
            session,
            profile,
        } = entry;
        let [conn_info, chan_info] = [&profile.session_info, &profile.room_info]
            .map(|info| info.as_deref().unwrap_or_default());
        Self::new(user.as_str(), Some(*session), conn_info, chan_info)
    }
}

/// The result of `presence`, keyed by client ID.
#[derive(Serialize)]
pub(super) struct Presence<'a> {
    pub presence: BTreeMap<String, ClientInfo<'a>>,
}

/// The result of `presence_stats`.
#[derive(Serialize)]
pub(super) struct PresenceStats {
    pub num_clients: u64,
    pub num_users: u64,
}

/// The result of `channels`, keyed by channel name.
#[derive(Serialize)]
pub(super) struct Channels<'a> {
    pub channels: BTreeMap<&'a str, Channel>,
}

/// An entry in [`Channels`].
#[derive(Serialize)]
pub(super) struct Channel {
    pub num_clients: u64,
}

/// The result of `info`.
#[derive(Serialize)]
pub(super) struct Info<'a> {
    pub nodes: Vec<Node<'a>>,
}

/// A node in an [`Info`].
#[derive(Serialize)]
pub(super) struct Node<'a> {
    uid: &'a str,
    name: &'a str,
    version: String,
    num_clients: u64,
    num_users: u64,
    num_channels: u64,
    num_subs: u64,
    /// In seconds.
    uptime: u64,
}

impl<'a> Node<'a> {
    /// Converts the report from node `id`.
    pub fn new(id: &'a NodeId, report: &NodeReport) -> Self {
        Self {
            uid: id.as_str(),
            name: id.as_str(),
            version: format!("ringpost {}", report.version),
            num_clients: report.sessions,
            num_users: report.users,
            num_channels: report.rooms,
            num_subs: report.subscriptions,
            uptime: report.uptime_ms / 1000,
        }
    }
}

/// Serializes a result to raw JSON.
pub(super) fn encoded(result: &impl Serialize) -> OwnedJson {
    OwnedJson::of(result).expect("results are serializable")
}

/// Wraps previously validated JSON for embedding in a result. Returns `None` for an empty string.
fn raw(json: &str) -> Option<RawJson<'_>> {
    serde_json::from_str(json).ok()
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
