//! Shares the sessions that read the archive among users, so that one user with many requests holds up only its own.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use ringpost_base::util::lock::locked;
use ringpost_base::util::map::Map;
use ringpost_common::id::UserId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

/// Maximum number of requests of one user that wait or are under way: an eighth of those of a node.
const USER_REQUESTS_MAX: usize = 128;

/// Why a request has got no permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PermitError {
    /// Its user has [`USER_REQUESTS_MAX`] others. It has not waited.
    TooMany,
    /// Its user's earlier requests have taken all its time.
    UserBacklog,
    /// The database is too slow for the requests of all.
    TimedOut,
}

/// The right to use one session, until it is dropped.
#[derive(Debug)]
pub(super) struct Permit<'a> {
    _shared: SemaphorePermit<'a>,
    _per_user: Option<OwnedSemaphorePermit>,
}

/// The permits for some sessions, of which one user has at most half.
#[derive(Debug)]
pub(super) struct Permits {
    all: Semaphore,
    per_user: usize,
    /// Each request of a user holds one strong reference. Users without any are removed when the next one comes.
    by_user: Mutex<Map<UserId, Weak<Semaphore>>>,
}

impl Permits {
    /// Creates the permits for so many sessions.
    pub fn new(sessions: usize) -> Self {
        Self {
            all: Semaphore::new(sessions),
            per_user: sessions.div_ceil(2),
            by_user: Mutex::default(),
        }
    }

    /// Waits for a permit, for at most `time`. Only a request without a `user` may have any of the sessions.
    pub async fn acquire(
        &self,
        user: Option<&UserId>,
        time: Duration,
    ) -> Result<Permit<'_>, PermitError> {
        let deadline = Instant::now() + time;
        let mut user_permit = None;
        if let Some(own) = user.map(|user| self.user_semaphore(user.account())) {
            if Arc::strong_count(&own) > USER_REQUESTS_MAX {
                return Err(PermitError::TooMany);
            }
            let permit = timeout_at(deadline, own.acquire_owned()).await;
            user_permit = Some(
                permit
                    .ok()
                    .and_then(Result::ok)
                    .ok_or(PermitError::UserBacklog)?,
            );
        }
        let permit = timeout_at(deadline, self.all.acquire()).await;
        Ok(Permit {
            _shared: permit
                .ok()
                .and_then(Result::ok)
                .ok_or(PermitError::TimedOut)?,
            _per_user: user_permit,
        })
    }

    fn user_semaphore(&self, user: UserId) -> Arc<Semaphore> {
        let mut by_user = locked(&self.by_user);
        by_user
            .get(&user)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                by_user.retain(|_, permits| permits.strong_count() > 0);
                let permits = Arc::new(Semaphore::new(self.per_user));
                by_user.insert(user, Arc::downgrade(&permits));
                permits
            })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_user_with_many_requests_does_not_delay_others() {
        let permits = Permits::new(4);
        let [eve, ann] = ["eve", "ann"].map(|name| UserId::new(name).unwrap());
        let acquire = |user| Box::pin(permits.acquire(Some(user), Duration::from_secs(60)));
        let mut flood: Vec<_> = (0..USER_REQUESTS_MAX).map(|_| acquire(&eve)).collect();
        let granted = flood.iter_mut().filter_map(FutureExt::now_or_never);
        let granted: Vec<_> = granted.map(Result::unwrap).collect();
        assert_eq!(granted.len(), 2);
        assert_eq!(acquire(&eve).await.unwrap_err(), PermitError::TooMany);
        assert!(acquire(&ann).await.is_ok());
        flood.pop();
        let late = permits.acquire(Some(&eve), Duration::ZERO).await;
        assert_eq!(late.unwrap_err(), PermitError::UserBacklog);
    }
}
