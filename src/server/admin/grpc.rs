//! The gRPC API for backends (`Send` and `SendBatch`), and the standard gRPC health service.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::CONTENT_TYPE;
use ringpost_base::error::Rejection;
use ringpost_base::id::StreamKey;
use ringpost_protocol::api::body_bytes_max;
use ringpost_protocol::api::grpc::api_server::{self, Api, ApiServer};
use ringpost_protocol::api::grpc::{self as api, SendBatchRequest, SendBatchResponse, SendRequest};
use ringpost_protocol::api::submission::{Item, Rejected, check_count, push_for_users, too_large};
use ringpost_protocol::client::json::objects::millis_rounded_up;
use ringpost_protocol::client::{
    self, MentionList, Qos, REQUEST_ID_BYTES_MAX, Receipt, Recipient, SendKind, SendMeta, bad,
    check_body, check_qos, checked_room, checked_target, checked_user, is_request_id,
};
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::{Request, Response, Status};
use tonic_health::ServingStatus;
use tonic_health::pb::health_server;
use tonic_health::server::HealthReporter;
use tower_service::Service;

use super::Admin;
use super::request::trace_context;
use super::sending::IdAndReceipt;

/// Routes a gRPC request to the API service or the health service.
pub(super) type Services =
    Arc<dyn Fn(hyper::Request<axum::body::Body>) -> ResponseFuture + Send + Sync>;
type ResponseFuture = BoxFuture<hyper::Response<Body>, Infallible>;
type Reply<T> = Result<Response<T>, Status>;

/// Builds the gRPC services, and spawns the task that keeps the health status current.
pub(super) fn services(admin: &Arc<Admin>) -> Services {
    let bytes_max = body_bytes_max(admin.message_bytes_max);
    let api = ApiServer::new(ApiService(Arc::clone(admin))).max_decoding_message_size(bytes_max);
    let (reporter, health) = tonic_health::server::health_reporter();
    // Health requests are unauthenticated and contain only a service name, so keep the limit small.
    let health = health.max_decoding_message_size(1024);
    let reporting = report_health(Arc::clone(admin), reporter);
    admin.tasks.spawn_essential("gRPC health", reporting);
    let admin = Arc::clone(admin);
    Arc::new(
        move |request: hyper::Request<axum::body::Body>| -> ResponseFuture {
            let name = request.uri().path().split('/').nth(1);
            let rejected = match name.unwrap_or_default() {
                api_server::SERVICE_NAME => match admin.check_available() {
                    Ok(()) => return api.clone().call(request),
                    Err(fault) => Status::from(fault),
                },
                health_server::SERVICE_NAME => return health.clone().call(request),
                _ => Status::unimplemented("there is no such service"),
            };
            Box::pin(ready(Ok(rejected.into_http())))
        },
    )
}

