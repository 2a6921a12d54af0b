//! Client authentication. Every protocol and transport goes through [`Admitted::authenticate`].

use hyper::HeaderMap;
use ringpost_common::error::ErrorCode;
use ringpost_common::id::UserId;
use ringpost_engine::session::KeySource as _;
use ringpost_messaging::auth::login::{
    BadTicket, ConnectionToken, LoginDetails, LoginHeaders, Principal, TokenError,
};
use ringpost_protocol::inspect::Observation;
use ringpost_protocol::websocket::handshake::HandshakeError;

use super::admitted::Admitted;

/// The credentials that a client presented, independent of how its protocol carries them.
///
/// This type deliberately does not implement [`std::fmt::Debug`], to keep it out of logs.
pub struct Credentials<'a> {
    /// The user named in the URL. It is trusted as is when tokens are disabled, and must match the
    /// authenticated user otherwise.
    pub user: Option<&'a UserId>,
    /// A single-use ticket from a redirect. Takes precedence over the token.
    pub ticket: Option<&'a str>,
    pub token: Option<&'a str>,
    /// Headers to pass to the backend's login callback if the client has no token.
    pub headers: &'a LoginHeaders,
    pub details: LoginDetails<'a>,
}

/// The result of a successful authentication.
pub struct Authenticated {
    pub principal: Principal,
    /// JSON data returned by the backend's login callback, if any.
    pub data: Option<Box<str>>,
}

impl From<Principal> for Authenticated {
    fn from(principal: Principal) -> Self {
        Self {
            principal,
            data: None,
        }
    }
}

/// An authentication failure. Its message is sent to the client.
#[derive(Debug, thiserror::Error)]
pub enum AuthError {
    #[error("no user: add ?user=NAME to the URL")]
    NoUser,
    #[error("no token")]
    NoToken,
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    Ticket(#[from] BadTicket),
    #[error("`user` does not match the token's user")]
    OtherUser,
    #[error("not logged in: the backend rejected the client")]
    Rejected,
    /// The login callback returned invalid claims. This is distinct from `Token` because the client
    /// has no token, and must not be told to refresh one.
    #[error("not logged in: the backend's claims are validated like a token, and {0}")]
    Claims(TokenError),
    #[error("the connection data must be JSON")]
    Data,
    /// The node cannot verify the credentials right now. They may be valid, so the client should
    /// retry.
    #[error("{0}")]
    Unavailable(&'static str),
}

impl AuthError {
    /// Returns whether the same credentials may be accepted later.
    pub fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::Unavailable(_) | Self::Token(TokenError::KeysUnavailable)
        )
    }
}

impl From<AuthError> for HandshakeError {
    fn from(error: AuthError) -> Self {
        match error {
            AuthError::NoToken => Self::new(
                401,
                "no token: send it as Authorization: Bearer, as a subprotocol \
                 ringpost.bearer.TOKEN or in ?token=",
            ),
            AuthError::OtherUser => Self::new(403, error.to_string()),
            _ if error.is_temporary() => Self::new(503, error.to_string()),
            _ => Self::new(401, error.to_string()),
        }
    }
}

impl Admitted {
    /// Extracts the request headers that the login callback uses.
    pub fn login_headers(&self, request: &HeaderMap) -> LoginHeaders {
        LoginHeaders::from_request(self.server.config.users.login_header_names(), request)
    }

    /// Authenticates the client, and counts any permanent failure. The caller must already have
    /// checked the origin and counted the handshake.
    pub async fn authenticate(
        &self,
        credentials: Credentials<'_>,
    ) -> Result<Authenticated, AuthError> {
        let expected_user = credentials.user;
        let identified = match self.identify(credentials).await {
            Ok(client) if expected_user.is_some_and(|user| *user != client.principal.user) => {
                Err(AuthError::OtherUser)
            }
            identified => identified,
        };
        if identified
            .as_ref()
            .is_err_and(|error| !error.is_temporary())
        {
            self.server.router.counters().unauthorized.inc();
        }
        identified
    }

