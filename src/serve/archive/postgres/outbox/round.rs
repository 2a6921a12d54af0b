//! A round of the outbox: the messages parsed from a batch of rows, and the status of each. This
//! module performs no I/O.

use std::collections::BTreeMap;

use ringpost_common::error::ErrorCode;
use ringpost_protocol::api::submission::{Item, parse, split};
use ringpost_protocol::api::{Fault, bad, body_bytes_max};
use ringpost_protocol::client::{Qos, Receipt, Recipient};

/// A round stops adding rows once it has this many messages.
pub(super) const MESSAGES_MAX: usize = 1000;
/// A round stops adding rows once its messages total this many bytes.
pub(super) const BYTES_MAX: usize = 4 * 1024 * 1024;

/// A row from `ringpost_outbox` or `ringpost_outbox_waiting`.
#[derive(Debug)]
pub(super) struct OutboxRow {
    pub id: i64,
    /// A hash of the row's message. After a database failover, a different row may have the same
    /// ID.
    pub fingerprint: i32,
    /// A `POST /v1/send` body, or `None` if it was too large to read.
    pub body: Option<Vec<u8>>,
}

/// A single message to a single recipient.
#[derive(Debug)]
pub(super) struct RowMessage {
    pub row: i64,
    /// A request body that contains only this message, or `None` if the whole row is invalid.
    pub body: Option<String>,
    /// `room:NAME`, `inbox:USER` or `everyone`. `None` if the message is invalid.
    pub stream: Option<String>,
    pub status: Status,
}

/// The outcome of a message in a round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Status {
    /// The round did not attempt to send it.
    Untried,
    Sent,
    /// It must be retried before any later message in its stream is sent.
    Retry(Fault),
    /// It can never be sent.
    Failed(Fault),
}

impl Status {
    /// Derives a message's status from its receipt.
    pub fn from_receipt(receipt: Receipt, qos: Qos) -> Self {
        let Receipt::Failed { code, message, .. } = receipt else {
            return Self::Sent;
        };
        match code {
            // A transient message is not held for offline users, and a retry could not be
            // deduplicated.
            ErrorCode::Offline | ErrorCode::Unknown if qos == Qos::AtMostOnce => Self::Sent,
            _ if code.retry() => Self::Retry(Fault::new(code, message)),
            _ => Self::Failed(Fault::new(code, message)),
        }
    }

    /// Returns the error if the message is invalid or an attempt to send it failed.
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
        let item = item.map_err(|(_, rejection)| rejection)?;
        if item.as_user {
            return Err(bad("the outbox does not support `as_user`"));
        }
        Ok(item)
    }
}

fn stream_name(to: &Recipient) -> String {
    match to {
        Recipient::Stream(stream) => stream.full_name(),
        Recipient::Everyone => "everyone".to_owned(),
    }
}

/// A batch of rows whose messages are sent together and settled by a single statement.
#[derive(Debug, Default)]
pub(super) struct Round {
    /// The row IDs.
    pub rows: Vec<i64>,
    /// The [`OutboxRow::fingerprint`] of each row.
    pub fingerprints: Vec<i32>,
    /// The messages from all rows, in order.
    pub messages: Vec<RowMessage>,
}

impl Round {
    /// Builds a round from a prefix of `rows`, stopping once [`MESSAGES_MAX`] or [`BYTES_MAX`] is
    /// reached. A row is never split across rounds.
    pub fn new(rows: Vec<OutboxRow>, message_bytes_max: usize) -> Self {
        let mut round = Self::default();
        let mut bytes = 0;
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
                let reason = format!(
                    "a row must not exceed {} bytes",
                    body_bytes_max(message_bytes_max)
                );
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

    /// Groups the valid messages by stream, preserving their order.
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
    fn limits_a_round_by_expanded_messages_not_row_size() {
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
    fn retries_only_stored_messages_after_an_unknown_outcome() {
        let status = |code: ErrorCode, qos| Status::from_receipt(code.into(), qos);
        let retry = Status::Retry(ErrorCode::Unknown.into());
        assert_eq!(status(ErrorCode::Unknown, Qos::AtLeastOnce), retry);
        assert_eq!(status(ErrorCode::Unknown, Qos::AtMostOnce), Status::Sent);
        assert_eq!(status(ErrorCode::Offline, Qos::AtMostOnce), Status::Sent);
    }
}
