//! The API for backends over gRPC: the service, its health and its descriptors.

mod members;

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use tonic::codegen::BoxFuture;
use tonic::{Code, Request, Response, Status};
use tonic_health::ServingStatus;
use tonic_health::pb::health_server;
use tonic_health::server::HealthReporter;
use tonic_reflection::pb::{v1, v1alpha};
use tower_service::Service;

use super::api::{Outcome, trace_of};
use super::{Admin, Body};
use crate::api::api_server::{self, Api, ApiServer};
use crate::api::{
    self, DisconnectRequest, DisconnectResponse, GetMessagesRequest, SendBatchRequest,
    SendBatchResponse, SendRequest,
};
use crate::error::ErrorCode;
use crate::id::{StreamKey, UserId};
use crate::protocol::api::order::{Item, Refused, check_count, push_for_users, too_large};
use crate::protocol::api::route::{ROOM_USERS_MAX, position};
use crate::protocol::api::user::{IdempotencyKey, Removal, UserSession};
use crate::protocol::api::{Fault, bad, body_bytes_max, room_name, user_id};
use crate::protocol::json::objects::millis_rounded_up;
use crate::protocol::{
    self, PAGE_MESSAGES_MAX, Page, Qos, REQUEST_ID_BYTES_MAX, Receipt, Recipient, SendKind,
    SendMeta, StoredMessage, check_body, check_promise, checked_target, is_request_id,
};
use crate::store::{MessageState, Position};

/// Answers a gRPC call of any service: the API, health or reflection.
pub(super) type Services = Arc<dyn Fn(hyper::Request<Incoming>) -> Answer + Send + Sync>;
type Answer = BoxFuture<hyper::Response<Body>, Infallible>;
type Reply<T> = Result<Response<T>, Status>;

