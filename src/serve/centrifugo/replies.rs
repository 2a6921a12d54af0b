//! Translates the session replies that do not affect the client's state.

use std::ops::RangeInclusive;

use ringpost_common::error::ErrorCode;
use ringpost_protocol::client::centrifugo::{error_number, proto};
use ringpost_protocol::client::json::conversations::RoomList;
use ringpost_protocol::client::json::receipts::Success;
use ringpost_protocol::client::{Receipt, Reply};

use super::messages::{
    TOKEN_EXPIRED, data, failed, presence, presence_stats, rejected, reply_with, rpc_result,
    subscribed,
};
use super::pending::Method;

/// The error numbers that Centrifugo leaves to applications.
const APP_ERRORS: RangeInclusive<u32> = 400..=1999;

/// Builds the reply to the command `id`, which invoked `method`.
pub(super) fn translate(id: u32, method: &Method, reply: &Reply) -> proto::Reply {
    let empty = Some(proto::Empty {});
    match reply {
        Reply::Receipts { receipt, .. } => match (method, receipt) {
            (_, Receipt::Failed { code, message, .. }) => rejected(id, *code, message),
            (Method::Change, _) => rpc_result(id, &Success::try_from(receipt).ok()),
            _ => reply_with(id, |reply| reply.publish = empty),
        },
        Reply::Failed { rejection, .. } => match (method, rejection.code) {
            // Any other code means that the session rejected the command for exceeding the rate
            // limit.
            (Method::Invalid(error), ErrorCode::BadRequest) => error.reply(id),
            (_, code) => rejected(id, code, &rejection.message),
        },
        Reply::OverLimit { rejection, .. } => rejected(id, ErrorCode::TooLarge, &rejection.message),
        Reply::Disabled { rejection, .. } => {
            rejected(id, ErrorCode::Unsupported, &rejection.message)
        }
        Reply::CallFailed { error, .. } => {
            let rejection = &error.rejection;
            let own = error.app_code.as_ref().and_then(|code| code.parse().ok());
            let number = own.filter(|number| APP_ERRORS.contains(number));
            let number = number.unwrap_or_else(|| error_number(rejection.code));
            failed(id, number, &rejection.message, error.retry())
        }
        Reply::TokenExpired { rejection, .. } => {
            // After a failed `sub_refresh`, the SDKs fetch a new token only if the error is
            // temporary.
            let is_temporary = matches!(method, Method::SubRefresh);
            failed(id, TOKEN_EXPIRED, &rejection.message, is_temporary)
        }
        // Reached only if the join was rejected, or the client unsubscribed while it was pending.
        Reply::JoinedAll {
            rooms, token_data, ..
        } => match &rooms[0].outcome {
            Err(rejection) => rejected(id, rejection.code, &rejection.message),
            Ok(start) => {
                let result = proto::SubscribeResult {
                    data: token_data.as_deref().map_or_default(data),
                    ..subscribed(*start)
                };
                reply_with(id, |reply| reply.subscribe = Some(Box::new(result)))
            }
        },
        Reply::Left { .. } => reply_with(id, |reply| reply.unsubscribe = empty),
        Reply::Clients { clients, .. } => match method {
            Method::PresenceStats => presence_stats(id, clients),
            _ => presence(id, clients),
        },
        Reply::Rooms { page, .. } => rpc_result(id, &RoomList::from(page)),
        Reply::Result { body, .. } => reply_with(id, |reply| {
            reply.rpc = Some(proto::RpcResult { data: data(body) });
        }),
        Reply::Pong { .. } => reply_with(id, |reply| reply.ping = empty),
        Reply::History { .. } | Reply::Renewed { .. } => {
            unreachable!("stateful replies are handled by `Client`")
        }
        _ => unreachable!("no command produces this reply"),
    }
}
