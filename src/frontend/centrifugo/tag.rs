//! The ids of requests, which say how to word their replies.

use std::borrow::Cow;

use crate::error::{ErrorCode, Refusal};
use crate::protocol::{Input, InvalidRequest};

/// The id of the request for a command. The node returns it with the reply, so no table of commands is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Tag {
    pub kind: Kind,
    /// The client's id of the command.
    pub id: u32,
}

/// The kinds of commands that one kind of the node's replies does not tell apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Kind {
    /// The join of the token's rooms, which is a part of `connect`.
    Connect = b'c',
    Subscribe = b'j',
    /// `publish`. Its tag begins the id of the message.
    Publish = b'm',
    PresenceStats = b's',
    History = b'h',
    /// The method `ringpost.read`, whose reply is a receipt like that of `publish`.
    Read = b'd',
    Refresh = b'r',
    /// A command that is refused with [`Rejected::Subscribed`].
    Subscribed = b'a',
    /// A command that is refused with [`Rejected::Unrecoverable`].
    Unrecoverable = b'u',
    /// A command that is refused with [`Rejected::UnknownChannel`].
    UnknownChannel = b'n',
    SubRefresh = b't',
    Other = b'o',
}

impl Tag {
    /// Reads what [`Self::append_to`] has written, up to a dot.
    pub fn parse(text: &str) -> Option<Self> {
        const KINDS: [Kind; 12] = [
            Kind::Connect,
            Kind::Subscribe,
            Kind::Publish,
            Kind::PresenceStats,
            Kind::History,
            Kind::Read,
            Kind::Refresh,
            Kind::Subscribed,
            Kind::Unrecoverable,
            Kind::UnknownChannel,
            Kind::SubRefresh,
            Kind::Other,
        ];
        let (letter, rest) = text.split_at_checked(1)?;
        let kind = KINDS
            .into_iter()
            .find(|kind| letter.as_bytes() == [*kind as u8])?;
        let id = rest.split('.').next()?.parse().ok()?;
        Some(Self { kind, id })
    }

    /// Writes the letter of the kind, and the id.
    pub fn append_to(self, text: &mut String) {
        text.push(char::from(self.kind as u8));
        text.push_str(itoa::Buffer::new().format(self.id));
    }
}

/// Returns the id of the request for the command `id`.
pub(super) fn tag(kind: Kind, id: u32) -> Cow<'static, str> {
    let mut text = String::new();
    Tag { kind, id }.append_to(&mut text);
    text.into()
}

/// Why a command does not become a request.
#[derive(Debug)]
pub(super) enum Rejected {
    /// It has an error that all protocols know.
    Refused(Refusal),
    /// The client is subscribed to the channel already.
    Subscribed,
    /// No node gave out the position.
    Unrecoverable,
    /// The rules do not list the namespace of the channel.
    UnknownChannel,
}

impl From<Refusal> for Rejected {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl Rejected {
    /// Returns the input for the command `id`. The session counts it, and answers it in its turn.
    pub fn input(self, id: u32) -> Input<'static> {
        let (kind, refusal) = match self {
            Self::Refused(refusal) => (Kind::Other, refusal),
            Self::Subscribed => (Kind::Subscribed, ErrorCode::BadRequest.into()),
            Self::UnknownChannel => (Kind::UnknownChannel, ErrorCode::BadRequest.into()),
            Self::Unrecoverable => (Kind::Unrecoverable, ErrorCode::BadRequest.into()),
        };
        let id = tag(kind, id).into_owned();
        Input::Invalid(InvalidRequest::new(Some(id), refusal))
    }
}

/// Returns the refusal of a command that is not well formed.
pub(super) fn bad(message: impl Into<Cow<'static, str>>) -> Refusal {
    Refusal::new(ErrorCode::BadRequest, message)
}
