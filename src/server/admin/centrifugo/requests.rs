//! The JSON of commands, and their checks.
//!
//! It is read as Centrifugo reads it: `null` counts as absent, except for a JSON payload, and a field that its API does not
//! declare is skipped. Each field that it declares is honoured or refused.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};
use ringpost_base::error::{CloseCode, Rejection};
use ringpost_base::id::{RoomName, SessionId};
use ringpost_chat::{OFFSET_END, Position, Resume};
use ringpost_messaging::auth::login::INFO_BYTES_MAX;
use ringpost_protocol::api::sessions::{
    CustomClose, REASON_BYTES_MAX, SPARED_MAX, Selection, SessionAction, Subscription,
};
use ringpost_protocol::client::centrifugo::position_of;
use ringpost_protocol::client::presence::JoinPresence;
use ringpost_protocol::client::{
    BodyError, Byline, Qos, Recipient, SendMeta, SendRequest, Tags, check_body, checked_user,
    is_request_id,
};
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::error::ApiError;

/// Maximum number of commands in one call.
const COMMANDS_MAX: usize = 10_000;
/// End of a connection, for good: a backend has closed it, and has named no code.
const FORCE_DISCONNECT: u16 = 3503;

/// The methods. The indexes of the first 13 are their numbers in the old form.
const METHODS: [&str; 20] = [
    "publish",
    "broadcast",
    "unsubscribe",
    "disconnect",
    "presence",
    "presence_stats",
    "history",
    "history_remove",
    "channels",
    "info",
    "rpc",
    "subscribe",
    "refresh",
    "map_publish",
    "map_remove",
    "map_read_state",
    "map_read_stream",
    "map_stats",
    "map_clear",
    "shared_poll_publish",
];
const NUMBERED_METHODS: usize = 13;

/// Why a body cannot be read. None of its commands is carried out.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotJson {
    #[error("the body is not the JSON of this method: {0}")]
    Syntax(#[from] serde_json::Error),
    #[error("a command must be a JSON object")]
    NoObject,
    #[error("a command of a batch must name one method")]
    SeveralMethods,
    #[error("a call may have {COMMANDS_MAX} commands")]
    TooMany,
}

/// The form of a call, which follows from its path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// The body is a command of this method.
    Single(&'static str),
    /// The body is a [`Batch`].
    Batch,
    /// The body has one or more of [`OldCommand`].
    Old,
}

impl Form {
    /// Returns the form for the last segment of a path, or `None` if there is no such method.
    pub fn of(segment: &str) -> Option<Self> {
        match segment {
            "" => Some(Self::Old),
            "batch" => Some(Self::Batch),
            name => known_method(name).map(Self::Single),
        }
    }
}

