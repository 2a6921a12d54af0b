//! The JSON format of receipts, which is shared by the client protocol and the backend API.
//!
//! Doc comments on types that derive `ToSchema` are published in `docs/api/openapi.json`.

use ringpost_common::error::MessageState;
use serde::Serialize;
use utoipa::ToSchema;
use utoipa::openapi::schema::{ObjectBuilder, Type};

use super::objects::{ErrorFields, RoomEntry, StartFields};
use crate::client::reply::Receipt;

#[derive(Serialize, ToSchema)]
#[serde(untagged)]
pub enum AnyReceipt<'a> {
    Succeeded(SuccessReceipt<'a>),
    Failed(FailedReceipt<'a>),
}

impl<'a> AnyReceipt<'a> {
    /// Creates the JSON view of `receipt`. Only a rejected backend message can lack an ID.
    pub fn new(id: Option<&'a str>, receipt: &'a Receipt) -> Self {
        match Success::try_from(receipt) {
            Ok(success) => {
                let header = Header {
                    r#type: ReceiptTag::Receipt,
                    id: id.unwrap_or_default(),
                };
                Self::Succeeded(SuccessReceipt { header, success })
            }
            Err(error) => Self::Failed(FailedReceipt::new(id, error)),
        }
    }
}

/// The receipt for a message that was sent successfully.
#[derive(Serialize, ToSchema)]
#[schema(as = Receipt)]
pub struct SuccessReceipt<'a> {
    #[schema(inline)]
    #[serde(flatten)]
    header: Header<'a>,
    #[schema(inline)]
    #[serde(flatten)]
    success: Success,
}

#[derive(Serialize, ToSchema)]
struct Header<'a> {
    #[schema(inline)]
    r#type: ReceiptTag,
    /// The message ID.
    id: &'a str,
}

/// The fields of a successful receipt that Centrifugo clients also receive.
#[derive(Serialize, ToSchema)]
pub struct Success {
    /// `accepted` if the message was stored (`qos` 1), or `sent` if it was handed to at least one
    /// session (`qos` 0).
    #[schema(inline)]
    status: SuccessStatus,
    /// For `accepted`: the number of nodes that stored the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    replicas: Option<u8>,
    #[schema(schema_with = duplicate)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    duplicate: bool,
}

fn duplicate() -> ObjectBuilder {
    let description =
        "For `accepted`: present if the message was a duplicate, which is not delivered again.";
    ObjectBuilder::new()
        .schema_type(Type::Boolean)
        .enum_values(Some([true]))
        .description(Some(description))
}

impl<'a> TryFrom<&'a Receipt> for Success {
    type Error = ErrorFields<'a>;

    fn try_from(receipt: &'a Receipt) -> Result<Self, ErrorFields<'a>> {
        let (status, replicas, duplicate) = match *receipt {
            Receipt::Sent => (SuccessStatus::Sent, None, false),
            Receipt::Accepted {
                replicas,
                duplicate,
            } => (SuccessStatus::Accepted, Some(replicas), duplicate),
            Receipt::Failed {
                code,
                ref message,
                retry_after,
                state,
            } => {
                let mut error = ErrorFields::new(code, message).with_retry_after(retry_after);
                error.state = state.map(MessageState::as_str);
                return Err(error);
            }
        };
        Ok(Self {
            status,
            replicas,
            duplicate,
        })
    }
}

/// The receipt for a message that failed.
#[derive(Serialize, ToSchema)]
pub struct FailedReceipt<'a> {
    #[schema(inline)]
    r#type: ReceiptTag,
    /// The message ID. Absent if the message had no valid ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<&'a str>,
    #[schema(inline)]
    status: FailureStatus,
    /// The reason the message failed.
    error: ErrorFields<'a>,
}

impl<'a> FailedReceipt<'a> {
    pub(super) fn new(id: Option<&'a str>, error: ErrorFields<'a>) -> Self {
        Self {
            r#type: ReceiptTag::Receipt,
            id,
            status: FailureStatus::Failed,
            error,
        }
    }
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum ReceiptTag {
    Receipt,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum SuccessStatus {
    Accepted,
    Sent,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum FailureStatus {
    Failed,
}

/// The receipt for a successful `join`, `leave` or `auth` request.
#[derive(Serialize)]
#[serde(tag = "type", rename = "receipt")]
pub(super) struct SessionReceipt<'a> {
    pub id: &'a str,
    #[serde(flatten)]
    pub status: Status<'a>,
}

#[derive(Serialize)]
#[serde(tag = "status", rename_all = "snake_case")]
pub(super) enum Status<'a> {
    #[serde(rename = "accepted")]
    Renewed,
    Joined(StartFields),
    #[serde(rename = "joined")]
    JoinedAll {
        rooms: Vec<RoomEntry<'a>>,
    },
    Left,
}
