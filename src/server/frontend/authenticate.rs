//! Finds out who a client is. All protocols and transports do that with [`Admitted::authenticate`].

use hyper::HeaderMap;
use ringpost_base::error::ErrorCode;
use ringpost_base::id::UserId;
use ringpost_messaging::auth::login::{
    BadTicket, ConnectionToken, LoginDetails, LoginHeaders, Principal, TokenError,
};
use ringpost_protocol::inspect::Observation;
use ringpost_protocol::websocket::handshake::HandshakeError;

use super::admitted::Admitted;
use crate::session::KeySource as _;

/// What a client has shown, wherever its protocol puts it. It does not implement [`std::fmt::Debug`], so that no log can
/// show it.
pub(super) struct Credentials<'a> {
    /// The user in the URL. It is believed if the node takes no tokens, and else has to be the authenticated user.
    pub user: Option<&'a UserId>,
    /// The ticket of a redirect. If there is one, the token is ignored. It can be redeemed only once.
    pub ticket: Option<&'a str>,
    pub token: Option<&'a str>,
    /// What the backend gets to see of a client without a token.
    pub headers: &'a LoginHeaders,
    pub introduction: LoginDetails<'a>,
}

/// A client that may connect.
pub(super) struct Authenticated {
    pub principal: Principal,
    /// A JSON value from the backend that has logged the client in.
    pub data: Option<Box<str>>,
}

impl From<Principal> for Authenticated {
    fn from(principal: Principal) -> Self {
        let data = None;
        Self { principal, data }
    }
}

/// Why a client is not authenticated. The client gets the text.
#[derive(Debug, thiserror::Error)]
pub(super) enum AuthError {
    #[error("no user: add ?user=NAME to the URL")]
    NoUser,
    #[error("no token")]
    NoToken,
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(transparent)]
    Ticket(#[from] BadTicket),
    #[error("`user` is not the user of the token")]
    OtherUser,
    #[error("not logged in: the backend refuses the client")]
    Rejected,
    /// The client has no token, so it must not be told to get another one.
    #[error("not logged in: the backend's claims count as a token, and {0}")]
    Claims(TokenError),
    #[error("the data of a connection must be JSON")]
    Data,
    /// The node cannot check the credentials now. They may be good, so the client should try again.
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
                "no token: send it as Authorization: Bearer, as a subprotocol ringpost.bearer.TOKEN or in ?token=",
            ),
            AuthError::OtherUser => Self::new(403, error.to_string()),
            _ if error.is_temporary() => Self::new(503, error.to_string()),
            _ => Self::new(401, error.to_string()),
        }
    }
}

impl Admitted {
    /// Returns the headers of a request that may log its client in.
    pub fn login_headers(&self, request: &HeaderMap) -> LoginHeaders {
        LoginHeaders::of(self.server.config.users.login_header_names(), request)
    }

    /// Authenticates the client, and counts a final refusal. The caller has checked the origin and counted the handshake.
    pub async fn authenticate(
        &self,
        credentials: Credentials<'_>,
    ) -> Result<Authenticated, AuthError> {
        let named = credentials.user;
        let identified = match self.identify(credentials).await {
            Ok(client) if named.is_some_and(|user| *user != client.principal.user) => {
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

    /// Uses the ticket, or else the token, or else the headers for the backend. If the first that the client has is refused, no
    /// other is tried.
    async fn identify(&self, credentials: Credentials<'_>) -> Result<Authenticated, AuthError> {
        let router = &self.server.router;
        let Some(tokens) = &self.server.tokens else {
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
        let wanted = &self.server.config.users;
        let claims = tokens
            .check_signature(token, wanted, router.unix_ms())
            .await;
        if matches!(claims, Err(TokenError::KeysUnavailable)) {
            router.counters().tokens_deferred.inc();
        }
        let claims = claims?;
        let token = claims.of_connection(wanted, router.unix_ms());
        // Operators see the failure under the token's user. That needs a valid signature, or anybody could make up failures
        // for any user.
        if let Err(error) = &token
            && let Some(user) = claims.user()
        {
            let seen = Observation {
                user: Some(&user),
                ..Observation::default()
            };
            let why = format!("a login has failed: {error}");
            router.observer.rejected(&seen, ErrorCode::NotAllowed, &why);
        }
        Ok(self.principal_of(token?)?.into())
    }

    async fn identify_without_token(
        &self,
        credentials: &Credentials<'_>,
    ) -> Result<Authenticated, AuthError> {
        let (server, users) = (&self.server, &self.server.config.users);
        // A client without any login header is anonymous, if that is allowed. The backend need not be asked about it.
        let is_anonymous = users.anonymous && credentials.headers.is_empty();
        let backend = server.sessions.backend.as_ref();
        let Some(backend) = backend.filter(|_| users.has_logins() && !is_anonymous) else {
            let user = self.anonymous_id().ok_or(AuthError::NoToken)?;
            return Ok(Principal::without_token(user).into());
        };
        let question = credentials.introduction.question(credentials.headers);
        let question = question.map_err(|_| AuthError::Data)?;
        let answer = backend.log_in(self.limited_address(), &question).await;
        let answer = answer.ok_or(AuthError::Unavailable(
            "cannot log you in now: the backend does not answer",
        ))?;
        if !answer.allow {
            return Err(AuthError::Rejected);
        }
        let token = ConnectionToken::of(&answer.claims, users, server.router.unix_ms());
        let principal = token.and_then(|token| self.principal_of(token));
        let principal = Principal {
            is_of_backend: true,
            ..principal.map_err(AuthError::Claims)?
        };
        Ok(Authenticated {
            principal,
            data: answer.data,
        })
    }

    /// Returns the user of valid claims. Claims without a user are those of an anonymous client, if the node takes any.
    fn principal_of(&self, token: ConnectionToken) -> Result<Principal, TokenError> {
        let user = token.user.or_else(|| self.anonymous_id());
        ConnectionToken { user, ..token }.into_principal()
    }

    /// Returns a new id for an anonymous client, or `None` if the node takes none.
    fn anonymous_id(&self) -> Option<UserId> {
        let issue = || {
            self.server
                .anonymous_ids
                .issue(self.limited_address(), rand::random())
        };
        self.server.config.users.anonymous.then(issue)
    }
}
