//! The task that ends rights on time, and asks the backend to renew those that rest on its answers.

use std::sync::Arc;
use std::time::Instant;

use futures_util::{StreamExt as _, stream};
use tokio::time::MissedTickBehavior;

use crate::access_backend::{AccessBackend, OF_USER_MAX};
use crate::core::access::Leased;
use crate::dispatch::{Dispatch, Session, TICK};
use crate::tasks::Tasks;

/// Checks the sessions that are due, until the node stops. It never waits for the backend: renewals have their own
/// tasks, at most one for each lease.
pub(crate) async fn enforce(
    dispatch: Arc<Dispatch>,
    backend: Option<Arc<AccessBackend>>,
    tasks: Tasks,
) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let now = Instant::now();
        while let Some(session) = dispatch.next_due(now) {
            let to_ask = dispatch.check_rights(&session);
            if let Some(backend) = backend.as_ref().filter(|_| !to_ask.is_empty()) {
                let (dispatch, backend) = (Arc::clone(&dispatch), Arc::clone(backend));
                tasks.spawn(async move { renew(&dispatch, &backend, &session, to_ask).await });
            }
            tokio::task::coop::consume_budget().await;
        }
    }
}

async fn renew(
    dispatch: &Dispatch,
    backend: &AccessBackend,
    session: &Arc<Session>,
    to_ask: Vec<Leased>,
) {
    let renew_one = |leased| async move {
        // The turn comes first, so that a renewal that waits does not keep a copy of the claims.
        let turn = backend.renewal_turn(session.user()).await;
        if let Some(renewal) = dispatch.begin_renewal(session, &leased) {
            let answer = backend.renew(&renewal.question, turn, dispatch).await;
            dispatch.end_renewal(session, &leased, &renewal, answer);
        }
    };
    let to_ask = stream::iter(to_ask);
    to_ask.for_each_concurrent(OF_USER_MAX, renew_one).await;
}
