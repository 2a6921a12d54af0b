//! Parses and validates Centrifugo commands.
//!
//! Parsing matches Centrifugo's: `null` is treated as absent, except in a JSON payload, and unknown
//! fields are ignored. A field that Centrifugo does define is never silently ignored. It is either
//! honored or rejected.

use std::borrow::Cow;
use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ringpost_base::util::raw_json::RawJson;
use ringpost_chat::{OFFSET_END, Position, Resume};
use ringpost_common::error::{CloseCode, Rejection};
use ringpost_common::id::{RoomName, SessionId};
use ringpost_messaging::auth::login::INFO_BYTES_MAX;
use ringpost_protocol::api::sessions::{
    CustomClose, REASON_BYTES_MAX, SPARED_MAX, Selection, SessionAction, Subscription,
};
use ringpost_protocol::client::centrifugo::parse_position;
use ringpost_protocol::client::presence::JoinPresence;
use ringpost_protocol::client::{
    BodyError, Byline, Qos, Recipient, SendMeta, SendRequest, Tags, check_body, checked_user,
    is_request_id,
};
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};

use super::error::ApiError;

/// Maximum number of commands in one request.
const COMMANDS_MAX: usize = 10_000;
/// Centrifugo's default code for a disconnect by a backend. Clients do not reconnect after it.
const FORCE_DISCONNECT: u16 = 3503;

/// All method names. The legacy form can also refer to the first [`NUMBERED_METHODS`] by index.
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

/// A request body could not be parsed, so none of its commands is executed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ParseError {
    #[error("invalid JSON for this method: {0}")]
    Syntax(#[from] serde_json::Error),
    #[error("a command must be a JSON object")]
    NotAnObject,
    #[error("each command in a batch must name exactly one method")]
    MultipleMethods,
    #[error("a request is limited to {COMMANDS_MAX} commands")]
    TooManyCommands,
}

/// The format of a request body, which is determined by the path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// The parameters of a single command for this method.
    Single(&'static str),
    /// A [`Batch`].
    Batch,
    /// One or more [`LegacyCommand`]s.
    Legacy,
}

impl Form {
    /// Returns the form for a path's last segment, or `None` if the method is unknown.
    pub fn of(segment: &str) -> Option<Self> {
        match segment {
            "" => Some(Self::Legacy),
            "batch" => Some(Self::Batch),
            name => known_method(name).map(Self::Single),
        }
    }
}

/// A command that has been deserialized, but whose values have not been validated yet.
#[derive(Debug)]
pub(super) enum Command<'a> {
    Publish(Box<Publish<'a>>),
    Broadcast(Box<Publish<'a>>),
    Subscribe(Box<Target>, Box<Subscribe<'a>>),
    Unsubscribe(Box<Target>, ChannelParams),
    Disconnect(Box<Target>, Disconnect),
    Refresh(Box<Target>, Refresh<'a>),
    Presence(ChannelParams),
    PresenceStats(ChannelParams),
    History(History),
    HistoryRemove(ChannelParams),
    Channels(Channels),
    Info,
    /// A command that failed during parsing, for example because its method is unsupported.
    Rejected(ApiError),
}

impl<'a> Command<'a> {
    /// Parses the parameters for `method`.
    pub fn parse(method: &str, json: &'a [u8]) -> Result<Self, ParseError> {
        Ok(match method {
            "publish" => Self::Publish(parse_object(json)?),
            "broadcast" => Self::Broadcast(parse_object(json)?),
            "subscribe" => Self::Subscribe(parse_object(json)?, parse_object(json)?),
            "unsubscribe" => Self::Unsubscribe(parse_object(json)?, parse_object(json)?),
            "disconnect" => Self::Disconnect(parse_object(json)?, parse_object(json)?),
            "refresh" => Self::Refresh(parse_object(json)?, parse_object(json)?),
            "presence" => Self::Presence(parse_object(json)?),
            "presence_stats" => Self::PresenceStats(parse_object(json)?),
            "history" => Self::History(parse_object(json)?),
            "history_remove" => Self::HistoryRemove(parse_object(json)?),
            "channels" => Self::Channels(parse_object(json)?),
            "info" => parse_object::<IgnoredAny>(json).map(|_| Self::Info)?,
            // `rpc` invokes server extensions, and Ringpost has none.
            name if name == "rpc" || known_method(name).is_none() => {
                Self::Rejected(ApiError::NOT_FOUND)
            }
            _ => Self::Rejected(
                ApiError::NOT_AVAILABLE.because("maps and shared polls are not supported"),
            ),
        })
    }

    /// Returns `true` for read-only commands whose results can be large.
    pub fn is_query(&self) -> bool {
        matches!(
            self,
            Self::Presence(_) | Self::History(_) | Self::Channels(_) | Self::Info
        )
    }
}

/// Several commands sent in one request.
#[derive(Debug)]
pub(super) struct Batch<'a> {
    /// Each command, paired with its method name.
    pub commands: Vec<(&'static str, Command<'a>)>,
    /// Whether the commands may run concurrently.
    pub is_parallel: bool,
}

impl<'a> Batch<'a> {
    /// Parses the body of `/api/batch`.
    pub fn parse(json: &'a [u8]) -> Result<Self, ParseError> {
        #[derive(Default, Deserialize)]
        struct Fields<'a> {
            #[serde(borrow)]
            commands: Option<Vec<RawJson<'a>>>,
            parallel: Option<bool>,
        }

        let fields: Fields<'_> = parse_object(json)?;
        let commands = fields.commands.unwrap_or_default();
        if commands.len() > COMMANDS_MAX {
            return Err(ParseError::TooManyCommands);
        }
        Ok(Self {
            commands: commands
                .into_iter()
                .map(Self::command)
                .collect::<Result<_, _>>()?,
            is_parallel: fields.parallel == Some(true),
        })
    }

    fn command(json: RawJson<'a>) -> Result<(&'static str, Command<'a>), ParseError> {
        let fields: Option<BTreeMap<String, Option<RawJson<'_>>>> =
            serde_json::from_str(json.get())?;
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
            (Some(_), Some(_)) => Err(ParseError::MultipleMethods),
        }
    }
}

