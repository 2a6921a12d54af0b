//! Checks whether the app answers HTTP. [`rules::health`](crate::rules::health) draws the conclusions.
//!
//! Without `--health-path`, any response will do, so an app that has traffic gets no probes.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::header::{CONNECTION, HOST};
use hyper::{Request, StatusCode, Uri};
use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_net::runtime::log_throttle::LogThrottle;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use crate::app::App;
use crate::cluster::Cluster;
use crate::config::{AppAddress, ProxyConfig};
use crate::error::{full, with_sources};
use crate::handoff_route::HandoffRoute;
use crate::rules::health::{Health, LEAVE_AFTER, Refusals};
use crate::rules::member::AppState;
use crate::socket::is_exhaustion;
use crate::upstream::discard;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while a command that has just started does not listen yet.
const START_INTERVAL: Duration = Duration::from_millis(50);
/// How long `--health-path` may take.
const PATH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the app may give no response before it is probed. With [`LEAVE_AFTER`], an app that
/// hangs is out of the ring within 20 s.
const PROBE_AFTER: Duration = Duration::from_secs(12);
/// How long an ordinary probe goes unanswered before one without `Host` is sent too.
const HOSTLESS_AFTER: Duration = Duration::from_millis(500);
/// How long the app may give no response before `/healthz` fails.
const DEAD_AFTER: Duration = Duration::from_secs(60);
/// How long an app may take to start before the log warns about it.
const START_WARNING_DELAY: Duration = Duration::from_secs(5);

/// What is known about the app's health.
pub struct AppHealth {
    signs: Arc<Signs>,
    /// Whether a request has failed since the last check.
    has_failed: AtomicBool,
    /// Set once the app has answered a probe without `Host`.
    answers_hostless: AtomicBool,
    findings: Mutex<Findings>,
}

/// What a response tells, even one to a check that has timed out.
#[derive(Default)]
struct Signs {
    /// Whether there has been one since the last check.
    has_answered: AtomicBool,
    /// Set once the app has answered a check that has `Host`.
    answers_checks: AtomicBool,
}

struct Findings {
    address: AppAddress,
    has_passed: bool,
    /// When the app last answered, or else when the checks began.
    answered_at: Option<Instant>,
    /// Why it failed its last check, if it did.
    error: Option<String>,
}

impl AppHealth {
    pub fn new(address: AppAddress) -> Self {
        Self {
            signs: Arc::default(),
            has_failed: AtomicBool::new(false),
            answers_hostless: AtomicBool::new(false),
            findings: Mutex::new(Findings {
                address,
                has_passed: false,
                answered_at: None,
                error: None,
            }),
        }
    }

    pub fn record_answer(&self) {
        self.signs.has_answered.store(true, Relaxed);
    }

    /// Records that a request got no response, which calls for a probe.
    pub fn record_failure(&self) {
        self.has_failed.store(true, Relaxed);
    }

    pub fn error(&self) -> Option<String> {
        locked(&self.findings).error.clone()
    }

    /// Returns what the node is waiting for, until the app has passed a check.
    pub fn why_starting(&self) -> Option<String> {
        let findings = locked(&self.findings);
        (!findings.has_passed).then(|| findings.describe("has yet to pass a check"))
    }

    /// Returns why the platform should restart the node and its app, if it should.
    pub fn why_dead(&self) -> Option<String> {
        let findings = locked(&self.findings);
        let is_dead = findings.silence() >= DEAD_AFTER;
        is_dead.then(|| findings.describe("has answered nothing for a minute"))
    }

    /// Checks the app, and passes each new state to `announce`. Never returns.
    pub async fn watch(
        &self,
        cluster: &Cluster,
        config: &ProxyConfig,
        (app, handoff): (&App, Option<&HandoffRoute>),
        announce: impl Fn(AppState),
    ) {
        let (node, holder, mut unverified) = (&cluster.me, &cluster.holder, handoff);
        let (origin, mut announced) = (Instant::now(), None);
        locked(&self.findings).answered_at = Some(origin);
        let (mut health, mut refusals) = (Health::default(), Refusals::default());
        let (mut full_log, mut start_log) = (LogThrottle::default(), LogThrottle::default());
        loop {
            let started = origin.elapsed();
            let was_passing = matches!(health, Health::Passing);
            let mut error = self.check(config, app, was_passing).await.err();
            // A node that is full has a working app. If it left the ring, its clients would fill
            // the other nodes in turn.
            if let Some(error) = error.take_if(|error| was_passing && is_exhaustion(error)) {
                self.record_answer();
                if full_log.allow().is_some() {
                    warn!(%node, %error, "out of local ports or file descriptors");
                }
            }
            let was_refused = error.as_ref().is_some_and(|error| app.has_refused(error));
            let is_listening = error.is_none();
            if let Some(route) = unverified.filter(|_| is_listening) {
                let verifying = timeout(LEAVE_AFTER, route.verify(app)).await;
                let late = |_| Err(io::Error::other("--handoff-path gives no response"));
                error = verifying.unwrap_or_else(late).err();
                unverified = unverified.filter(|_| error.is_some());
            } else if was_refused {
                // A sidecar's app may come back as another version.
                unverified = handoff;
            }
            // A command may close its port while it saves, and only its exit counts.
            if refusals.record(was_refused, origin.elapsed()) && !config.runs_app() {
                let keys = holder.with(|holds, _| holds.release_all());
                if keys > 0 {
                    warn!(%node, keys, "moving all keys away, because the app refuses connections");
                }
            }
            let state = match health.record(error.is_none(), started, origin.elapsed()) {
                // Whoever runs a sidecar's app may be waiting for the sidecar to be ready.
                AppState::Starting if !config.runs_app() && handoff.is_none() => AppState::Down,
                state => state,
            };
            let reason = error.map(|error| with_sources(&error));
            {
                let findings = &mut *locked(&self.findings);
                findings.has_passed |= reason.is_none();
                findings.error.clone_from(&reason);
            }
            let is_starting = config.runs_app() && matches!(health, Health::Starting);
            let (app, reason) = (&app.address, reason.as_deref());
            if is_listening && unverified.is_some() {
                if start_log.allow().is_some() {
                    warn!(%node, %app, reason, "the app gets no keys until its handoff route works");
                }
            } else if is_starting && started >= START_WARNING_DELAY && start_log.allow().is_some() {
                warn!(%node, %app, reason,
                    "still waiting for the app: it must listen on $PORT, or at the address that \
                     --upstream names");
            }
            if announced.replace(state) != Some(state) {
                log_state(node, app, state, reason);
                announce(state);
            }
            let is_eager = is_starting && was_refused;
            sleep(if is_eager {
                START_INTERVAL
            } else {
                CHECK_INTERVAL
            })
            .await;
        }
    }

