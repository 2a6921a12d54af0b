//! The task that expires sessions' permissions on time, and renews the leases that the backend has
//! granted.
//!
//! A *lease* here is a session's time-limited permission for a subscription, granted by an
//! authorization callback. It is unrelated to the lease that a node holds from the coordinator.
//!
//! 1. `enforce` waits until a session is due, and rechecks its permissions. That returns the leases
//!    that need renewing.
//! 2. A separate task renews each of them from the cache, or waits for a *permit* (which limits
//!    concurrent backend requests) and sends the callback.
//! 3. The result goes back to `Permissions`, which applies it to the session.
//!
//! A lease is *confirmed* if the backend allowed it and the session's claims have not changed
//! since.

use std::sync::Arc;

use futures_util::future::join;
use futures_util::{StreamExt as _, stream};
use ringpost_engine::router::{Session, TICK};
use ringpost_engine::session::{CALLBACKS_PER_USER_MAX, Permissions};
use ringpost_messaging::auth::access::{Lease, Leased};
use ringpost_net::runtime::tasks::Tasks;
use tokio::time::{Instant, MissedTickBehavior};

use super::access::AccessBackend;

/// Rechecks each session's permissions as they come due, until the node stops.
///
/// This never waits for the backend, because renewals run in their own tasks. A lease has at most
/// one callback in flight, although a callback whose lease has ended keeps waiting for its permit.
pub(crate) async fn enforce(
    permissions: Arc<Permissions>,
    backend: Option<Arc<AccessBackend>>,
    tasks: Tasks,
) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        permissions.wait_until_due().await;
        // Batch the checks by tick, so that not every session wakes a thread.
        ticks.tick().await;
        let now = Instant::now().into_std();
        while let Some(session) = permissions.next_due(now) {
            let to_renew = permissions.check_permissions(&session);
            if let Some(backend) = backend.as_ref().filter(|_| !to_renew.is_empty()) {
                let permissions = Arc::clone(&permissions);
                let backend = Arc::clone(backend);
                tasks.spawn(async move { renew(&permissions, &backend, &session, to_renew).await });
            }
            tokio::task::coop::consume_budget().await;
        }
    }
}

/// Renews one session's leases. Unconfirmed leases compete with clients for permits, so they are
/// renewed separately and cannot delay the confirmed ones.
async fn renew(
    permissions: &Permissions,
    backend: &AccessBackend,
    session: &Arc<Session>,
    to_renew: Vec<(Leased, Lease)>,
) {
    let (confirmed, unconfirmed) = to_renew
        .into_iter()
        .partition(|(_, lease)| lease.is_confirmed);
    let confirmed = renew_all(permissions, backend, session, confirmed);
    join(
        confirmed,
        renew_all(permissions, backend, session, unconfirmed),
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
        .for_each_concurrent(CALLBACKS_PER_USER_MAX, renew)
        .await;
}

async fn renew_one(
    permissions: &Permissions,
    backend: &AccessBackend,
    session: &Arc<Session>,
    leased: &Leased,
    lease: &Lease,
) {
    // A cached response never yields, and a session may have thousands of leases.
    tokio::task::coop::consume_budget().await;
    let mut permit = None;
    // Rebuild the callback after waiting for a permit. The claims may have changed in the meantime,
    // and holding a copy of them while waiting would waste memory.
    while let Some(renewal) = permissions.begin_renewal(session, leased) {
        let result = match (backend.cached_renewal(&renewal.question), permit) {
            (Some(cached), _) => cached,
            (None, Some(permit)) => backend.renew(&renewal.question, permit).await,
            (None, None) => {
                drop(renewal);
                permit = Some(backend.renewal_permit(session.user(), lease).await);
                continue;
            }
        };
        return permissions.end_renewal(session, leased, &renewal, result);
    }
}