/// A command in the format used by Centrifugo 4 and earlier: `{"method":…,"params":…}`.
#[derive(Debug)]
pub(super) struct LegacyCommand<'a> {
    /// An ID chosen by the caller and echoed in the response, or 0 if absent.
    pub id: u32,
    pub command: Command<'a>,
}

impl<'a> LegacyCommand<'a> {
    /// Parses the body of `/api`, which contains at least one command, usually one per line.
    pub fn parse_all(json: &'a [u8]) -> Result<Vec<Self>, ParseError> {
        let values = serde_json::Deserializer::from_slice(json).into_iter::<RawJson<'_>>();
        let commands = values
            .take(COMMANDS_MAX + 1)
            .map(|value| Self::parse(value?))
            .collect::<Result<Vec<_>, _>>()?;
        match commands.len() {
            0 => Err(ParseError::NotAnObject),
            1..=COMMANDS_MAX => Ok(commands),
            _ => Err(ParseError::TooManyCommands),
        }
    }

    fn parse(json: RawJson<'a>) -> Result<Self, ParseError> {
        #[derive(Default, Deserialize)]
        struct Fields<'a> {
            id: Option<u32>,
            #[serde(borrow)]
            method: Option<RawJson<'a>>,
            #[serde(borrow)]
            params: Option<RawJson<'a>>,
        }

        let fields: Fields<'_> = parse_object(json.get().as_bytes())?;
        let method = fields.method.map_or("0", RawJson::get);
        let method = match method.parse::<usize>() {
            Ok(number) => METHODS[..NUMBERED_METHODS]
                .get(number)
                .map_or_else(String::new, ToString::to_string),
            Err(_) => serde_json::from_str::<String>(method)?.to_ascii_lowercase(),
        };
        let command = Command::parse(&method, fields.params.map_or("{}", RawJson::get).as_bytes());
        Ok(Self {
            id: fields.id.unwrap_or_default(),
            command: command.unwrap_or(Command::Rejected(ApiError::BAD_REQUEST)),
        })
    }
}

/// Parameters for `publish` (which uses `channel`) and `broadcast` (which uses `channels`).
///
/// `delta` is not read, because it only permits delta compression. Clients always receive the full
/// payload, as they would in a Centrifugo namespace that has deltas disabled.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Publish<'a> {
    pub channel: Option<String>,
    pub channels: Option<Vec<String>>,
    #[serde(borrow, default, deserialize_with = "any_value")]
    data: Option<RawJson<'a>>,
    b64data: Option<String>,
    skip_history: Option<bool>,
    tags: Option<BTreeMap<String, String>>,
    idempotency_key: Option<String>,
    version: Option<u64>,
    version_epoch: Option<String>,
}