    /// Identifies the client by its ticket, token or login headers, in that order of precedence.
    /// Only the first credential present is tried, with no fallback if it is rejected.
    async fn identify(&self, credentials: Credentials<'_>) -> Result<Authenticated, AuthError> {
        let router = &self.server.router;
        let is_trusted = self.server.config.insecure_optional_tokens
            && credentials.ticket.or(credentials.token).is_none();
        let Some(tokens) = self.server.tokens.as_ref().filter(|_| !is_trusted) else {
            let user = match credentials.user {
                Some(user) if user.is_reserved() => return Err(TokenError::Reserved.into()),
                Some(user) => user.clone(),
                None => self.anonymous_id().ok_or(AuthError::NoUser)?,
            };
            return Ok(Principal::without_token(user).into());
        };
        if let Some(ticket) = credentials.ticket {
            let redirects = &router.sessions.redirects;
            return Ok(redirects.redeem_ticket(&router.topology(), ticket)?.into());
        }
        let Some(token) = credentials.token else {
            return self.identify_without_token(&credentials).await;
        };
        let users = &self.server.config.users;
        let claims = tokens.check_signature(token, users, router.unix_ms()).await;
        if matches!(claims, Err(TokenError::KeysUnavailable)) {
            router.counters().tokens_deferred.inc();
        }
        let claims = claims?;
        let token = claims.validate_connection(users, router.unix_ms());
        // Report the failure to operators under the token's user. This happens only after the
        // signature check, since anyone could otherwise forge failures for any user.
        if let Err(error) = &token
            && let Some(user) = claims.user()
        {
            let observation = Observation {
                user: Some(&user),
                ..Observation::default()
            };
            let message = format!("login failed: {error}");
            router
                .observer
                .rejected(&observation, ErrorCode::NotAllowed, &message);
        }
        Ok(self.principal_from_token(token?)?.into())
    }

    async fn identify_without_token(
        &self,
        credentials: &Credentials<'_>,
    ) -> Result<Authenticated, AuthError> {
        let server = &self.server;
        let users = &self.server.config.users;
        // If anonymous clients are allowed, one with no login headers skips the login callback.
        let is_anonymous = users.anonymous && credentials.headers.is_empty();
        let backend = server.sessions.backend.as_ref();
        let Some(backend) = backend.filter(|_| users.has_logins() && !is_anonymous) else {
            let user = self.anonymous_id().ok_or(AuthError::NoToken)?;
            return Ok(Principal::without_token(user).into());
        };
        let body = credentials
            .details
            .callback_body(credentials.headers)
            .map_err(|_| AuthError::Data)?;
        let response = backend.log_in(self.limited_address(), &body).await;
        let response = response.ok_or(AuthError::Unavailable(
            "cannot log you in now: the backend is not responding",
        ))?;
        if !response.allow {
            return Err(AuthError::Rejected);
        }
        let token = ConnectionToken::from_claims(&response.claims, users, server.router.unix_ms());
        let principal = token.and_then(|token| self.principal_from_token(token));
        let principal = Principal {
            is_from_backend: true,
            ..principal.map_err(AuthError::Claims)?
        };
        Ok(Authenticated {
            principal,
            data: response.data,
        })
    }

    /// Converts validated claims into a principal. Claims without a user identify an anonymous
    /// client, if those are allowed.
    fn principal_from_token(&self, token: ConnectionToken) -> Result<Principal, TokenError> {
        let user = token.user.or_else(|| self.anonymous_id());
        ConnectionToken { user, ..token }.into_principal()
    }

    /// Issues a new anonymous user ID, or returns `None` if anonymous clients are not allowed.
    fn anonymous_id(&self) -> Option<UserId> {
        let issue = || {
            self.server
                .anonymous_ids
                .issue(self.limited_address(), rand::random())
        };
        self.server.config.users.anonymous.then(issue)
    }
}