    /// Checks the app once, and fails if it is not healthy.
    async fn check(&self, config: &ProxyConfig, app: &App, was_passing: bool) -> io::Result<()> {
        let has_failed = self.has_failed.swap(false, Relaxed);
        let has_answered = self.take_answer();
        let checking = async {
            app.resolve().await?;
            if let Some(path) = &config.health_path {
                let status = self.get(app, path, true).await?;
                let is_good = status.is_success() || status.is_redirection();
                let error = || io::Error::other(format!("{path} returned {status}"));
                return is_good.then_some(()).ok_or_else(error);
            }
            let is_due = has_failed || locked(&self.findings).silence() >= PROBE_AFTER;
            if !has_answered && (is_due || !was_passing) {
                self.probe(app).await
            } else if config.runs_app() {
                Ok(())
            } else {
                // Only a refused connection tells a sidecar that its app has exited.
                app.connect().await.map(drop)
            }
        };
        let has_path = config.health_path.is_some();
        let limit = if has_path { PATH_TIMEOUT } else { LEAVE_AFTER };
        let result = timeout(limit, checking).await;
        let has_answered = self.take_answer();
        match result {
            Ok(result) => result,
            Err(_) if has_answered && !has_path => Ok(()),
            Err(_) => Err(io::Error::other(format!("no response within {limit:?}"))),
        }
    }

    /// Returns whether the app has answered since the last call, and notes the time if so.
    fn take_answer(&self) -> bool {
        let has_answered = self.signs.has_answered.swap(false, Relaxed);
        if has_answered {
            locked(&self.findings).answered_at = Some(Instant::now());
        }
        has_answered
    }

    /// Succeeds if the app gives any response.
    ///
    /// A Node.js server that only handles upgrades never answers `GET /`, but Node.js itself rejects
    /// a request without `Host`. That says less about an app's handlers, and other servers log an
    /// error for it, so it is only for an app that has never answered the ordinary probe.
    async fn probe(&self, app: &App) -> io::Result<()> {
        let root = Uri::from_static("/");
        if self.signs.answers_checks.load(Relaxed) {
            return self.get(app, &root, true).await.map(drop);
        }
        if !self.answers_hostless.load(Relaxed) {
            match timeout(HOSTLESS_AFTER, self.get(app, &root, true)).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(error)) if app.has_refused(&error) => return Err(error),
                Ok(Err(_)) | Err(_) => {}
            }
        }
        self.get(app, &root, false).await?;
        self.answers_hostless.store(true, Relaxed);
        Ok(())
    }

    /// Requests a path on a new connection, and returns the status of the response. The request
    /// outlives this future, because a late response shows that the app is slow rather than dead.
    async fn get(&self, app: &App, path: &Uri, has_host: bool) -> io::Result<StatusCode> {
        let mut request = Request::get(path).header(CONNECTION, "close");
        if has_host {
            request = request.header(HOST, app.address.host());
        }
        let request = request.body(full("")).map_err(io::Error::other)?;
        let mut connection = app.connect().await?;
        let (signs, (status, received)) = (Arc::clone(&self.signs), oneshot::channel());
        tokio::spawn(timeout(DEAD_AFTER, async move {
            match connection.send(request).await {
                Ok(response) => {
                    signs.has_answered.store(true, Relaxed);
                    signs.answers_checks.fetch_or(has_host, Relaxed);
                    let _ = status.send(Ok(response.status()));
                    // Hanging up on the body would make many apps log an error.
                    connection.during(discard(response.into_body())).await;
                }
                Err(error) => drop(status.send(Err(io::Error::other(error.into_error())))),
            }
        }));
        received.await.map_err(io::Error::other)?
    }
}

impl Findings {
    fn silence(&self) -> Duration {
        self.answered_at.map_or_default(|at| at.elapsed())
    }

    fn describe(&self, problem: &str) -> String {
        let error = self.error.as_ref().map_or_default(|it| format!(": {it}"));
        format!("the app at {} {problem}{error}", self.address)
    }
}

fn log_state(node: &NodeId, app: &AppAddress, state: AppState, reason: Option<&str>) {
    match state {
        AppState::Absent | AppState::Starting => {}
        AppState::Passing => info!(%node, %app, "the app is healthy"),
        AppState::Failing => warn!(%node, %app, reason, "the app failed a check"),
        AppState::Down => {
            warn!(%node, %app, reason, "the app is down: new keys go to healthy apps, if there are any");
        }
    }
}
