//! Request extractors for the handlers. Unlike axum's built-in extractors, these reject invalid
//! requests with the API's error format.

use std::sync::Arc;

use axum::extract::{FromRequestParts, RawPathParams, State};
use hyper::http::request::Parts;
use ringpost_base::id::NodeId;
use ringpost_common::id::{RoomName, UserId};
use ringpost_protocol::api::query::{not_utf8, parse_query};
use ringpost_protocol::api::user::IdempotencyKey;
use ringpost_protocol::api::{Fault, bad};
use ringpost_protocol::client::json::schemas::Name;
use ringpost_protocol::client::{checked_room, checked_user};
use ringpost_protocol::websocket::handshake::single;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use utoipa::IntoParams;

use crate::Admin;

/// Extracts the shared server state.
pub(super) type AdminState = State<Arc<Admin>>;

/// The `{user}` path parameter.
#[derive(IntoParams)]
#[into_params(names("user"), parameter_in = Path)]
pub(super) struct UserPath(
    /// The user ID, percent-encoded. Must be 1-256 bytes of UTF-8 without control characters.
    #[param(value_type = Name)]
    pub UserId,
);

impl<S: Send + Sync> FromRequestParts<S> for UserPath {
    type Rejection = Fault;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Fault> {
        Ok(Self(checked_user(&path_parameter(head, "user").await?)?))
    }
}

/// The `{room}` path parameter.
#[derive(IntoParams)]
#[into_params(names("room"), parameter_in = Path)]
pub(super) struct RoomPath(
    /// The room name, percent-encoded. Must be 1-256 bytes of UTF-8 without control characters.
    #[param(value_type = Name)]
    pub RoomName,
);

impl<S: Send + Sync> FromRequestParts<S> for RoomPath {
    type Rejection = Fault;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Fault> {
        Ok(Self(checked_room(&path_parameter(head, "room").await?)?))
    }
}

/// The `{member}` path parameter, which identifies a node in the cluster.
#[derive(IntoParams)]
#[into_params(names("member"), parameter_in = Path)]
pub(super) struct NodePath(
    /// The node's ID, as set by `--id`.
    #[param(value_type = String, pattern = "^[A-Za-z0-9._-]{1,64}$")]
    pub NodeId,
);

impl<S: Send + Sync> FromRequestParts<S> for NodePath {
    type Rejection = Fault;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Fault> {
        NodeId::new(&path_parameter(head, "member").await?)
            .map(Self)
            .map_err(|error| bad(format!("not a node ID: {error}")))
    }
}

/// Returns a percent-decoded path parameter, or an empty string if the path ends just before it.
async fn path_parameter(head: &mut Parts, name: &str) -> Result<String, Fault> {
    let parameters = RawPathParams::from_request_parts(head, &())
        .await
        .map_err(|_| not_utf8())?;
    let value = parameters
        .iter()
        .find_map(|(key, value)| (key == name).then_some(value));
    Ok(value.unwrap_or_default().to_owned())
}

/// The query string, deserialized into `T`.
pub(super) struct Query<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for Query<T> {
    type Rejection = Fault;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Fault> {
        parse_query(head.uri.query().unwrap_or_default()).map(Self)
    }
}

/// The `as_user` query parameter.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct AsUser {
    /// Read as this user, like a client whose token grants nothing. The response omits what is
    /// hidden from the user, and the request fails with `not_allowed` if they may not read it.
    #[param(value_type = Option<Name>)]
    as_user: Option<String>,
}

impl AsUser {
    pub fn user(&self) -> Result<Option<UserId>, Fault> {
        Ok(self.as_user.as_deref().map(checked_user).transpose()?)
    }
}

/// The `Idempotency-Key` header. An invalid key is rejected rather than ignored, because the caller
/// relies on it.
#[derive(IntoParams)]
#[into_params(names("Idempotency-Key"), parameter_in = Header)]
pub(super) struct IdempotencyHeader(
    /// A unique key for this request, such as a UUID. A retry with the same key, sent to any node
    /// within `--dedupe-window`, succeeds without removing or replacing anything newer.
    #[param(
        value_type = Option<String>,
        nullable = false,
        min_length = 1,
        max_length = 255,
        pattern = "^[ -~]+$"
    )]
    pub Option<IdempotencyKey>,
);

impl<S: Send + Sync> FromRequestParts<S> for IdempotencyHeader {
    type Rejection = Fault;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Fault> {
        const NAME: &str = "idempotency-key";
        if !head.headers.contains_key(NAME) {
            return Ok(Self(None));
        }
        let key = IdempotencyKey::new(single(&head.headers, NAME).unwrap_or_default())?;
        Ok(Self(Some(key)))
    }
}
