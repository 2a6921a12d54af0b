//! The task that ends rights on time, and asks the backend to renew those that rest on its answers.

use std::sync::Arc;

use futures_util::future::join;
use futures_util::{StreamExt as _, stream};
use ringpost_messaging::auth::access::{Lease, Leased};
use tokio::time::{Instant, MissedTickBehavior};

use super::access::AccessBackend;
use crate::router::{Session, TICK};
use crate::runtime::tasks::Tasks;
use crate::session::{Permissions, QUESTIONS_OF_USER_MAX};

/// Checks the sessions that are due, until the node stops. It never waits for the backend: renewals have their own
/// tasks. A lease has one question at a time, but the question about a lease that has ended still waits for its permit.
pub(crate) async fn enforce(
    permissions: Arc<Permissions>,
    backend: Option<Arc<AccessBackend>>,
    tasks: Tasks,
) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        permissions.wait_until_due().await;
        // The checks of many sessions gather, so that not each of them wakes a thread.
        ticks.tick().await;
        let now = Instant::now().into_std();
        while let Some(session) = permissions.next_due(now) {
            let to_ask = permissions.check_permissions(&session);
            if let Some(backend) = backend.as_ref().filter(|_| !to_ask.is_empty()) {
                let (permissions, backend) = (Arc::clone(&permissions), Arc::clone(backend));
                tasks.spawn(async move { renew(&permissions, &backend, &session, to_ask).await });
            }
            tokio::task::coop::consume_budget().await;
        }
    }
}

/// Asks about the leases of one session. Those that wait for clients' permits do not hold up the others.
async fn renew(
    permissions: &Permissions,
    backend: &AccessBackend,
    session: &Arc<Session>,
    to_ask: Vec<(Leased, Lease)>,
) {
    let (confirmed, in_doubt) = to_ask
        .into_iter()
        .partition(|(_, lease)| lease.is_confirmed);
    let confirmed = renew_all(permissions, backend, session, confirmed);
    join(
        confirmed,
        renew_all(permissions, backend, session, in_doubt),
    )
    .await;
}

async fn renew_all(
    permissions: &Permissions,
    backend: &AccessBackend,
    session: &Arc<Session>,
    leases: Vec<(Leased, Lease)>,
) {
    let renew = |(leased, lease)| async move {
        renew_one(permissions, backend, session, &leased, &lease).await;
    };
    let leases = stream::iter(leases);
    leases
        .for_each_concurrent(QUESTIONS_OF_USER_MAX, renew)
        .await;
}

async fn renew_one(
    permissions: &Permissions,
    backend: &AccessBackend,
    session: &Arc<Session>,
    leased: &Leased,
    lease: &Lease,
) {
    // Cached answers need no wait, and a session may have thousands.
    tokio::task::coop::consume_budget().await;
    let mut permit = None;
    // The question is built again after the wait: the claims may change meanwhile, and a copy of them takes memory.
    while let Some(renewal) = permissions.begin_renewal(session, leased) {
        let answer = match (backend.fresh(&renewal.question), permit) {
            (Some(cached), _) => cached,
            (None, Some(permit)) => backend.renew(&renewal.question, permit).await,
            (None, None) => {
                drop(renewal);
                permit = Some(backend.renewal_permit(session.user(), lease).await);
                continue;
            }
        };
        return permissions.end_renewal(session, leased, &renewal, answer);
    }
}
