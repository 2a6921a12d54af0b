//! The parts of a request that handlers take as arguments. Unlike axum's own extractors, these refuse with the API's error.

use std::sync::Arc;

use axum::extract::{FromRequestParts, RawPathParams, State};
use hyper::http::request::Parts;
use ringpost_base::id::{NodeId, RoomName, UserId};
use ringpost_protocol::api::query::{not_utf8, parse_query};
use ringpost_protocol::api::user::IdempotencyKey;
use ringpost_protocol::api::{Fault, bad, room_name, user_id};
use ringpost_protocol::client::json::schemas::Name;
use ringpost_protocol::websocket::handshake::single;
use serde::de::DeserializeOwned;
use utoipa::IntoParams;

use crate::admin::Admin;

/// The node that serves the request.
pub(super) type AdminState = State<Arc<Admin>>;

/// The `{user}` of a path.
#[derive(IntoParams)]
#[into_params(names("user"), parameter_in = Path)]
pub(super) struct UserPath(
    /// The user id, percent-encoded: 1 to 256 bytes of UTF-8 without control characters.
    #[param(value_type = Name)]
    pub UserId,
);

impl<S: Send + Sync> FromRequestParts<S> for UserPath {
    type Rejection = Fault;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Fault> {
        user_id(&path_parameter(head, "user").await?).map(Self)
    }
}

/// The `{room}` of a path.
#[derive(IntoParams)]
#[into_params(names("room"), parameter_in = Path)]
pub(super) struct RoomPath(
    /// The name of the room, percent-encoded: 1 to 256 bytes of UTF-8 without control characters.
    #[param(value_type = Name)]
    pub RoomName,
);

impl<S: Send + Sync> FromRequestParts<S> for RoomPath {
    type Rejection = Fault;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Fault> {
        room_name(&path_parameter(head, "room").await?).map(Self)
    }
}

/// The `{member}` of a path, which is a member of the cluster.
#[derive(IntoParams)]
#[into_params(names("member"), parameter_in = Path)]
pub(super) struct NodePath(
    /// The `--id` of the node.
    #[param(value_type = String, pattern = "^[A-Za-z0-9._-]{1,64}$")]
    pub NodeId,
);

impl<S: Send + Sync> FromRequestParts<S> for NodePath {
    type Rejection = Fault;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Fault> {
        let node = NodeId::new(&path_parameter(head, "member").await?);
        node.map(Self)
            .map_err(|why| bad(format!("not a node id: {why}")))
    }
}

/// Returns a decoded parameter of the path. It is empty if the path ends where the parameter should begin.
async fn path_parameter(head: &mut Parts, name: &str) -> Result<String, Fault> {
    let parameters = RawPathParams::from_request_parts(head, &()).await;
    let parameters = parameters.map_err(|_| not_utf8())?;
    let value = parameters
        .iter()
        .find_map(|(key, value)| (key == name).then_some(value));
    Ok(value.unwrap_or_default().to_owned())
}

/// The query, as the fields of `T`.
pub(super) struct Query<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for Query<T> {
    type Rejection = Fault;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Fault> {
        parse_query(head.uri.query().unwrap_or_default()).map(Self)
    }
}

/// The header `Idempotency-Key`. One that cannot be used is refused, because its caller relies on it.
#[derive(IntoParams)]
#[into_params(names("Idempotency-Key"), parameter_in = Header)]
pub(super) struct IdempotencyHeader(
    /// Names this call. A repeat with the same key, at any node and within the dedupe window, succeeds, and removes or
    /// replaces nothing newer.
    #[param(value_type = Option<String>, nullable = false, min_length = 1, max_length = 255, pattern = "^[ -~]+$")]
    pub Option<IdempotencyKey>,
);

impl<S: Send + Sync> FromRequestParts<S> for IdempotencyHeader {
    type Rejection = Fault;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Fault> {
        const NAME: &str = "idempotency-key";
        let key = || IdempotencyKey::new(single(&head.headers, NAME).unwrap_or_default());
        head.headers
            .contains_key(NAME)
            .then(key)
            .transpose()
            .map(Self)
    }
}