impl<'a> Publish<'a> {
    /// Builds the message, with a body of at most `bytes_max` bytes. The recipient is a placeholder
    /// that the caller must replace.
    pub fn message(&self, bytes_max: usize) -> Result<SendRequest<'a>, ApiError> {
        if self.version.unwrap_or_default() != 0
            || non_empty(self.version_epoch.as_deref()).is_some()
        {
            return Err(ApiError::NOT_AVAILABLE.because("publication versions are not supported"));
        }
        let body = payload(self.data, self.b64data.as_deref(), bytes_max)?;
        let id = match non_empty(self.idempotency_key.as_deref()) {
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

/// Parameters for methods that take only a channel.
#[derive(Debug, Default, Deserialize)]
pub(super) struct ChannelParams {
    pub channel: Option<String>,
}

/// The parameters that select which sessions a command applies to.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Target {
    user: Option<String>,
    client: Option<String>,
    /// Ringpost uses one ID as both the client ID and the session ID.
    session: Option<String>,
    label_filter: Option<IgnoredAny>,
    all_users: Option<bool>,
}

impl Target {
    /// Returns the selected sessions, or `None` if the IDs cannot match any session. An empty
    /// `user` selects anonymous clients.
    pub fn selection(&self) -> Result<Option<Selection>, ApiError> {
        let user = non_empty(self.user.as_deref())
            .map(checked_user)
            .transpose()?;
        if self.label_filter.is_some() || user.is_none() && self.all_users == Some(true) {
            return Err(
                ApiError::NOT_AVAILABLE.because("`label_filter` and `all_users` are not supported")
            );
        }
        let mut selection = Selection::of(user);
        for text in [&self.client, &self.session]
            .into_iter()
            .filter_map(|id| non_empty(id.as_deref()))
        {
            match SessionId::parse(text) {
                Some(id) if selection.includes(id) => selection.only = Some(id),
                _ => return Ok(None),
            }
        }
        Ok(Some(selection))
    }
}

/// Parameters for `subscribe`, in addition to its [`Target`].
#[derive(Debug, Default, Deserialize)]
pub(super) struct Subscribe<'a> {
    pub channel: Option<String>,
    expire_at: Option<i64>,
    #[serde(borrow)]
    info: Option<RawJson<'a>>,
    b64info: Option<String>,
    #[serde(borrow)]
    data: Option<RawJson<'a>>,
    b64data: Option<String>,
    recover_since: Option<StreamPosition>,
    #[serde(rename = "override")]
    overrides: Option<Overrides>,
}

/// Per-subscription overrides of the channel's options.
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
    /// Returns `true` if the command requests anything beyond a plain subscription.
    pub fn has_options(&self) -> bool {
        let mut encoded = [&self.b64info, &self.b64data].into_iter();
        encoded.any(|text| non_empty(text.as_deref()).is_some())
            || self.info.or(self.data).is_some()
            || unix_ms(self.expire_at).is_some()
            || self.recover_since.is_some()
            || self.overrides.is_some()
    }

    /// Builds the subscription to `room`. `now_ms` is the current Unix time, and `bytes_max` limits
    /// the size of `data`.
    pub fn subscription(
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
                wants_join_leave: false,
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

/// Parameters for `disconnect`, in addition to its [`Target`].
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
    /// Returns the sessions in `whitelist`, which stay connected.
    pub fn spared(&self) -> Result<Vec<SessionId>, ApiError> {
        let ids: Vec<_> = self
            .whitelist
            .iter()
            .flatten()
            .filter_map(|id| SessionId::parse(id))
            .collect();
        if ids.len() > SPARED_MAX {
            return Err(ApiError::LIMIT_EXCEEDED
                .because(format!("`whitelist` is limited to {SPARED_MAX} clients")));
        }
        Ok(ids)
    }

    /// Returns the close code and reason. The code is translated so that it tells both Ringpost and
    /// Centrifugo clients whether to reconnect.
    pub fn close(&self) -> Result<CustomClose, ApiError> {
        let requested = self.disconnect.as_ref();
        let custom_code = requested
            .and_then(|close| close.code)
            .filter(|code| *code != 0);
        let other_code = custom_code.map_or(FORCE_DISCONNECT, |code| code.try_into().unwrap_or(0));
        let code = match other_code {
            3000..3500 => CloseCode::TryLater.number(),
            3500..4000 => CloseCode::Disconnected.number(),
            // Both protocols split the application range into the same two halves: reconnect and
            // terminal.
            4000..5000 => other_code,
            _ => return Err(ApiError::BAD_REQUEST.because("the code must be 3000 to 4999")),
        };
        let reason = match non_empty(requested.and_then(|close| close.reason.as_deref())) {
            Some(reason) => reason,
            None if custom_code.is_some() => "",
            None => "force disconnect",
        };
        if reason.len() > REASON_BYTES_MAX {
            return Err(ApiError::BAD_REQUEST
                .because(format!("the reason is limited to {REASON_BYTES_MAX} bytes")));
        }
        Ok(CustomClose {
            code,
            other_code,
            reason: reason.into(),
        })
    }
}

