//! Conversions for the session commands and session reports in `link.proto`.

use std::sync::Arc;

use ringpost_base::error::close_code_is_valid;
use ringpost_base::id::{RoomName, SessionId};
use ringpost_chat::Meta;

use super::field::{ensure, number, optional};
use super::proto::room_list;
use super::proto::session_command::{self, Action};
use super::{Wire, WireError, proto};
use crate::api::sessions::{
    CustomClose, ListedRoom, NamePattern, NodeReport, REASON_BYTES_MAX, RoomList, SPARED_MAX,
    Selection, SessionAction, SessionCommand, Subscription,
};
use crate::client::check_body;
use crate::client::presence::JoinPresence;

impl Wire for SessionCommand {
    type Proto = proto::SessionCommand;

    fn into_proto(self) -> Self::Proto {
        let sessions = self.sessions;
        proto::SessionCommand {
            user: sessions.user.map(Wire::into_proto),
            only: sessions.only.map(|session| session.0),
            spared: sessions.spared.iter().map(|session| session.0).collect(),
            started_by_ms: sessions.started_by_ms,
            action: Some(self.action.into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        ensure(proto.spared.len() <= SPARED_MAX, "list of spared sessions")?;
        let action = proto
            .action
            .ok_or(WireError::UnknownKind("session command"))?;
        Ok(Self {
            sessions: Selection {
                user: optional(proto.user)?,
                only: proto.only.map(SessionId),
                spared: proto.spared.into_iter().map(SessionId).collect(),
                started_by_ms: proto.started_by_ms.map(number).transpose()?,
            },
            action: Wire::from_proto(action)?,
        })
    }
}

impl Wire for SessionAction {
    type Proto = Action;

    fn into_proto(self) -> Self::Proto {
        match self {
            Self::Close(custom) => Action::Close(session_command::Close {
                custom: custom.map(Wire::into_proto),
            }),
            Self::Subscribe(terms) => Action::Subscribe(terms.into_proto()),
            Self::Unsubscribe { room, nonce } => {
                Action::Unsubscribe(session_command::Unsubscribe {
                    room: room.map(Wire::into_proto),
                    nonce,
                })
            }
            Self::Expire => Action::Expire(proto::Empty {}),
            Self::Renew { expires_at, info } => Action::Renew(session_command::Renew {
                expires_at_ms: expires_at,
                info: info.as_deref().map(Into::into),
            }),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(match proto {
            Action::Close(close) => Self::Close(optional(close.custom)?),
            Action::Subscribe(terms) => Self::Subscribe(Box::new(Wire::from_proto(terms)?)),
            Action::Unsubscribe(unsubscribe) => Self::Unsubscribe {
                room: optional(unsubscribe.room)?,
                nonce: unsubscribe.nonce,
            },
            Action::Expire(_) => Self::Expire,
            Action::Renew(renew) => Self::Renew {
                expires_at: renew.expires_at_ms.map(number).transpose()?,
                info: renew.info.map(info).transpose()?,
            },
        })
    }
}

impl Wire for CustomClose {
    type Proto = session_command::CustomClose;

    fn into_proto(self) -> Self::Proto {
        session_command::CustomClose {
            code: self.code.into(),
            other_code: self.other_code.into(),
            reason: self.reason.into(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let code = number(proto.code)?;
        let other_code = number(proto.other_code)?;
        ensure(
            close_code_is_valid(code) && close_code_is_valid(other_code),
            "close code",
        )?;
        ensure(proto.reason.len() <= REASON_BYTES_MAX, "close reason")?;
        Ok(Self {
            code,
            other_code,
            reason: proto.reason.into(),
        })
    }
}

impl Wire for Subscription {
    type Proto = session_command::Subscribe;

    fn into_proto(self) -> Self::Proto {
        session_command::Subscribe {
            room: self.room.into_proto(),
            since: self.since.map(Wire::into_proto),
            expires_at_ms: self.expires_at,
            data: self.data.map(Into::into),
            info: self.presence.room_info.as_deref().map(Into::into),
            is_hidden: self.presence.is_hidden,
            announce: self.presence.announce,
            push: self.presence.push,
            is_recoverable: self.is_recoverable,
            is_positioned: self.is_positioned,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            room: RoomName::from_proto(proto.room)?,
            since: optional(proto.since)?,
            expires_at: proto.expires_at_ms.map(number).transpose()?,
            data: proto.data.map(json).transpose()?,
            presence: JoinPresence {
                wants_join_leave: false,
                push: proto.push,
                room_info: proto.info.map(info).transpose()?,
                is_hidden: proto.is_hidden,
                announce: proto.announce,
            },
            is_recoverable: proto.is_recoverable,
            is_positioned: proto.is_positioned,
        })
    }
}

/// Reads a JSON value that clients get as it is.
fn json(text: String) -> Result<Box<str>, WireError> {
    ensure(check_body(&text).is_ok(), "JSON value")?;
    Ok(text.into())
}

/// Reads the `info` of a client, a JSON value that other clients see.
fn info(text: String) -> Result<Arc<str>, WireError> {
    ensure(text.len() <= Meta::TEXT_BYTES_MAX, "info")?;
    json(text).map(Into::into)
}

impl Wire for NamePattern {
    type Proto = String;

    fn into_proto(self) -> Self::Proto {
        self.as_str().to_owned()
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Self::new(&proto).map_err(|_| WireError::Invalid("pattern"))
    }
}

impl Wire for NodeReport {
    type Proto = proto::NodeReport;

    fn into_proto(self) -> Self::Proto {
        proto::NodeReport {
            version: self.version,
            uptime_ms: self.uptime_ms,
            sessions: self.sessions,
            users: self.users,
            rooms: self.rooms,
            subscriptions: self.subscriptions,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            version: proto.version,
            uptime_ms: number(proto.uptime_ms)?,
            sessions: number(proto.sessions)?,
            users: number(proto.users)?,
            rooms: number(proto.rooms)?,
            subscriptions: number(proto.subscriptions)?,
        })
    }
}

impl Wire for RoomList {
    type Proto = proto::RoomList;

    fn into_proto(self) -> Self::Proto {
        proto::RoomList {
            rooms: self.rooms.into_proto(),
            is_truncated: self.is_truncated,
            more: self.more,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            rooms: Vec::from_proto(proto.rooms)?,
            is_truncated: proto.is_truncated,
            more: proto.more,
        })
    }
}

impl Wire for ListedRoom {
    type Proto = room_list::Room;

    fn into_proto(self) -> Self::Proto {
        room_list::Room {
            name: self.room.into_proto(),
            sessions: self.sessions,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            room: RoomName::from_proto(proto.name)?,
            sessions: number(proto.sessions)?,
        })
    }
}
