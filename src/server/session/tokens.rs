//! Tokens that a client sends during its session: a fresh one for the session, or one for a single room.

use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::RoomName;
use ringpost_base::util::hidden::Hidden;
use ringpost_base::util::map::Map;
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

const NO_TOKENS: &str = "this node takes no tokens: it runs with --insecure-users";

/// The contents of a valid token for a room.
pub(super) struct RoomToken {
    pub lease: Lease,
    /// When it expires, in milliseconds since the Unix epoch, if ever.
    pub expires_at: Option<u64>,
    /// Its claims `info`, `data` and `override`.
    pub options: SubscriptionOptions,
}

impl ClientSession<'_> {
    /// Checks the signature of a token. Returns `None` if the session ends while it waits for the key.
    async fn check_signature(
        &mut self,
        keys: &dyn KeySource,
        token: &Hidden,
    ) -> Option<Result<SignedClaims, TokenError>> {
        let (router, context) = (self.router(), self.context);
        let check = keys.check_signature(token.reveal(), &context.config.users, router.unix_ms());
        let claims = self.wait_unless_revoked(check).await?;
        if matches!(claims, Err(TokenError::KeysUnavailable)) {
            router.counters().tokens_deferred.inc();
        }
        Some(claims)
    }

    /// Replaces the session's token, and applies its claims to what the session has. If the new token is invalid, the
    /// session keeps the old one.
    pub(super) async fn renew_token(&mut self, id: &str, token: &Hidden) {
        let (router, session) = (self.router(), self.session);
        let Some(keys) = self.context.keys.as_deref() else {
            router.counters().unauthorized.inc();
            return session.send_reply(failed(id, ErrorCode::Unsupported, NO_TOKENS));
        };
        let Some(claims) = self.check_signature(keys, token).await else {
            return;
        };
        let is_deferred = matches!(claims, Err(TokenError::KeysUnavailable));
        let (info, before) = (session.info(), session.claims());
        if let Err(rejected) = self.replace_token(id, claims) {
            router.counters().unauthorized.inc_by((!is_deferred).into());
            return session.send_reply(*rejected);
        }
        if session.info() != info {
            router.renew_session_info(session);
        }
        self.warn_at = Some(tokio::time::Instant::now());
        self.context.permissions.check_token(session);
        // A session without a token is like one whose token has no claims.
        let [before, after] = [before, session.claims()]
            .map(|claims| claims.unwrap_or_else(|| SessionClaims::new(&Claims::new()).into()));
        session.send_reply(Reply::Renewed {
            id: id.into(),
            room: None,
            has_other_channels: !after.has_channels_of(&before),
            expires_at: session.expires_at(),
        });
        if session.take_recheck() {
            self.recheck(Change::Token).await;
        }
    }

    /// Gives the session the token with these `claims`, if it is valid and for the same user. An error is the reply to the
    /// request `id`.
    fn replace_token(
        &self,
        id: &str,
        claims: Result<SignedClaims, TokenError>,
    ) -> Result<(), Box<Reply>> {
        let (wanted, now) = (&self.context.config.users, self.router().unix_ms());
        let verified = claims.and_then(|claims| claims.of_connection(wanted, now));
        // A token without a user renews an anonymous session.
        let anonymous = Some(self.session.user()).filter(|user| user.is_anonymous());
        let verified = verified.and_then(|token| {
            let user = token.user.or_else(|| anonymous.cloned());
            ConnectionToken { user, ..token }.into_principal()
        });
        let principal = verified.map_err(|error| rejection_of(id, &error))?;
        let of_another = || failed(id, ErrorCode::NotAllowed, "the token is another user's").into();
        self.session.renew(principal).ok_or_else(of_another)
    }

    /// Replaces the token on which the session is in a room.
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
                has_other_channels: false,
                expires_at,
            });
        }
    }

    /// Applies what the claim `subs` of the session's token says about these rooms.
    pub(super) fn apply_subs(&self, rooms: &mut [JoinRoom]) {
        let subs = self.session.claims().map(|claims| claims.subs());
        let subs: Map<_, _> = subs.into_iter().flatten().collect();
        for JoinRoom { room, presence, .. } in rooms {
            if let Some(options) = subs.get(room.as_str()) {
                apply_options(options, presence);
            }
        }
    }

    /// Checks a token that names the user and the room. If it is invalid, answers the request `id` and returns `None`.
    /// Also `None` if the session ends meanwhile.
    pub(super) async fn accept_room_token(
        &mut self,
        id: &str,
        room: &RoomName,
        token: &Hidden,
    ) -> Option<RoomToken> {
        let (router, session) = (self.router(), self.session);
        let context = self.context;
        let verify = |claims: SignedClaims| {
            let (wanted, now) = (&context.config.users, router.unix_ms());
            let whose = (
                Some(session.user()).filter(|user| !user.is_anonymous()),
                room.as_str(),
            );
            let token = claims.of_subscription(whose, wanted, now)?;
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
            // On a node that takes no tokens, a user may join any room anyway.
            None => Ok(SubscriptionToken::default()),
        };
        let reject = |error| session.fail_join(room, rejection_of(id, &error));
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

/// Applies what a token says about a subscription to the session's presence in that room.
pub(super) fn apply_options(options: &SubscriptionOptions, presence: &mut JoinPresence) {
    presence.room_info.clone_from(&options.info);
    presence.is_hidden = options.overrides.presence == Some(false);
    presence.announce = options.overrides.join_leave;
    presence.push = options.overrides.force_push_join_leave;
}

fn failed(id: &str, code: ErrorCode, message: &'static str) -> Reply {
    let (id, rejection) = (id.into(), Rejection::new(code, message));
    Reply::Failed { id, rejection }
}

/// Returns the answer to a request whose token is not accepted.
fn rejection_of(id: &str, error: &TokenError) -> Reply {
    let code = match error {
        TokenError::KeysUnavailable => ErrorCode::Unreachable,
        _ => ErrorCode::NotAllowed,
    };
    let (id, rejection) = (id.into(), Rejection::new(code, error.to_string()));
    match error {
        // Centrifugo's libraries get another token then. After other errors they give up.
        TokenError::Expired | TokenError::NotYet => Reply::TokenExpired { id, rejection },
        _ => Reply::Failed { id, rejection },
    }
}