/// A command whose JSON has the right types.
#[derive(Debug)]
pub(super) enum Command<'a> {
    Publish(Box<Publish<'a>>),
    Broadcast(Box<Publish<'a>>),
    Subscribe(Box<Target>, Box<Subscribe<'a>>),
    Unsubscribe(Box<Target>, OfChannel),
    Disconnect(Box<Target>, Disconnect),
    Refresh(Box<Target>, Refresh<'a>),
    Presence(OfChannel),
    PresenceStats(OfChannel),
    History(History),
    HistoryRemove(OfChannel),
    Channels(Channels),
    Info,
    /// A method that Ringpost does not have.
    Rejected(ApiError),
}

impl<'a> Command<'a> {
    /// Reads the parameters of a method.
    pub fn parse(method: &str, json: &'a [u8]) -> Result<Self, NotJson> {
        Ok(match method {
            "publish" => Self::Publish(object(json)?),
            "broadcast" => Self::Broadcast(object(json)?),
            "subscribe" => Self::Subscribe(object(json)?, object(json)?),
            "unsubscribe" => Self::Unsubscribe(object(json)?, object(json)?),
            "disconnect" => Self::Disconnect(object(json)?, object(json)?),
            "refresh" => Self::Refresh(object(json)?, object(json)?),
            "presence" => Self::Presence(object(json)?),
            "presence_stats" => Self::PresenceStats(object(json)?),
            "history" => Self::History(object(json)?),
            "history_remove" => Self::HistoryRemove(object(json)?),
            "channels" => Self::Channels(object(json)?),
            "info" => object::<IgnoredAny>(json).map(|_| Self::Info)?,
            // `rpc` calls extensions of the server, and there are none.
            name if name == "rpc" || known_method(name).is_none() => {
                Self::Rejected(ApiError::NOT_FOUND)
            }
            _ => Self::Rejected(
                ApiError::NOT_AVAILABLE.because("there are no maps and no shared polls"),
            ),
        })
    }

    /// Returns whether the command only reads. The results of those may be large.
    pub fn is_query(&self) -> bool {
        matches!(
            self,
            Self::Presence(_) | Self::History(_) | Self::Channels(_) | Self::Info
        )
    }
}

/// Several commands.
#[derive(Debug)]
pub(super) struct Batch<'a> {
    /// Each with its method.
    pub commands: Vec<(&'static str, Command<'a>)>,
    /// The commands need not wait for each other.
    pub is_parallel: bool,
}

impl<'a> Batch<'a> {
    /// Reads the body of `/api/batch`.
    pub fn parse(json: &'a [u8]) -> Result<Self, NotJson> {
        #[derive(Default, Deserialize)]
        struct Fields<'a> {
            #[serde(borrow)]
            commands: Option<Vec<&'a RawValue>>,
            parallel: Option<bool>,
        }

        let fields: Fields<'_> = object(json)?;
        let commands = fields.commands.unwrap_or_default();
        if commands.len() > COMMANDS_MAX {
            return Err(NotJson::TooMany);
        }
        Ok(Self {
            commands: commands
                .into_iter()
                .map(Self::command)
                .collect::<Result<_, _>>()?,
            is_parallel: fields.parallel == Some(true),
        })
    }

    fn command(json: &'a RawValue) -> Result<(&'static str, Command<'a>), NotJson> {
        let fields: Option<BTreeMap<String, Option<&RawValue>>> = serde_json::from_str(json.get())?;
        let Some(fields) = fields else {
            return Ok(("", Command::Rejected(ApiError::BAD_REQUEST)));
        };
        let mut named = fields
            .iter()
            .filter_map(|(name, params)| known_method(name).zip(*params));
        match (named.next(), named.next()) {
            (None, _) => Ok(("", Command::Rejected(ApiError::NOT_FOUND))),
            (Some((method, params)), None) => {
                Ok((method, Command::parse(method, params.get().as_bytes())?))
            }
            (Some(_), Some(_)) => Err(NotJson::SeveralMethods),
        }
    }
}

/// A command in the form of Centrifugo 4 and earlier: `{"method":…,"params":…}`.
#[derive(Debug)]
pub(super) struct OldCommand<'a> {
    /// The caller's number for the command, or 0.
    pub id: u32,
    pub command: Command<'a>,
}

impl<'a> OldCommand<'a> {
    /// Reads the body of `/api`: at least one command, usually one in each line.
    pub fn parse_all(json: &'a [u8]) -> Result<Vec<Self>, NotJson> {
        let values = serde_json::Deserializer::from_slice(json).into_iter::<&RawValue>();
        let all = values
            .take(COMMANDS_MAX + 1)
            .map(|value| Self::parse(value?));
        let all = all.collect::<Result<Vec<_>, _>>()?;
        match all.len() {
            0 => Err(NotJson::NoObject),
            1..=COMMANDS_MAX => Ok(all),
            _ => Err(NotJson::TooMany),
        }
    }

    fn parse(json: &'a RawValue) -> Result<Self, NotJson> {
        #[derive(Default, Deserialize)]
        struct Fields<'a> {
            id: Option<u32>,
            #[serde(borrow)]
            method: Option<&'a RawValue>,
            #[serde(borrow)]
            params: Option<&'a RawValue>,
        }

        let fields: Fields<'_> = object(json.get().as_bytes())?;
        let method = fields.method.map_or("0", RawValue::get);
        let method = match method.parse::<usize>() {
            Ok(number) => METHODS[..NUMBERED_METHODS]
                .get(number)
                .map_or_else(String::new, ToString::to_string),
            Err(_) => serde_json::from_str::<String>(method)?.to_ascii_lowercase(),
        };
        let command = Command::parse(
            &method,
            fields.params.map_or("{}", RawValue::get).as_bytes(),
        );
        Ok(Self {
            id: fields.id.unwrap_or_default(),
            command: command.unwrap_or(Command::Rejected(ApiError::BAD_REQUEST)),
        })
    }
}

