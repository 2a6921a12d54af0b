//! The send path of the HTTP API.

use futures_util::future::join_all;
use ringpost_common::error::ErrorCode;
use ringpost_common::util::trace::TraceContext;
use ringpost_engine::router::Quota;
use ringpost_protocol::api::submission::{Item, Rejected};
use ringpost_protocol::client::Receipt;
use tokio::time::timeout_at;

use super::Admin;

/// A message's ID, if it had a valid one, and its receipt.
pub(super) type IdAndReceipt = (Option<String>, Receipt);

impl Admin {
    /// Like [`Self::send_all`], but for a single message.
    pub(super) async fn send_one(
        &self,
        item: Result<Item<'_>, Rejected>,
        trace: Option<TraceContext>,
    ) -> IdAndReceipt {
        self.send_all(vec![item], trace).await.swap_remove(0)
    }

    /// Sends a request's valid messages in order, and returns a receipt for every item.
    ///
    /// Load shedding is all or nothing: if the node is overloaded, none of the messages is sent.
    pub(super) async fn send_all(
        &self,
        mut items: Vec<Result<Item<'_>, Rejected>>,
        trace: Option<TraceContext>,
    ) -> Vec<IdAndReceipt> {
        let valid = items.iter().flatten().map(|item| (&item.from, &item.send));
        let overload = self.service.admit(valid).err();
        if overload.is_none() {
            self.authorize_all(&mut items).await;
        }
        let sent = items.into_iter().map(|item| match (item, &overload) {
            (Ok(item), Some(rejection)) => {
                let rejected = (Some(item.send.id.into_owned()), rejection.clone());
                self.start_send(Err(rejected), trace)
            }
            (item, _) => self.start_send(item, trace),
        });
        join_all(sent).await
    }

    /// Replaces each message with `as_user` that its sender may not send with its rejection.
    async fn authorize_all(&self, items: &mut [Result<Item<'_>, Rejected>]) {
        let deadline = self.router.deadline();
        for result in items {
            let Ok(Item {
                from,
                send,
                as_user: true,
            }) = result
            else {
                continue;
            };
            let authorized = self.impersonation.authorize_send(from, send);
            let rejection = match timeout_at(deadline.into(), authorized).await {
                Ok(Ok(())) => continue,
                Ok(Err(rejection)) => rejection,
                Err(_) => ErrorCode::Unreachable.into(),
            };
            if rejection.code.retry() {
                // Otherwise, a later part of an open message could overtake the retry.
                self.router.record_rate_limited(from, None, send);
            }
            *result = Err((Some(send.id.to_string()), rejection));
        }
    }

    /// Sends a valid message immediately, and returns a future for its receipt. The send does not
    /// wait for the future to be polled, which keeps a batch in order.
    fn start_send(
        &self,
        item: Result<Item<'_>, Rejected>,
        trace: Option<TraceContext>,
    ) -> impl Future<Output = IdAndReceipt> + use<> {
        let sent = item.map(
            |Item {
                 from,
                 send,
                 as_user,
             }| {
                let id = send.id.clone().into_owned();
                let quota = if as_user {
                    Quota::Sender
                } else {
                    Quota::Backends
                };
                (id, self.service.send_within(quota, &from, &send, trace))
            },
        );
        async move {
            match sent {
                Ok((id, receipt)) => {
                    let receipt = receipt.await.unwrap_or_else(|_| ErrorCode::Unknown.into());
                    (Some(id), receipt.receipt)
                }
                Err((id, rejection)) => (id, rejection.into()),
            }
        }
    }
}
