//! The messages of some rows, and what has become of each. No database and no clock.

use std::collections::BTreeMap;

use ringpost_base::error::ErrorCode;
use ringpost_protocol::api::order::{Item, parse, split};
use ringpost_protocol::api::{Fault, bad, body_bytes_max};
use ringpost_protocol::client::{Qos, Receipt, Recipient};

/// A round takes no further row once it has so many messages.
pub(super) const MESSAGES_MAX: usize = 1000;
/// A round takes no further row once its messages have so many bytes.
pub(super) const BYTES_MAX: usize = 4 * 1024 * 1024;

/// A row of `ringpost_outbox` or of `ringpost_outbox_waiting`.
#[derive(Debug)]
pub(super) struct OutboxRow {
    pub id: i64,
    /// A hash of its message. After a failover another row may have the id.
    pub fingerprint: i32,
    /// A body of `POST /v1/send`. `None` if it is too large to be read.
    pub body: Option<Vec<u8>>,
}

/// One message for one recipient.
#[derive(Debug)]
pub(super) struct RowMessage {
    pub row: i64,
    /// A body with only this message. `None` if its whole row is invalid.
    pub body: Option<String>,
    /// `room:NAME`, `inbox:USER` or `everyone`. `None` if the message is invalid.
    pub stream: Option<String>,
    pub status: Status,
}

/// What has become of a message in a round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Status {
    /// The round has not tried to send it.
    Untried,
    Sent,
    /// It has to be sent again, before the later messages of its stream.
    Retry(Fault),
    /// It can never be sent.
    Failed(Fault),
}

impl Status {
    /// Returns what a receipt means for its message.
    pub fn of(receipt: Receipt, qos: Qos) -> Self {
        let Receipt::Failed { code, message, .. } = receipt else {
            return Self::Sent;
        };
        match code {
            // A transient message waits for no user, and nobody would recognise its repeat.
            ErrorCode::Offline | ErrorCode::Unknown if qos == Qos::AtMostOnce => Self::Sent,
            _ if code.retry() => Self::Retry(Fault::new(code, message)),
            _ => Self::Failed(Fault::new(code, message)),
        }
    }

    /// Returns why the message was not sent, if it was tried or is invalid.
    pub fn fault(&self) -> Option<&Fault> {
        match self {
            Self::Untried | Self::Sent => None,
            Self::Retry(fault) | Self::Failed(fault) => Some(fault),
        }
    }
}

impl RowMessage {
    fn new(row: i64, body: String, message_bytes_max: usize) -> Self {
        let mut message = Self {
            row,
            body: Some(body),
            stream: None,
            status: Status::Untried,
        };
        match message
            .item(message_bytes_max)
            .map(|item| stream_name(&item.send.to))
        {
            Ok(stream) => message.stream = Some(stream),
            Err(fault) => message.status = Status::Failed(fault),
        }
        message
    }

    /// Parses the message.
    pub fn item(&self, message_bytes_max: usize) -> Result<Item<'_>, Fault> {
        let body = self.body.as_deref().unwrap_or_default();
        let item = parse(body.as_bytes(), message_bytes_max)?
            .into_items()
            .pop();
        let item = item.ok_or_else(|| bad("the body has no message"))?;
        item.map_err(|(_, fault)| fault)
    }
}

fn stream_name(to: &Recipient) -> String {
    match to {
        Recipient::Stream(stream) => stream.full_name(),
        Recipient::Everyone => "everyone".to_owned(),
    }
}

/// Rows whose messages are sent together, and settled by one statement.
#[derive(Debug, Default)]
pub(super) struct Round {
    /// The ids of the rows.
    pub rows: Vec<i64>,
    /// The [`OutboxRow::fingerprint`] of each.
    pub fingerprints: Vec<i32>,
    /// All their messages, in order.
    pub messages: Vec<RowMessage>,
}

impl Round {
    /// Takes whole rows from the start, until [`MESSAGES_MAX`] or [`BYTES_MAX`] is reached.
    pub fn new(rows: Vec<OutboxRow>, message_bytes_max: usize) -> Self {
        let (mut round, mut bytes) = (Self::default(), 0);
        for OutboxRow {
            id,
            fingerprint,
            body,
        } in rows
        {
            if round.messages.len() >= MESSAGES_MAX || bytes >= BYTES_MAX {
                break;
            }
            round.rows.push(id);
            round.fingerprints.push(fingerprint);
            let body = body.ok_or_else(|| {
                let reason = format!("a row may have {} bytes", body_bytes_max(message_bytes_max));
                Fault::new(ErrorCode::TooLarge, reason)
            });
            match body.and_then(|body| split(&body, message_bytes_max)) {
                Ok(bodies) => {
                    bytes += bodies.iter().map(String::len).sum::<usize>();
                    let message = |body| RowMessage::new(id, body, message_bytes_max);
                    round.messages.extend(bodies.into_iter().map(message));
                }
                Err(fault) => round.messages.push(RowMessage {
                    row: id,
                    body: None,
                    stream: None,
                    status: Status::Failed(fault),
                }),
            }
        }
        round
    }

    /// Returns the valid messages of each stream, in order.
    pub fn by_stream(&mut self) -> BTreeMap<String, Vec<&mut RowMessage>> {
        let mut streams = BTreeMap::<_, Vec<_>>::new();
        for message in &mut self.messages {
            if let Some(stream) = message.stream.clone() {
                streams.entry(stream).or_default().push(message);
            }
        }
        streams
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_for_many_users_end_a_round_by_their_messages_and_not_by_their_own_size() {
        for (users, text_bytes, taken) in [(1, 1, 10), (400, 1, 3), (50, 50_000, 2)] {
            let to = serde_json::json!({"users": vec!["bob"; users]});
            let body = serde_json::json!({"from": "a", "id": "1", "to": to, "body": "x".repeat(text_bytes)});
            let row = |id| OutboxRow {
                id,
                fingerprint: 0,
                body: Some(body.to_string().into()),
            };
            let round = Round::new((0..10).map(row).collect(), 65_536);
            assert_eq!(
                (round.rows.len(), round.messages.len()),
                (taken, taken * users)
            );
        }
    }

    #[test]
    fn only_a_stored_message_is_repeated_after_an_unknown_outcome() {
        let status = |code: ErrorCode, qos| Status::of(code.into(), qos);
        let retry = Status::Retry(ErrorCode::Unknown.into());
        assert_eq!(status(ErrorCode::Unknown, Qos::AtLeastOnce), retry);
        assert_eq!(status(ErrorCode::Unknown, Qos::AtMostOnce), Status::Sent);
        assert_eq!(status(ErrorCode::Offline, Qos::AtMostOnce), Status::Sent);
    }
}