/// Parameters for `refresh`, in addition to its [`Target`].
#[derive(Debug, Default, Deserialize)]
pub(super) struct Refresh<'a> {
    expired: Option<bool>,
    expire_at: Option<i64>,
    #[serde(borrow)]
    info: Option<RawJson<'a>>,
}

impl Refresh<'_> {
    /// Returns the action to apply to the sessions. `now_ms` is the current Unix time.
    pub fn action(&self, now_ms: u64) -> Result<SessionAction, ApiError> {
        let expires_at = unix_ms(self.expire_at);
        if self.expired == Some(true) || expires_at.is_some_and(|at| at <= now_ms) {
            return Ok(SessionAction::Expire);
        }
        let info = payload(self.info, None, INFO_BYTES_MAX)?.map(Into::into);
        Ok(SessionAction::Renew { expires_at, info })
    }
}

/// Parameters for `history`.
#[derive(Debug, Default, Deserialize)]
pub(super) struct History {
    pub channel: Option<String>,
    /// 0 returns only the stream's latest position, and a negative value returns all messages.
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
    /// Returns the raw epoch and offset, with defaults for missing fields.
    pub fn epoch_and_offset(&self) -> (&str, u64) {
        (
            self.epoch.as_deref().unwrap_or_default(),
            self.offset.unwrap_or_default(),
        )
    }

    /// Returns the position, or `None` if Ringpost could not have issued it.
    pub fn position(&self) -> Option<Position> {
        let (epoch, offset) = self.epoch_and_offset();
        parse_position(epoch, offset)
    }
}

/// Parameters for `channels`.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Channels {
    pub pattern: Option<String>,
}

/// Treats an empty string as absent, as Centrifugo does.
pub(super) fn non_empty(text: Option<&str>) -> Option<&str> {
    text.filter(|text| !text.is_empty())
}

fn known_method(name: &str) -> Option<&'static str> {
    METHODS.into_iter().find(|method| *method == name)
}

/// Deserializes a JSON object. The explicit check is needed because serde would also accept an
/// array of field values.
fn parse_object<'a, T: Deserialize<'a> + Default>(json: &'a [u8]) -> Result<T, ParseError> {
    match json.trim_ascii() {
        // PHP encodes an empty object as `[]`.
        b"null" | b"[]" => Ok(T::default()),
        [b'{', ..] => Ok(serde_json::from_slice(json)?),
        _ => Err(ParseError::NotAnObject),
    }
}

/// Deserializes any JSON value, preserving `null` instead of mapping it to `None`.
fn any_value<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<RawJson<'de>>, D::Error> {
    RawJson::deserialize(deserializer).map(Some)
}

/// Returns a JSON payload of at most `bytes_max` bytes. The base64 form in `encoded` takes
/// precedence over `plain`.
fn payload<'a>(
    plain: Option<RawJson<'a>>,
    encoded: Option<&str>,
    bytes_max: usize,
) -> Result<Option<Cow<'a, str>>, ApiError> {
    let binary = || ApiError::NOT_AVAILABLE.because("binary data is not supported, only JSON");
    let json = match (non_empty(encoded), plain) {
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
            ApiError::LIMIT_EXCEEDED.because(format!("the JSON value exceeds {bytes_max} bytes"))
        );
    }
    Ok(Some(json))
}

/// Converts a Unix time from seconds to milliseconds. Zero and negative values mean "never".
fn unix_ms(seconds: Option<i64>) -> Option<u64> {
    let seconds = u64::try_from(seconds?)
        .ok()
        .filter(|seconds| *seconds > 0)?;
    // Peers reject larger values.
    Some(seconds.saturating_mul(1000).min(OFFSET_END - 1))
}
