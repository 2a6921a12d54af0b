//! Handles the tokens that a client sends mid-session, either to renew the session or to access one
//! room.

use ringpost_base::util::hidden::Hidden;
use ringpost_base::util::map::Map;
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::RoomName;
use ringpost_messaging::auth::access::{Basis, Change, Lease, Leased};
use ringpost_messaging::auth::login::{
    Claims, ConnectionToken, SessionClaims, SignedClaims, SubscriptionOptions, SubscriptionToken,
    TokenError,
};
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::client::presence::JoinPresence;
use ringpost_protocol::client::{JoinRoom, Reply};

use super::context::KeySource;
use super::state::ClientSession;

const NO_TOKENS: &str = "this node does not accept tokens: it runs with --insecure-users";

/// The contents of a valid room token.
pub(super) struct RoomToken {
    pub lease: Lease,
    /// The expiry in milliseconds since the Unix epoch, if any.
    pub expires_at: Option<u64>,
    /// The `info`, `data` and `override` claims.
    pub options: SubscriptionOptions,
}

impl ClientSession<'_> {
    /// Verifies a token's signature. Returns `None` if the session ends while waiting for the key.
    async fn check_signature(
        &mut self,
        keys: &dyn KeySource,
        token: &Hidden,
    ) -> Option<Result<SignedClaims, TokenError>> {
        let router = self.router();
        let context = self.context;
        let check = keys.check_signature(token.reveal(), &context.config.users, router.unix_ms());
        let claims = self.wait_unless_revoked(check).await?;
        if matches!(claims, Err(TokenError::KeysUnavailable)) {
            router.counters().tokens_deferred.inc();
        }
        Some(claims)
    }

    /// Replaces the session's token and rechecks its subscriptions against the new claims. If the
    /// new token is invalid, the session keeps the old one.
    pub(super) async fn renew_token(&mut self, id: &str, token: &Hidden) {
        let router = self.router();
        let session = self.session;
        let Some(keys) = self.context.keys.as_deref() else {
            router.counters().unauthorized.inc();
            return session.send_reply(failed(id, ErrorCode::Unsupported, NO_TOKENS));
        };
        let Some(claims) = self.check_signature(keys, token).await else {
            return;
        };
        let is_deferred = matches!(claims, Err(TokenError::KeysUnavailable));
        let info = session.info();
        let before = session.claims();
        if let Err(rejected) = self.replace_token(id, claims) {
            if !is_deferred {
                router.counters().unauthorized.inc();
            }
            return session.send_reply(*rejected);
        }
        if session.info() != info {
            router.renew_session_info(session);
        }
        self.warn_at = Some(tokio::time::Instant::now());
        self.context.permissions.check_token(session);
        // Treat a missing token like a token with no claims.
        let [before, after] = [before, session.claims()]
            .map(|claims| claims.unwrap_or_else(|| SessionClaims::new(&Claims::new()).into()));
        session.send_reply(Reply::Renewed {
            id: id.into(),
            room: None,
            channels_changed: !after.has_same_channels(&before),
            expires_at: session.expires_at(),
        });
        if session.take_recheck() {
            self.recheck(Change::Token).await;
        }
    }

    /// Installs the token with these `claims`, if it is valid and belongs to the same user. On
    /// failure, returns the reply for request `id`.
    fn replace_token(
        &self,
        id: &str,
        claims: Result<SignedClaims, TokenError>,
    ) -> Result<(), Box<Reply>> {
        let trust = &self.context.config.users;
        let now = self.router().unix_ms();
        let verified = claims.and_then(|claims| claims.validate_connection(trust, now));
        // A token without a user renews an anonymous session.
        let anonymous = Some(self.session.user()).filter(|user| user.is_anonymous());
        let verified = verified.and_then(|token| {
            let user = token.user.or_else(|| anonymous.cloned());
            ConnectionToken { user, ..token }.into_principal()
        });
        let principal = verified.map_err(|error| rejection_reply(id, &error))?;
        let wrong_user = || {
            failed(
                id,
                ErrorCode::NotAllowed,
                "the token belongs to another user",
            )
            .into()
        };
        self.session.renew(principal).ok_or_else(wrong_user)
    }

    /// Replaces the token that authorizes the session in a room.
    pub(super) async fn renew_room_token(&mut self, id: &str, room: RoomName, token: &Hidden) {
        if let Some(RoomToken {
            lease,
            expires_at,
            options,
        }) = self.accept_room_token(id, &room, token).await
        {
            self.router()
                .renew_room_info(self.session, &room, options.info);
            self.context
                .permissions
                .set_lease(self.session, &Leased::Room(room.clone()), lease);
            self.session.send_reply(Reply::Renewed {
                id: id.into(),
                room: Some(room),
                channels_changed: false,
                expires_at,
            });
        }
    }

    /// Applies the options in the session token's `subs` claim to `rooms`.
    pub(super) fn apply_subs(&self, rooms: &mut [JoinRoom]) {
        let subs = self.session.claims().map(|claims| claims.subs());
        let subs: Map<_, _> = subs.into_iter().flatten().collect();
        for JoinRoom { room, presence, .. } in rooms {
            if let Some(options) = subs.get(room.as_str()) {
                apply_options(options, presence);
            }
        }
    }

    /// Verifies a token for this user and `room`. Returns `None` if the session ends in the
    /// meantime, or if the token is invalid, in which case request `id` is rejected.
    pub(super) async fn accept_room_token(
        &mut self,
        id: &str,
        room: &RoomName,
        token: &Hidden,
    ) -> Option<RoomToken> {
        let router = self.router();
        let session = self.session;
        let context = self.context;
        let verify = |claims: SignedClaims| {
            let trust = &context.config.users;
            let now = router.unix_ms();
            let user = Some(session.user()).filter(|user| !user.is_anonymous());
            let token = claims.validate_subscription(user, room.as_str(), trust, now)?;
            let is_for_another = |client: &str| client != session.id().to_string();
            if token.client.as_deref().is_some_and(is_for_another) {
                return Err(TokenError::Channel);
            }
            Ok(token)
        };
        let verified = match context.keys.as_deref() {
            Some(keys) => self.check_signature(keys, token).await?.and_then(verify),
            None if session.user().is_anonymous() => {
                router.counters().not_allowed.inc();
                session.fail_join(room, failed(id, ErrorCode::NotAllowed, NO_TOKENS));
                return None;
            }
            // With authentication disabled, users may join any room anyway.
            None => Ok(SubscriptionToken::default()),
        };
        let reject = |error| session.fail_join(room, rejection_reply(id, &error));
        let SubscriptionToken {
            expires_at,
            options,
            ..
        } = verified.map_err(reject).ok()?;
        let ends_at = expires_at.and_then(|at| self.context.permissions.instant_of(at));
        let lease = Lease::new(Basis::SubscriptionToken, ends_at);
        Some(RoomToken {
            lease,
            expires_at,
            options,
        })
    }
}

/// Applies a token's subscription options to the session's presence in the room.
pub(super) fn apply_options(options: &SubscriptionOptions, presence: &mut JoinPresence) {
    presence.room_info.clone_from(&options.info);
    presence.is_hidden = options.overrides.presence == Some(false);
    presence.announce = options.overrides.join_leave;
    presence.push = options.overrides.force_push_join_leave;
}

fn failed(id: &str, code: ErrorCode, message: &'static str) -> Reply {
    let id = id.into();
    let rejection = Rejection::new(code, message);
    Reply::Failed { id, rejection }
}

/// Returns the reply to a request whose token was rejected.
fn rejection_reply(id: &str, error: &TokenError) -> Reply {
    let code = match error {
        TokenError::KeysUnavailable => ErrorCode::Unreachable,
        _ => ErrorCode::NotAllowed,
    };
    let id = id.into();
    let rejection = Rejection::new(code, error.to_string());
    match error {
        // Centrifugo SDKs fetch a new token after this error, but treat other errors as final.
        TokenError::Expired | TokenError::NotYet => Reply::TokenExpired { id, rejection },
        _ => Reply::Failed { id, rejection },
    }
}
