//! Shares the sessions that read the archive among users, so that one user with many requests holds up only its own.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use ringpost_base::id::UserId;
use ringpost_base::util::lock::locked;
use ringpost_base::util::map::Map;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

/// Maximum number of requests of one user that wait or are under way: an eighth of those of a node.
const USER_REQUESTS_MAX: usize = 128;

/// Why a request has got no permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NoPermit {
    /// Its user has [`USER_REQUESTS_MAX`] others. It has not waited.
    TooMany,
    /// Its user's earlier requests have taken all its time.
    BehindOwn,
    /// The database is too slow for the requests of all.
    Late,
}

/// The right to use one session, until it is dropped.
#[derive(Debug)]
pub(super) struct Permit<'a> {
    _of_all: SemaphorePermit<'a>,
    _of_user: Option<OwnedSemaphorePermit>,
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
    pub async fn take(
        &self,
        user: Option<&UserId>,
        time: Duration,
    ) -> Result<Permit<'_>, NoPermit> {
        let (deadline, mut of_user) = (Instant::now() + time, None);
        if let Some(own) = user.map(|user| self.of(user.account())) {
            if Arc::strong_count(&own) > USER_REQUESTS_MAX {
                return Err(NoPermit::TooMany);
            }
            let permit = timeout_at(deadline, own.acquire_owned()).await;
            of_user = Some(
                permit
                    .ok()
                    .and_then(Result::ok)
                    .ok_or(NoPermit::BehindOwn)?,
            );
        }
        let permit = timeout_at(deadline, self.all.acquire()).await;
        Ok(Permit {
            _of_all: permit.ok().and_then(Result::ok).ok_or(NoPermit::Late)?,
            _of_user: of_user,
        })
    }

    fn of(&self, user: UserId) -> Arc<Semaphore> {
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
    async fn a_user_with_many_requests_holds_up_only_its_own() {
        let permits = Permits::new(4);
        let [eve, ann] = ["eve", "ann"].map(|name| UserId::new(name).unwrap());
        let take = |user| Box::pin(permits.take(Some(user), Duration::from_secs(60)));
        let mut flood: Vec<_> = (0..USER_REQUESTS_MAX).map(|_| take(&eve)).collect();
        let begun = flood.iter_mut().filter_map(FutureExt::now_or_never);
        let begun: Vec<_> = begun.map(Result::unwrap).collect();
        assert_eq!(begun.len(), 2);
        assert_eq!(take(&eve).await.unwrap_err(), NoPermit::TooMany);
        assert!(take(&ann).await.is_ok());
        flood.pop();
        let late = permits.take(Some(&eve), Duration::ZERO).await;
        assert_eq!(late.unwrap_err(), NoPermit::BehindOwn);
    }
}