/// Returns `true` if the request has a gRPC content type.
pub(super) fn is_grpc<B>(request: &hyper::Request<B>) -> bool {
    let kind = request.headers().get(CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Mirrors the node's readiness, as reported by `/readyz`, into the health service.
async fn report_health(admin: Arc<Admin>, reporter: HealthReporter) {
    let mut last_status = None;
    loop {
        let status = match admin.readiness.why_not_ready() {
            None => ServingStatus::Serving,
            Some(_) => ServingStatus::NotServing,
        };
        if last_status != Some(status) {
            for service in ["", api_server::SERVICE_NAME] {
                reporter.set_service_status(service, status).await;
            }
            last_status = Some(status);
        }
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

struct ApiService(Arc<Admin>);

#[tonic::async_trait]
impl Api for ApiService {
    async fn send(&self, request: Request<SendRequest>) -> Reply<api::Receipt> {
        let trace = trace_context(request.metadata().as_ref());
        let message = request.into_inner();
        let mut item = parse_message(&message, self.0.message_bytes_max);
        if item.is_ok() && recipient_list(&message).is_some() {
            let rejection = bad("`users` needs SendBatch, which returns a receipt for each user");
            item = Err((Some(message.id.clone()), rejection));
        }
        let sent = self.0.send_one(item, trace).await;
        Ok(Response::new(receipt_to_wire(sent)))
    }

    async fn send_batch(&self, request: Request<SendBatchRequest>) -> Reply<SendBatchResponse> {
        let trace = trace_context(request.metadata().as_ref());
        let messages = request.into_inner().messages;
        check_count(messages.len())?;
        let mut items = Vec::new();
        for message in &messages {
            let item = parse_message(message, self.0.message_bytes_max);
            match recipient_list(message) {
                None => items.push(item),
                Some(list) => {
                    let users = list.users.iter().map(|name| checked_user(name));
                    push_for_users(&mut items, &item, users)?;
                }
            }
        }
        check_count(items.len())?;
        let sent = self.0.send_all(items, trace).await;
        let receipts = sent.into_iter().map(receipt_to_wire).collect();
        Ok(Response::new(SendBatchResponse { receipts }))
    }
}

/// Returns the recipient list if the message is addressed to multiple users.
fn recipient_list(message: &SendRequest) -> Option<&api::Users> {
    match message.to.as_ref()?.to.as_ref()? {
        api::target::To::Users(users) => Some(users),
        _ => None,
    }
}

/// Validates a message. `bytes_max` limits its encoded size, not counting the recipient list.
///
/// If the message has a recipient list, the returned recipient is a placeholder that the caller
/// must replace.
fn parse_message(message: &SendRequest, bytes_max: usize) -> Result<Item<'_>, Rejected> {
    let id = Some(&message.id).filter(|id| is_request_id(id));
    let users_bytes = recipient_list(message).map_or(0, prost::Message::encoded_len);
    let item = if prost::Message::encoded_len(message) - users_bytes > bytes_max {
        Err(too_large(bytes_max))
    } else if id.is_some() {
        convert_message(message)
    } else {
        Err(bad(format!(
            "`id` must be 1 to {REQUEST_ID_BYTES_MAX} bytes"
        )))
    };
    item.map_err(|rejection| (id.cloned(), rejection))
}

fn convert_message(message: &SendRequest) -> Result<Item<'_>, Rejection> {
    let to = match message.to.as_ref().and_then(|target| target.to.as_ref()) {
        None => return Err(bad("`to` is missing")),
        Some(api::target::To::User(name)) => {
            Recipient::Stream(StreamKey::Inbox(checked_user(name)?))
        }
        Some(api::target::To::Room(name)) => {
            Recipient::Stream(StreamKey::Room(checked_room(name)?))
        }
        Some(api::target::To::Users(_)) => Recipient::from(&checked_user(&message.from)?),
        Some(api::target::To::Everyone(_)) => Recipient::Everyone,
    };
    let body = std::str::from_utf8(&message.body).map_err(|_| bad("the body is not UTF-8"))?;
    let qos = match api::Qos::try_from(message.qos) {
        Ok(api::Qos::AtMostOnce) => Qos::AtMostOnce,
        Ok(api::Qos::AtLeastOnce) => Qos::AtLeastOnce,
        Ok(api::Qos::Unspecified) => Qos::default_for(&to),
        Err(_) => return Err(bad(format!("unknown `qos`: {}", message.qos))),
    };
    check_qos(&to, qos, message.notify).map_err(bad)?;
    let from = checked_user(&message.from)?;
    let kind = send_kind(message)?;
    let body = match kind {
        SendKind::Delete { .. } | SendKind::Cancel { .. } if body.is_empty() => "null",
        SendKind::Delete { .. } | SendKind::Cancel { .. } => {
            return Err(bad("a delete or a cancel has no `body`"));
        }
        SendKind::Append { done: true, .. } if body.is_empty() => "\"\"",
        _ => check_body(body).map_err(|error| bad(error.to_string()))?,
    };
    let mentions = message.mentions.as_ref().map(|users| {
        let users = users.users.iter().map(|name| checked_user(name));
        MentionList::new(&users.collect::<Result<Vec<_>, _>>()?)
    });
    let mut send = client::SendRequest {
        id: message.id.as_str().into(),
        to,
        body: body.into(),
        qos,
        notify: message.notify,
        echo: true,
        meta: SendMeta {
            kind,
            mentions: mentions.transpose()?,
            is_silent: message.silent,
            ..SendMeta::default()
        },
    };
    send.prepare().map_err(bad)?;
    Ok(Item {
        from,
        send,
        as_user: false,
    })
}

/// Determines whether a request creates a message or changes an existing one.
fn send_kind(message: &SendRequest) -> Result<SendKind, Rejection> {
    use api::change::Type;
    if message.timeout_s.is_some() && !message.open {
        return Err(bad("`timeout_s` needs `open`"));
    }
    let timeout = message
        .timeout_s
        .map(|seconds| client::checked_timeout(seconds.into()))
        .transpose()?;
    let Some(change) = &message.change else {
        return Ok(if message.open {
            SendKind::Open(timeout.unwrap_or_default())
        } else {
            SendKind::Message
        });
    };
    let target = checked_target(&change.target)?;
    let author = (!change.author.is_empty()).then(|| checked_user(&change.author));
    match (
        change.r#type(),
        message.open,
        change.done,
        author.transpose()?,
    ) {
        (Type::Edit, false, false, None) => Ok(SendKind::Edit { target }),
        (Type::Delete, false, false, None) => Ok(SendKind::Delete { target }),
        (Type::Append, false, done, None) => Ok(SendKind::Append { target, done }),
        (Type::Cancel, false, false, author) => Ok(SendKind::Cancel { target, author }),
        (kind @ (Type::React | Type::Unreact), false, false, author) => Ok(SendKind::React {
            target,
            author,
            is_on: kind == Type::React,
        }),
        (Type::Unspecified, ..) => Err(bad("the `type` of the change is missing or unknown")),
        _ => Err(bad(
            "`open` is only for a new message, `done` for an append, and `author` for a cancel or \
             a reaction",
        )),
    }
}

/// Converts a receipt to protobuf. The ID can only be missing if the message was rejected.
fn receipt_to_wire((id, receipt): IdAndReceipt) -> api::Receipt {
    let with_status = |status: api::Status| api::Receipt {
        id: id.unwrap_or_default(),
        status: status.into(),
        ..Default::default()
    };
    match receipt {
        Receipt::Sent => with_status(api::Status::Sent),
        Receipt::Accepted { copies, duplicate } => api::Receipt {
            copies: copies.into(),
            duplicate,
            ..with_status(api::Status::Accepted)
        },
        Receipt::Failed {
            code,
            message,
            retry_after,
            state,
        } => api::Receipt {
            error: Some(api::Error {
                code: code.as_str().to_owned(),
                message: message.into(),
                retry: code.retry(),
                retry_after_ms: retry_after.map(millis_rounded_up),
                state: state
                    .map_or("", ringpost_base::error::MessageState::as_str)
                    .to_owned(),
            }),
            ..with_status(api::Status::Failed)
        },
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use ringpost_base::error::ErrorCode;

    use super::*;

    fn message() -> api::SendRequest {
        api::SendRequest {
            from: "shop".into(),
            to: Some(api::Target {
                to: Some(api::target::To::User("bob".into())),
            }),
            id: "o1".into(),
            body: Bytes::from_static(b"{ \"a\" : 1e400 }"),
            ..api::SendRequest::default()
        }
    }

    #[test]
    fn changes_parse_the_same_as_in_json() {
        use api::change::Type;
        for (kind, body, fields) in [
            (Type::Edit, "1", r#""type":"edit","body":1"#),
            (Type::Delete, "", r#""type":"delete""#),
            (Type::Append, r#""a""#, r#""type":"append","text":"a""#),
            (Type::Cancel, "", r#""type":"cancel""#),
        ] {
            let change = api::Change {
                r#type: kind.into(),
                target: "m".into(),
                ..api::Change::default()
            };
            let request = api::SendRequest {
                body: Bytes::from_static(body.as_bytes()),
                change: Some(change),
                ..message()
            };
            let json = format!(
                r#"{{"from":"shop","to":{{"user":"bob"}},"id":"o1","target":"m",{fields}}}"#
            );
            let item = ringpost_protocol::api::submission::Submission::One(Ok(parse_message(
                &request, 1000,
            )
            .unwrap()));
            assert_eq!(
                ringpost_protocol::api::submission::parse(json.as_bytes(), 1000),
                Ok(item)
            );
        }
    }

    fn rejected(change: impl FnOnce(&mut api::SendRequest)) -> (Option<String>, ErrorCode) {
        let mut message = message();
        change(&mut message);
        let (id, fault) = parse_message(&message, 1000).unwrap_err();
        (id, fault.code)
    }

    #[test]
    fn a_message_is_stored_unless_it_has_qos_0() {
        let message = message();
        let item = parse_message(&message, 1000).unwrap();
        assert_eq!(item.from.as_str(), "shop");
        assert_eq!(
            (item.send.to.key().map(StreamKey::as_str), &*item.send.id),
            (Some("bob"), "o1")
        );
        assert_eq!(item.send.body, "{ \"a\" : 1e400 }");
        assert_eq!((item.send.qos, item.send.notify), (Qos::AtLeastOnce, false));
        let transient = api::SendRequest {
            qos: api::Qos::AtMostOnce.into(),
            ..message
        };
        assert_eq!(
            parse_message(&transient, 1000).unwrap().send.qos,
            Qos::AtMostOnce
        );
    }

    #[test]
    fn errors_include_the_message_id() {
        use api::target::To;
        let bad = (Some("o1".to_owned()), ErrorCode::BadRequest);
        assert_eq!(rejected(|message| message.from = String::new()), bad);
        assert_eq!(rejected(|message| message.to = None), bad);
        assert_eq!(rejected(|message| message.qos = 7), bad);
        assert_eq!(
            rejected(|message| message.to = Some(api::Target { to: None })),
            bad
        );
        assert_eq!(rejected(|message| message.body = Bytes::new()), bad);
        assert_eq!(
            rejected(|message| message.body = Bytes::from_static(b"\xff")),
            bad
        );
        assert_eq!(
            rejected(|message| message.body = Bytes::from_static(b"1 2")),
            bad
        );
        let deep = "[".repeat(200) + &"]".repeat(200);
        assert_eq!(rejected(|message| message.body = deep.into()), bad);
        let transient_with_notify = |message: &mut api::SendRequest| {
            message.qos = api::Qos::AtMostOnce.into();
            message.notify = true;
        };
        assert_eq!(rejected(transient_with_notify), bad);
        let to = |to| {
            move |message: &mut api::SendRequest| message.to = Some(api::Target { to: Some(to) })
        };
        assert_eq!(rejected(to(To::Room("a\n".into()))), bad);
        let stored_for_everyone = |message: &mut api::SendRequest| {
            to(To::Everyone(api::Everyone {}))(message);
            message.qos = api::Qos::AtLeastOnce.into();
        };
        assert_eq!(rejected(stored_for_everyone), bad);
        let without_id = (None, ErrorCode::BadRequest);
        assert_eq!(rejected(|message| message.id = String::new()), without_id);
        assert_eq!(rejected(|message| message.id = "m".repeat(65)), without_id);
        let large = (Some("o1".to_owned()), ErrorCode::TooLarge);
        assert_eq!(
            rejected(|message| message.body = vec![b'1'; 1000].into()),
            large
        );
    }

    #[test]
    fn receipts_have_the_same_content_as_in_json() {
        let accepted = Receipt::Accepted {
            copies: 2,
            duplicate: true,
        };
        let wire = receipt_to_wire((Some("o1".to_owned()), accepted));
        assert_eq!(
            (wire.id.as_str(), wire.status()),
            ("o1", api::Status::Accepted)
        );
        assert_eq!((wire.copies, wire.duplicate, wire.error), (2, true, None));
        let wire = receipt_to_wire((None, ErrorCode::Offline.into()));
        assert_eq!((wire.id.as_str(), wire.status()), ("", api::Status::Failed));
        let error = wire.error.unwrap();
        assert_eq!((error.code.as_str(), error.retry), ("offline", true));
    }
}