/// The parameters of `publish`, which has `channel`, and of `broadcast`, which has `channels`.
///
/// `delta` only allows the server to send a difference. Clients always get the whole data, as in a namespace without deltas.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Publish<'a> {
    pub channel: Option<String>,
    pub channels: Option<Vec<String>>,
    #[serde(borrow, default, deserialize_with = "any_value")]
    data: Option<&'a RawValue>,
    b64data: Option<String>,
    skip_history: Option<bool>,
    tags: Option<BTreeMap<String, String>>,
    idempotency_key: Option<String>,
    version: Option<u64>,
    version_epoch: Option<String>,
}

impl<'a> Publish<'a> {
    /// Returns the message, without its recipient. Its body has at most `bytes_max` bytes.
    pub fn message(&self, bytes_max: usize) -> Result<SendRequest<'a>, ApiError> {
        if self.version.unwrap_or_default() != 0 || given(self.version_epoch.as_deref()).is_some() {
            return Err(ApiError::NOT_AVAILABLE.because("publications have no versions"));
        }
        let body = payload(self.data, self.b64data.as_deref(), bytes_max)?;
        let id = match given(self.idempotency_key.as_deref()) {
            None => format!("{:032x}", rand::random::<u128>()),
            Some(key) if is_request_id(key) => key.to_owned(),
            Some(long) => STANDARD.encode(digest(&SHA256, long.as_bytes())),
        };
        Ok(SendRequest {
            id: id.into(),
            to: Recipient::Everyone,
            body: body.ok_or(ApiError::BAD_REQUEST)?,
            qos: if self.skip_history == Some(true) {
                Qos::AtMostOnce
            } else {
                Qos::AtLeastOnce
            },
            notify: false,
            echo: true,
            meta: SendMeta {
                byline: Byline::Nobody,
                tags: self
                    .tags
                    .as_ref()
                    .map(Tags::new)
                    .transpose()?
                    .unwrap_or_default(),
                ..SendMeta::default()
            },
        })
    }
}

/// The parameters of a method that needs only a channel.
#[derive(Debug, Default, Deserialize)]
pub(super) struct OfChannel {
    pub channel: Option<String>,
}

/// The parameters that select sessions.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Target {
    user: Option<String>,
    client: Option<String>,
    /// A connection has one id, which is both its client id and its session id.
    session: Option<String>,
    label_filter: Option<IgnoredAny>,
    all_users: Option<bool>,
}

impl Target {
    /// Returns the selected sessions, or `None` if no session can have the ids. An empty user selects anonymous clients.
    pub fn selection(&self) -> Result<Option<Selection>, ApiError> {
        let user = given(self.user.as_deref()).map(checked_user).transpose()?;
        if self.label_filter.is_some() || user.is_none() && self.all_users == Some(true) {
            return Err(
                ApiError::NOT_AVAILABLE.because("`label_filter` and `all_users` are not supported")
            );
        }
        let mut selection = Selection::of(user);
        for text in [&self.client, &self.session]
            .into_iter()
            .filter_map(|id| given(id.as_deref()))
        {
            match session_id(text) {
                Some(id) if selection.includes(id) => selection.only = Some(id),
                _ => return Ok(None),
            }
        }
        Ok(Some(selection))
    }
}

/// The parameters of `subscribe` beside its [`Target`].
#[derive(Debug, Default, Deserialize)]
pub(super) struct Subscribe<'a> {
    pub channel: Option<String>,
    expire_at: Option<i64>,
    #[serde(borrow)]
    info: Option<&'a RawValue>,
    b64info: Option<String>,
    #[serde(borrow)]
    data: Option<&'a RawValue>,
    b64data: Option<String>,
    recover_since: Option<StreamPosition>,
    #[serde(rename = "override")]
    overrides: Option<Overrides>,
}

/// Options of a channel that differ for one subscription.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
struct Overrides {
    presence: Option<BoolValue>,
    join_leave: Option<BoolValue>,
    force_recovery: Option<BoolValue>,
    force_positioning: Option<BoolValue>,
    force_push_join_leave: Option<BoolValue>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
struct BoolValue {
    value: Option<bool>,
}

impl Subscribe<'_> {
    /// Returns whether the command asks for more than the channel's messages from now on.
    pub fn has_options(&self) -> bool {
        let mut encoded = [&self.b64info, &self.b64data].into_iter();
        encoded.any(|text| given(text.as_deref()).is_some())
            || self.info.or(self.data).is_some()
            || unix_ms(self.expire_at).is_some()
            || self.recover_since.is_some()
            || self.overrides.is_some()
    }

