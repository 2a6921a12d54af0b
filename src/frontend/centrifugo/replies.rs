//! The answers to a client's commands.

use super::client::Phase;
use super::encoder::{Encoder, VERSION};
use super::history::AfterPage;
use super::messages::{
    ALREADY_SUBSCRIBED, TOKEN_EXPIRED, answer, data, failed, presence, presence_stats, refused,
    result, unrecoverable,
};
use super::proto;
use super::tag::{Kind, Tag};
use crate::error::{CloseCode, ErrorCode};
use crate::id::RoomName;
use crate::protocol::centrifugo::{UNKNOWN_CHANNEL, number_of};
use crate::protocol::json::conversations::RoomList;
use crate::protocol::json::objects::Status;
use crate::protocol::{Abort, Receipt, Reply};

impl Encoder<'_> {
    /// Answers the commands that a reply of the node is about.
    pub fn reply(&mut self, reply: &Reply) -> Result<(), Abort> {
        let tags = reply.ids().iter().filter_map(|id| Tag::parse(id));
        // Only receipts have several ids.
        let kind = match reply.ids() {
            [id] => Tag::parse(id).map(|tag| tag.kind),
            _ => None,
        };
        match (kind, reply) {
            (Some(Kind::Connect), _) => self.finish_connect(reply)?,
            (
                Some(Kind::Refresh),
                Reply::Renewed {
                    has_other_channels: true,
                    ..
                },
            ) => {
                // Only `connect` subscribes to the channels of a token.
                self.client.phase = Phase::Outdated;
                return Err(Abort {
                    code: CloseCode::TryLater,
                    reason: "the token names other channels",
                });
            }
            (Some(Kind::Refresh), Reply::TokenExpired { .. }) => {
                // After any error but a temporary one the libraries give up. After this end they get another token.
                return Err(Abort {
                    code: CloseCode::Unauthorized,
                    reason: "the token has expired",
                });
            }
            _ => {
                let format = self.client.format;
                let answers = format.encode(tags.filter_map(|tag| self.answer_to(tag, reply)));
                if !answers.is_empty() {
                    self.write(answers);
                }
            }
        }
        Ok(())
    }

    /// Returns the reply to a command, unless that needs a further request.
    fn answer_to(&mut self, Tag { kind, id }: Tag, reply: &Reply) -> Option<proto::Reply> {
        let reading = (kind == Kind::History).then(|| self.client.readings.take(id));
        let joining = (kind == Kind::Subscribe).then(|| self.client.take_joining(id));
        let is_joined = matches!(reply, Reply::JoinedAll { rooms, .. } if rooms[0].outcome.is_ok());
        if let (Some(Some((room, _))), false) = (&joining, is_joined) {
            // The session is still in the room if the client was told to subscribe again.
            self.client.leave(room.clone());
        }
        let empty = Some(proto::Empty {});
        Some(match reply {
            Reply::Receipts {
                receipt: Receipt::Failed { code, message, .. },
                ..
            } => refused(id, *code, message),
            Reply::Receipts { receipt, .. } if kind == Kind::Read => {
                result(id, &Status::from(receipt))
            }
            Reply::Receipts { .. } => answer(id, |it| it.publish = empty),
            Reply::Failed { refusal, .. } => match (kind, refusal.code) {
                (Kind::Subscribed, ErrorCode::BadRequest) => {
                    failed(id, ALREADY_SUBSCRIBED, "already subscribed", false)
                }
                (Kind::UnknownChannel, ErrorCode::BadRequest) => {
                    failed(id, UNKNOWN_CHANNEL, "unknown channel", false)
                }
                (Kind::Unrecoverable, ErrorCode::BadRequest) => unrecoverable(id),
                (_, code) => refused(id, code, &refusal.message),
            },
            Reply::OverLimit { refusal, .. } => refused(id, ErrorCode::TooLarge, &refusal.message),
            Reply::TurnedOff { refusal, .. } => {
                refused(id, ErrorCode::Unsupported, &refusal.message)
            }
            Reply::CallFailed { refusal, .. } => {
                let temporary = refusal.code.retry() && refusal.code != ErrorCode::Unknown;
                failed(id, number_of(refusal.code), &refusal.message, temporary)
            }
            // At a refresh the libraries get another token only after a temporary error.
            Reply::TokenExpired { refusal, .. } => failed(
                id,
                TOKEN_EXPIRED,
                &refusal.message,
                kind == Kind::SubRefresh,
            ),
            Reply::Joined { .. } => unreachable!("all joins of this protocol name a list"),
            Reply::JoinedAll {
                rooms,
                expires_at,
                token_data,
                missed,
                ..
            } => {
                let mut reply =
                    self.subscribed(id, (&rooms[0], missed), *expires_at, joining.flatten());
                if let Some((result, json)) = reply.subscribe.as_mut().zip(token_data.as_ref()) {
                    result.data = data(json);
                }
                reply
            }
            Reply::Left { .. } => answer(id, |it| it.unsubscribe = empty),
            Reply::Clients { clients, .. } if kind == Kind::PresenceStats => {
                presence_stats(id, clients)
            }
            Reply::Clients { clients, .. } => presence(id, clients),
            Reply::Rooms { page, .. } => result(id, &RoomList::from(page)),
            Reply::Presence { .. } | Reply::RoomPresence { .. } | Reply::Members { .. } => {
                unreachable!("this protocol does not ask for these")
            }
            Reply::History { stream, page, .. } => {
                match self.client.readings.on_page(reading??, stream, page) {
                    AfterPage::Reply(reply) => *reply,
                    AfterPage::Next(request) => {
                        self.client.own_requests.push_back(request);
                        return None;
                    }
                }
            }
            Reply::Result { body, .. } => answer(id, |it| {
                it.rpc = Some(proto::RpcResult { data: data(body) });
            }),
            Reply::Renewed {
                room, expires_at, ..
            } => self.renewed(Tag { kind, id }, room.as_ref(), *expires_at),
            Reply::Pong { .. } => answer(id, |it| it.ping = empty),
        })
    }

    /// Answers the refresh of the connection's token, or of that for a `room`.
    fn renewed(
        &mut self,
        Tag { kind, id }: Tag,
        room: Option<&RoomName>,
        expires_at: Option<u64>,
    ) -> proto::Reply {
        // A pending subscription may be newer than this reply. Its own reply has its expiry.
        if let Some(subscription) = room.and_then(|it| self.client.rooms.get_mut(it)) {
            subscription.expires_at = expires_at;
        }
        let ((expires, ttl), version) = (self.time_to_live(expires_at), VERSION.to_owned());
        answer(id, |it| match kind {
            Kind::SubRefresh => {
                it.sub_refresh = Some(proto::SubRefreshResult { expires, ttl });
            }
            _ => {
                it.refresh = Some(proto::RefreshResult {
                    client: self.client.id.to_string(),
                    version,
                    expires,
                    ttl,
                });
            }
        })
    }
}