/// The services of a node, whose health is kept up to date from now on.
pub(super) fn services(admin: &Arc<Admin>) -> Services {
    let bytes_max = body_bytes_max(admin.message_bytes_max);
    let api = ApiServer::new(ApiService(Arc::clone(admin))).max_decoding_message_size(bytes_max);
    let (reporter, health) = tonic_health::server::health_reporter();
    // A request has the name of a service, and needs no key.
    let health = health.max_decoding_message_size(1024);
    let reporting = report_health(Arc::clone(admin), reporter);
    admin.tasks.spawn_essential("gRPC health", reporting);
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(api::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    // Older tools support only the alpha version.
    let (new, old) = (reflection().build_v1(), reflection().build_v1alpha());
    let new = new.expect("the descriptors are of this very build");
    let old = old.expect("the descriptors are of this very build");
    let admin = Arc::clone(admin);
    Arc::new(move |request: hyper::Request<Incoming>| -> Answer {
        let name = request.uri().path().split('/').nth(1);
        let refused = match name.unwrap_or_default() {
            api_server::SERVICE_NAME => match admin.has_cluster() {
                Ok(()) => return api.clone().call(request),
                Err(fault) => Status::from(fault),
            },
            health_server::SERVICE_NAME => return health.clone().call(request),
            v1::server_reflection_server::SERVICE_NAME => return new.clone().call(request),
            v1alpha::server_reflection_server::SERVICE_NAME => return old.clone().call(request),
            _ => Status::unimplemented("there is no such service"),
        };
        Box::pin(ready(Ok(refused.into_http())))
    })
}

/// Returns whether the content type of a request is that of gRPC.
pub(super) fn is_grpc<B>(request: &hyper::Request<B>) -> bool {
    let kind = request.headers().get(CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Returns the answer to a call without a valid API key.
pub(super) fn unauthorized() -> hyper::Response<Body> {
    let message = "a key of --api-keys-file is needed, as metadata authorization: Bearer KEY";
    Status::unauthenticated(message).into_http()
}

/// Reports the node as healthy while it is ready, like `/readyz`.
async fn report_health(admin: Arc<Admin>, reporter: HealthReporter) {
    let mut told = None;
    loop {
        let status = match admin.readiness.why_not_ready() {
            None => ServingStatus::Serving,
            Some(_) => ServingStatus::NotServing,
        };
        if told != Some(status) {
            for service in ["", api_server::SERVICE_NAME] {
                reporter.set_service_status(service, status).await;
            }
            told = Some(status);
        }
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

struct ApiService(Arc<Admin>);

#[tonic::async_trait]
impl Api for ApiService {
    async fn send(&self, request: Request<SendRequest>) -> Reply<api::Receipt> {
        let trace = trace_of(request.metadata().as_ref());
        let message = request.into_inner();
        let mut item = item_of(&message, self.0.message_bytes_max);
        if item.is_ok() && users_of(&message).is_some() {
            let fault = bad("`users` needs SendBatch, which returns a receipt for each user");
            item = Err((Some(message.id.clone()), fault));
        }
        let sent = self.0.send_one(item, trace).await;
        Ok(Response::new(receipt_to_wire(sent)))
    }

    async fn send_batch(&self, request: Request<SendBatchRequest>) -> Reply<SendBatchResponse> {
        let trace = trace_of(request.metadata().as_ref());
        let messages = request.into_inner().messages;
        check_count(messages.len())?;
        let mut items = Vec::new();
        for message in &messages {
            let item = item_of(message, self.0.message_bytes_max);
            match users_of(message) {
                None => items.push(item),
                Some(list) => {
                    let users = list.users.iter().map(|name| user_id(name));
                    push_for_users(&mut items, &item, users)?;
                }
            }
        }
        check_count(items.len())?;
        let sent = self.0.send_all(items, trace).await.into_iter();
        let receipts = sent.map(receipt_to_wire).collect();
        Ok(Response::new(SendBatchResponse { receipts }))
    }

    async fn get_user(&self, request: Request<api::GetUserRequest>) -> Reply<api::User> {
        let user = user_id(&request.into_inner().user)?;
        let known = self.0.service.user(&user).await.map_err(Fault::from)?;
        let session = |session: UserSession| api::Session {
            node: session.node.to_string(),
            session: session.session.to_string(),
            since_ms: session.since_ms,
        };
        Ok(Response::new(api::User {
            user: user.to_string(),
            online: !known.sessions.is_empty(),
            sessions: known.sessions.into_iter().map(session).collect(),
        }))
    }

    /// Returns a page of the users in a room. Without a `limit` the page has the maximum size.
    async fn get_room(&self, request: Request<api::GetRoomRequest>) -> Reply<api::Room> {
        let request = request.into_inner();
        let room = room_name(&request.room)?;
        let after = (!request.after.is_empty()).then(|| user_id(&request.after));
        let limit = match request.limit {
            0 => ROOM_USERS_MAX,
            limit @ 1..=ROOM_USERS_MAX => limit,
            _ => return Err(bad(format!("`limit` must be at most {ROOM_USERS_MAX}")).into()),
        };
        let after = after.transpose()?;
        let page = self.0.service.room(&room, after.as_ref(), limit).await;
        let page = page.map_err(Fault::from)?;
        let next = page.users.last().filter(|_| page.more);
        Ok(Response::new(api::Room {
            room: room.to_string(),
            count: page.count,
            users: page.users.iter().map(UserId::to_string).collect(),
            next: next.map(UserId::to_string).unwrap_or_default(),
        }))
    }

    async fn get_messages(&self, request: Request<GetMessagesRequest>) -> Reply<api::Messages> {
        use api::get_messages_request::{At, Stream};
        let request = request.into_inner();
        let stream = match &request.stream {
            None => return Err(bad("`inbox` or `room` is missing").into()),
            Some(Stream::Inbox(user)) => StreamKey::Inbox(user_id(user)?),
            Some(Stream::Room(room)) => StreamKey::Room(room_name(room)?),
        };
        let mut page = Page::default();
        if let Some(At::Before(at) | At::Since(at)) = &request.at {
            let resume = position(&at.epoch, at.offset);
            page.at = resume.ok_or_else(|| bad("invalid position"))?.position();
            page.is_latest = matches!(request.at, Some(At::Before(_)));
        }
        page.limit = request.limit.unwrap_or(page.limit);
        if page.limit > PAGE_MESSAGES_MAX {
            return Err(bad(format!("`limit` must be at most {PAGE_MESSAGES_MAX}")).into());
        }
        let page = self.0.service.messages(&stream, page).await;
        let page = page.map_err(Fault::from)?;
        Ok(Response::new(api::Messages {
            messages: page.messages.iter().map(message_to_wire).collect(),
            more: page.more,
            position: Some(position_to_wire(page.position)),
            recovered: page.recovered,
            top: Some(position_to_wire(page.top)),
        }))
    }

    async fn disconnect(&self, request: Request<DisconnectRequest>) -> Reply<DisconnectResponse> {
        let user = request.into_inner().user;
        let closed = self.0.disconnect(&user_id(&user)?).await?;
        Ok(Response::new(DisconnectResponse { user, closed }))
    }

    async fn update_members(
        &self,
        request: Request<api::UpdateMembersRequest>,
    ) -> Reply<api::UpdateMembersResponse> {
        let request = request.into_inner();
        let (room, update) = (room_name(&request.room)?, members::update_of(&request)?);
        let count = self.0.service.update_members(&room, update).await;
        let count = count.map_err(Fault::from)?;
        Ok(Response::new(api::UpdateMembersResponse { count }))
    }

    async fn get_members(&self, request: Request<api::GetMembersRequest>) -> Reply<api::Members> {
        let request = request.into_inner();
        let (room, query) = (room_name(&request.room)?, members::members_of(&request)?);
        let page = self.0.service.members(&room, query).await;
        Ok(Response::new(members::members_to_wire(
            &page.map_err(Fault::from)?,
        )))
    }

    async fn get_user_rooms(
        &self,
        request: Request<api::GetUserRoomsRequest>,
    ) -> Reply<api::UserRooms> {
        let request = request.into_inner();
        let (user, query) = (user_id(&request.user)?, members::rooms_of(&request)?);
        let page = self.0.service.conversations(&user, query).await;
        Ok(Response::new(members::rooms_to_wire(
            &page.map_err(Fault::from)?,
        )))
    }

    async fn erase_room(
        &self,
        request: Request<api::EraseRoomRequest>,
    ) -> Reply<api::RemoveResponse> {
        let request = request.into_inner();
        let (room, key) = (room_name(&request.room)?, key_of(&request.idempotency_key)?);
        let removed = self
            .0
            .service
            .erase_room(&room, key.as_ref())
            .await
            .map_err(Fault::from)?;
        Ok(Response::new(api::RemoveResponse { removed }))
    }

    async fn erase_user(
        &self,
        request: Request<api::EraseUserRequest>,
    ) -> Reply<api::RemoveResponse> {
        let request = request.into_inner();
        let (user, key) = (user_id(&request.user)?, key_of(&request.idempotency_key)?);
        let removed = self
            .0
            .service
            .erase_user(&user, key.as_ref())
            .await
            .map_err(Fault::from)?;
        Ok(Response::new(api::RemoveResponse { removed }))
    }

    async fn compact(&self, _: Request<api::CompactRequest>) -> Reply<api::CompactResponse> {
        let nodes = self.0.compact().await?;
        Ok(Response::new(api::CompactResponse { nodes }))
    }

    async fn remove(&self, request: Request<api::RemoveRequest>) -> Reply<api::RemoveResponse> {
        use api::remove_request::What;
        let request = request.into_inner();
        let key = key_of(&request.idempotency_key)?;
        let removal = match &request.what {
            None => return Err(bad("`what` is missing").into()),
            Some(What::Inbox(user)) => Removal::AllIn(StreamKey::Inbox(user_id(user)?)),
            Some(What::Room(room)) => Removal::AllIn(StreamKey::Room(room_name(room)?)),
            Some(What::SentBy(user)) => Removal::SentBy(user_id(user)?),
        };
        let removed = self.0.remove(&removal, key.as_ref()).await?;
        Ok(Response::new(api::RemoveResponse { removed }))
    }
}

/// Checks the field `idempotency_key`, which is empty if the call has none.
fn key_of(field: &str) -> Result<Option<IdempotencyKey>, Fault> {
    (!field.is_empty())
        .then(|| IdempotencyKey::new(field))
        .transpose()
}

/// Returns the recipients of a message to several users.
fn users_of(message: &SendRequest) -> Option<&api::Users> {
    match message.to.as_ref()?.to.as_ref()? {
        api::target::To::Users(users) => Some(users),
        _ => None,
    }
}

/// Checks a message. `bytes_max` bounds its encoded size without a list of users. With such a list, the recipient is a
/// placeholder that the caller must replace.
fn item_of(message: &SendRequest, bytes_max: usize) -> Result<Item<'_>, Refused> {
    let id = Some(&message.id).filter(|id| is_request_id(id));
    let users_bytes = users_of(message).map_or(0, prost::Message::encoded_len);
    let item = if prost::Message::encoded_len(message) - users_bytes > bytes_max {
        Err(too_large(bytes_max))
    } else if id.is_some() {
        checked(message)
    } else {
        Err(bad(format!(
            "`id` must be 1 to {REQUEST_ID_BYTES_MAX} bytes"
        )))
    };
    item.map_err(|fault| (id.cloned(), fault))
}

fn checked(message: &SendRequest) -> Result<Item<'_>, Fault> {
    let to = match message.to.as_ref().and_then(|target| target.to.as_ref()) {
        None => return Err(bad("`to` is missing")),
        Some(api::target::To::User(name)) => Recipient::Stream(StreamKey::Inbox(user_id(name)?)),
        Some(api::target::To::Room(name)) => Recipient::Stream(StreamKey::Room(room_name(name)?)),
        Some(api::target::To::Users(_)) => Recipient::from(&user_id(&message.from)?),
        Some(api::target::To::Everyone(_)) => Recipient::Everyone,
    };
    let body = std::str::from_utf8(&message.body);
    let body = body.map_err(|_| bad("the body is not UTF-8"))?;
    let qos = match api::Qos::try_from(message.qos) {
        Ok(api::Qos::AtMostOnce) => Qos::AtMostOnce,
        Ok(api::Qos::AtLeastOnce) => Qos::AtLeastOnce,
        Ok(api::Qos::Unspecified) => Qos::default_for(&to),
        Err(_) => return Err(bad(format!("unknown `qos`: {}", message.qos))),
    };
    check_promise(&to, qos, message.notify).map_err(bad)?;
    let from = user_id(&message.from)?;
    let kind = kind_of(message)?;
    let body = match kind {
        SendKind::Delete { .. } | SendKind::Cancel { .. } if body.is_empty() => "null",
        SendKind::Delete { .. } | SendKind::Cancel { .. } => {
            return Err(bad("a delete or a cancel has no `body`"));
        }
        SendKind::Append { done: true, .. } if body.is_empty() => "\"\"",
        _ => check_body(body).map_err(|error| bad(error.to_string()))?,
    };
    let send = protocol::SendRequest {
        id: message.id.as_str().into(),
        to,
        body: body.into(),
        qos,
        notify: message.notify,
        echo: true,
        meta: SendMeta {
            kind,
            ..SendMeta::default()
        },
    };
    send.meta.kind.check(&send).map_err(bad)?;
    Ok(Item { from, send })
}

/// Returns whether a request makes a message or changes one.
fn kind_of(message: &SendRequest) -> Result<SendKind, Fault> {
    use api::change::Type;
    let Some(change) = &message.change else {
        return Ok(if message.open {
            SendKind::Open
        } else {
            SendKind::Message
        });
    };
    let target =
        checked_target(&change.target).map_err(|refusal| bad(refusal.message.into_owned()))?;
    let author = (!change.author.is_empty()).then(|| user_id(&change.author));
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
        (Type::Unspecified, ..) => Err(bad("the `type` of the change is missing or unknown")),
        _ => Err(bad(
            "`open` is only for a new message, `done` for an append, and `author` for a cancel",
        )),
    }
}

/// Converts a receipt. Only refused messages may have no id.
fn receipt_to_wire((id, receipt): Outcome) -> api::Receipt {
    let receipt_of = |status: api::Status| api::Receipt {
        id: id.unwrap_or_default(),
        status: status.into(),
        ..Default::default()
    };
    match receipt {
        Receipt::Sent => receipt_of(api::Status::Sent),
        Receipt::Accepted { copies, duplicate } => api::Receipt {
            copies: copies.into(),
            duplicate,
            ..receipt_of(api::Status::Accepted)
        },
        Receipt::Failed {
            code,
            message,
            retry_after,
        } => api::Receipt {
            error: Some(api::Error {
                code: code.as_str().to_owned(),
                message: message.into(),
                retry: code.retry(),
                retry_after_ms: retry_after.map(millis_rounded_up),
            }),
            ..receipt_of(api::Status::Failed)
        },
    }
}

impl From<Fault> for Status {
    fn from(fault: Fault) -> Self {
        let code = match fault.code {
            ErrorCode::BadRequest | ErrorCode::IdReused => Code::InvalidArgument,
            ErrorCode::Unsupported => Code::Unimplemented,
            ErrorCode::Offline | ErrorCode::NotFound => Code::NotFound,
            ErrorCode::Closed => Code::FailedPrecondition,
            ErrorCode::Unreachable => Code::Unavailable,
            ErrorCode::Unknown => Code::DeadlineExceeded,
            ErrorCode::InboxFull | ErrorCode::TooLarge | ErrorCode::RateLimited => {
                Code::ResourceExhausted
            }
            ErrorCode::NotAllowed => Code::PermissionDenied,
        };
        Self::new(code, fault.message)
    }
}

fn position_to_wire(at: Position) -> api::Position {
    api::Position {
        epoch: at.epoch.to_string(),
        offset: at.offset,
    }
}

fn message_to_wire(stored: &StoredMessage) -> api::Message {
    api::Message {
        position: Some(position_to_wire(stored.position)),
        id: stored.message.id().to_owned(),
        from: stored.message.from().to_owned(),
        body: stored.message.body().to_owned().into(),
        ts_ms: stored.message.ts_ms,
        state: stored
            .message
            .state()
            .map_or("", MessageState::as_str)
            .to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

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
    fn a_change_means_the_same_as_in_json() {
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
            let item = protocol::api::order::Order::One(Ok(item_of(&request, 1000).unwrap()));
            assert_eq!(protocol::api::order::parse(json.as_bytes(), 1000), Ok(item));
        }
    }

    fn refused(change: impl FnOnce(&mut api::SendRequest)) -> (Option<String>, ErrorCode) {
        let mut message = message();
        change(&mut message);
        let (id, fault) = item_of(&message, 1000).unwrap_err();
        (id, fault.code)
    }

    #[test]
    fn a_message_is_stored_unless_it_has_qos_0() {
        let message = message();
        let item = item_of(&message, 1000).unwrap();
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
        assert_eq!(item_of(&transient, 1000).unwrap().send.qos, Qos::AtMostOnce);
    }

    #[test]
    fn the_error_for_an_invalid_message_has_its_id() {
        use api::target::To;
        let bad = (Some("o1".to_owned()), ErrorCode::BadRequest);
        assert_eq!(refused(|m| m.from = String::new()), bad);
        assert_eq!(refused(|m| m.to = None), bad);
        assert_eq!(refused(|m| m.qos = 7), bad);
        assert_eq!(refused(|m| m.to = Some(api::Target { to: None })), bad);
        assert_eq!(refused(|m| m.body = Bytes::new()), bad);
        assert_eq!(refused(|m| m.body = Bytes::from_static(b"\xff")), bad);
        assert_eq!(refused(|m| m.body = Bytes::from_static(b"1 2")), bad);
        let deep = "[".repeat(200) + &"]".repeat(200);
        assert_eq!(refused(|m| m.body = deep.into()), bad);
        let transient_notice = |m: &mut api::SendRequest| {
            m.qos = api::Qos::AtMostOnce.into();
            m.notify = true;
        };
        assert_eq!(refused(transient_notice), bad);
        let to = |to| move |m: &mut api::SendRequest| m.to = Some(api::Target { to: Some(to) });
        assert_eq!(refused(to(To::Room("a\n".into()))), bad);
        let stored_for_everyone = |m: &mut api::SendRequest| {
            to(To::Everyone(api::Everyone {}))(m);
            m.qos = api::Qos::AtLeastOnce.into();
        };
        assert_eq!(refused(stored_for_everyone), bad);
        let nameless = (None, ErrorCode::BadRequest);
        assert_eq!(refused(|m| m.id = String::new()), nameless);
        assert_eq!(refused(|m| m.id = "m".repeat(65)), nameless);
        let large = (Some("o1".to_owned()), ErrorCode::TooLarge);
        assert_eq!(refused(|m| m.body = vec![b'1'; 1000].into()), large);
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
