//! The calls to the app's `--handoff-path`.
//!
//! Each has a connection of its own, because one that crosses the close of an idle connection could
//! not be repeated. None has a timeout: the app may act on it for as long as it lives.

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST};
use hyper::{Method, Request, Response, StatusCode, Uri};
use ringpost_base::config::ConfigError;
use ringpost_base::util::key_file;
use ringpost_net::credentials::files::LoadedFile;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::allowance::Allowance;
use crate::app::App;
use crate::config::ProxyConfig;
use crate::error::{full, with_sources};
use crate::rules::headers::{CLOSE, KEY, to_bytes};
use crate::rules::holds::handoff::{AppReply, KeyState, Name};
use crate::upstream::Upstream;

/// An app that handles one request at a time cannot answer a `PUT` while it is writing a state that
/// waits for that `PUT`'s room. So after this time, one such state is read regardless.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

pub struct HandoffRoute {
    path: Uri,
    /// It is read only once, because an app's environment does not change either.
    pub secret: String,
    leaving: Allowance,
    /// Lets one response be read although there is no room for it.
    is_stalled: Notify,
}

impl HandoffRoute {
    /// Returns `None` without a `--handoff-path`.
    pub fn new(config: &ProxyConfig) -> Result<Option<Self>, ConfigError> {
        let Some(path) = config.handoff_path.clone() else {
            return Ok(None);
        };
        let secret = match &config.handoff_secret_file {
            Some(path) => LoadedFile::read(("handoff-secret-file", path))
                .parse(|file| key_file::secret(file)?.into_bearer())?,
            None => random_text(),
        };
        let leaving = Allowance::default();
        Ok(Some(Self {
            path,
            secret,
            leaving,
            is_stalled: Notify::new(),
        }))
    }

    pub async fn delete(&self, app: &App, name: Name) -> AppReply {
        let (mut connection, response) = match self.send(app, &self.secret, name, None).await {
            Ok(sent) => sent,
            Err(failure) => return failure,
        };
        match response.status() {
            StatusCode::NO_CONTENT => AppReply::Done,
            StatusCode::OK => {
                let content_type = response.headers().get(CONTENT_TYPE).map(to_bytes);
                let stalling = || self.is_stalled.notified().map(|()| true);
                let reading = self.leaving.read(response.into_body(), stalling);
                match connection.during(reading).await {
                    Ok(body) => {
                        let body = body.expect("it always reads on");
                        AppReply::State(KeyState { content_type, body })
                    }
                    Err(error) => self.broken(&Method::DELETE, &error),
                }
            }
            status => AppReply::Refused(self.returned(&Method::DELETE, status)),
        }
    }

    pub async fn put(&self, app: &App, name: Name, state: KeyState) -> AppReply {
        let mut sending = pin!(self.send(app, &self.secret, name, Some(state)));
        let result = loop {
            match timeout(STALL_TIMEOUT, &mut sending).await {
                Ok(result) => break result,
                Err(_) => self.is_stalled.notify_one(),
            }
        };
        match result {
            Ok((_, response)) if response.status().is_success() => AppReply::Done,
            Ok((_, response)) => AppReply::Refused(self.returned(&Method::PUT, response.status())),
            Err(failure) => failure,
        }
    }

    /// Checks that the app has the route, and that clients cannot use it.
    pub async fn verify(&self, app: &App) -> io::Result<()> {
        let status = async |secret: &str| {
            // Letters and digits are a valid key for almost any app.
            match self.send(app, secret, random_text().into(), None).await {
                Ok((_, response)) => Ok(response.status()),
                Err(AppReply::Unsent(why) | AppReply::Broken(why)) => Err(io::Error::other(why)),
                Err(_) => unreachable!("it has failed"),
            }
        };
        let problem = |status, advice: &str| {
            let returned = self.returned(&Method::DELETE, status);
            Err(io::Error::other(format!("{returned} {advice}")))
        };
        match status(&random_text()).await? {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {}
            status @ (StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED) => {
                return problem(status, "(--handoff-path), so the app lacks that route");
            }
            status => {
                let advice = "for a wrong secret, rather than 401 or 403; the app must compare \
                              Authorization with \"Bearer $RINGPOST_HANDOFF_SECRET\"";
                return problem(status, advice);
            }
        }
        match status(&self.secret).await? {
            StatusCode::NO_CONTENT => Ok(()),
            status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => problem(
                status,
                "for the right secret; the app needs it in RINGPOST_HANDOFF_SECRET",
            ),
            status => problem(status, "for a key that is not loaded, rather than 204"),
        }
    }

    /// Sends a `PUT` with a state, or a `DELETE` without. The body needs the returned connection.
    async fn send(
        &self,
        app: &App,
        secret: &str,
        name: Name,
        state: Option<KeyState>,
    ) -> Result<(Upstream, Response<Incoming>), AppReply> {
        let method = state.as_ref().map_or(Method::DELETE, |_| Method::PUT);
        let mut request = Request::builder()
            .method(&method)
            .uri(&self.path)
            .header(HOST, app.address.host())
            .header(CONNECTION, CLOSE)
            .header(AUTHORIZATION, format!("Bearer {secret}"))
            .header(KEY, &*name);
        let (content_type, body) = state.map_or_default(|it| (it.content_type, it.body));
        if let Some(content_type) = content_type {
            request = request.header(CONTENT_TYPE, &*content_type);
        }
        if method == Method::PUT {
            request = request.header(CONTENT_LENGTH, body.len());
        }
        let unsent = |error: &dyn std::error::Error| {
            AppReply::Unsent(format!("cannot call the app: {}", with_sources(error)))
        };
        let request = request.body(full(body)).map_err(|it| unsent(&it))?;
        let mut connection = app.connect().await.map_err(|it| unsent(&it))?;
        match connection.send(request).await {
            Ok(response) => Ok((connection, response)),
            Err(error) => Err(self.broken(&method, error.error())),
        }
    }

    fn returned(&self, method: &Method, status: StatusCode) -> String {
        format!("{method} {} returned {status}", self.path)
    }

    fn broken(&self, method: &Method, error: &hyper::Error) -> AppReply {
        AppReply::Broken(format!(
            "{method} {} failed: {}",
            self.path,
            with_sources(error)
        ))
    }
}

fn random_text() -> String {
    format!("{:032x}", rand::random::<u128>())
}