    /// Returns the terms for a room, at the time `now_ms` since the Unix epoch. `data` has at most `bytes_max` bytes.
    pub fn terms(
        &self,
        room: RoomName,
        now_ms: u64,
        bytes_max: usize,
    ) -> Result<Subscription, ApiError> {
        let expires_at = unix_ms(self.expire_at);
        if expires_at.is_some_and(|at| at <= now_ms) {
            return Err(ApiError::BAD_REQUEST.because("`expire_at` is in the past"));
        }
        let overrides = self.overrides.unwrap_or_default();
        let value = |option: Option<BoolValue>| option.map(|flag| flag.value == Some(true));
        let info = payload(self.info, self.b64info.as_deref(), INFO_BYTES_MAX)?;
        let is_recoverable = value(overrides.force_recovery) != Some(false);
        let since = self.recover_since.as_ref().map(StreamPosition::position);
        Ok(Subscription {
            room,
            since: since.map(|at| at.map_or(Resume::Unknown, Resume::After)),
            expires_at,
            data: payload(self.data, self.b64data.as_deref(), bytes_max)?.map(Into::into),
            presence: JoinPresence {
                asks: false,
                push: value(overrides.force_push_join_leave),
                room_info: info.map(Into::into),
                is_hidden: value(overrides.presence) == Some(false),
                announce: value(overrides.join_leave),
            },
            is_recoverable,
            is_positioned: is_recoverable || value(overrides.force_positioning) != Some(false),
        })
    }
}

/// The parameters of `disconnect` beside its [`Target`].
#[derive(Debug, Default, Deserialize)]
pub(super) struct Disconnect {
    disconnect: Option<CodeAndReason>,
    whitelist: Option<Vec<String>>,
}

#[derive(Debug, Default, Deserialize)]
struct CodeAndReason {
    code: Option<u32>,
    reason: Option<String>,
}

impl Disconnect {
    /// Returns the sessions that stay.
    pub fn spared(&self) -> Result<Vec<SessionId>, ApiError> {
        let ids: Vec<_> = self
            .whitelist
            .iter()
            .flatten()
            .filter_map(|id| session_id(id))
            .collect();
        if ids.len() > SPARED_MAX {
            return Err(ApiError::LIMIT_EXCEEDED
                .because(format!("`whitelist` may have {SPARED_MAX} clients")));
        }
        Ok(ids)
    }

    /// Returns the end of the other sessions. Clients of every protocol learn from its code whether to connect again.
    pub fn close(&self) -> Result<CustomClose, ApiError> {
        let given_code = self
            .disconnect
            .as_ref()
            .and_then(|close| close.code)
            .filter(|code| *code != 0);
        let other_code = given_code.map_or(FORCE_DISCONNECT, |code| code.try_into().unwrap_or(0));
        let code = match other_code {
            3000..3500 => CloseCode::TryLater.number(),
            3500..4000 => CloseCode::Disconnected.number(),
            // The codes of applications have the same two halves in both protocols.
            4000..5000 => other_code,
            _ => return Err(ApiError::BAD_REQUEST.because("the code must be 3000 to 4999")),
        };
        let reason = self
            .disconnect
            .as_ref()
            .and_then(|close| close.reason.as_deref());
        let reason = given(reason)
            .or(given_code.map(|_| ""))
            .unwrap_or("force disconnect");
        if reason.len() > REASON_BYTES_MAX {
            return Err(ApiError::BAD_REQUEST
                .because(format!("the reason may have {REASON_BYTES_MAX} bytes")));
        }
        Ok(CustomClose {
            code,
            other_code,
            reason: reason.into(),
        })
    }
}

/// The parameters of `refresh` beside its [`Target`].
#[derive(Debug, Default, Deserialize)]
pub(super) struct Refresh<'a> {
    expired: Option<bool>,
    expire_at: Option<i64>,
    #[serde(borrow)]
    info: Option<&'a RawValue>,
}

impl Refresh<'_> {
    /// Returns what happens to the sessions, at the time `now_ms` since the Unix epoch.
    pub fn action(&self, now_ms: u64) -> Result<SessionAction, ApiError> {
        let expires_at = unix_ms(self.expire_at);
        if self.expired == Some(true) || expires_at.is_some_and(|at| at <= now_ms) {
            return Ok(SessionAction::Expire);
        }
        let info = payload(self.info, None, INFO_BYTES_MAX)?.map(Into::into);
        Ok(SessionAction::Renew { expires_at, info })
    }
}

/// The parameters of `history`.
#[derive(Debug, Default, Deserialize)]
pub(super) struct History {
    pub channel: Option<String>,
    /// 0 asks only for the top of the stream, and a negative number for all messages.
    pub limit: Option<i32>,
    pub since: Option<StreamPosition>,
    pub reverse: Option<bool>,
}

/// A position in a channel.
#[derive(Debug, Deserialize)]
pub(super) struct StreamPosition {
    offset: Option<u64>,
    epoch: Option<String>,
}

impl StreamPosition {
    /// Returns the epoch and the offset.
    pub fn given(&self) -> (&str, u64) {
        (
            self.epoch.as_deref().unwrap_or_default(),
            self.offset.unwrap_or_default(),
        )
    }

    /// Returns the position, or `None` if no node gave it out.
    pub fn position(&self) -> Option<Position> {
        let (epoch, offset) = self.given();
        position_of(epoch, offset)
    }
}

/// The parameters of `channels`.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Channels {
    pub pattern: Option<String>,
}

/// Returns a text unless it is empty, which means the same as absent.
pub(super) fn given(text: Option<&str>) -> Option<&str> {
    text.filter(|text| !text.is_empty())
}

fn known_method(name: &str) -> Option<&'static str> {
    METHODS.into_iter().find(|method| *method == name)
}

/// Reads an object. Without the check, serde would also take a list, as the values of the fields in their order.
fn object<'a, T: Deserialize<'a> + Default>(json: &'a [u8]) -> Result<T, NotJson> {
    match json.trim_ascii() {
        // PHP writes an empty object as a list.
        b"null" | b"[]" => Ok(T::default()),
        [b'{', ..] => Ok(serde_json::from_slice(json)?),
        _ => Err(NotJson::NoObject),
    }
}

/// Reads any JSON value, also `null`.
fn any_value<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<&'de RawValue>, D::Error> {
    <&RawValue>::deserialize(deserializer).map(Some)
}

/// Returns the JSON value that is `encoded` in base64, or else the `plain` one. It has at most `bytes_max` bytes.
fn payload<'a>(
    plain: Option<&'a RawValue>,
    encoded: Option<&str>,
    bytes_max: usize,
) -> Result<Option<Cow<'a, str>>, ApiError> {
    let binary = || ApiError::NOT_AVAILABLE.because("binary data is not supported, only JSON");
    let json = match (given(encoded), plain) {
        (Some(text), _) => {
            let bytes = STANDARD
                .decode(text.replace(['\r', '\n'], ""))
                .map_err(|_| ApiError::BAD_REQUEST)?;
            match check_body(std::str::from_utf8(&bytes).map_err(|_| binary())?) {
                Ok(json) => Cow::Owned(json.to_owned()),
                Err(BodyError::NotJson) => return Err(binary()),
                Err(error) => return Err(Rejection::from(error).into()),
            }
        }
        (None, Some(json)) => Cow::Borrowed(check_body(json.get()).map_err(Rejection::from)?),
        (None, None) => return Ok(None),
    };
    if json.len() > bytes_max {
        return Err(
            ApiError::LIMIT_EXCEEDED.because(format!("this JSON value may have {bytes_max} bytes"))
        );
    }
    Ok(Some(json))
}

/// Reads a client id. Each id has one text.
fn session_id(text: &str) -> Option<SessionId> {
    let id = SessionId(u64::from_str_radix(text, 16).ok()?);
    (id.to_string() == text).then_some(id)
}

/// Converts seconds since the Unix epoch to milliseconds. 0 and less mean never.
fn unix_ms(seconds: Option<i64>) -> Option<u64> {
    let seconds = u64::try_from(seconds?)
        .ok()
        .filter(|seconds| *seconds > 0)?;
    // Links refuse larger numbers.
    Some(seconds.saturating_mul(1000).min(OFFSET_END - 1))
}
