//! Sends the messages of one call of a backend, for HTTP and gRPC alike.

use futures_util::future::join_all;
use ringpost_base::error::ErrorCode;
use ringpost_base::util::trace::TraceContext;
use ringpost_protocol::api::order::{Item, Rejected};
use ringpost_protocol::client::Receipt;

use super::Admin;

/// The id of a message, if it is valid, and the receipt.
pub(super) type IdAndReceipt = (Option<String>, Receipt);

impl Admin {
    /// Like [`Self::send_all`], for one message.
    pub(super) async fn send_one(
        &self,
        item: Result<Item<'_>, Rejected>,
        trace: Option<TraceContext>,
    ) -> IdAndReceipt {
        self.send_all(vec![item], trace).await.swap_remove(0)
    }

    /// Sends the messages of a call that are not refused already, or under overload none. Returns the receipt of each.
    pub(super) async fn send_all(
        &self,
        items: Vec<Result<Item<'_>, Rejected>>,
        trace: Option<TraceContext>,
    ) -> Vec<IdAndReceipt> {
        let valid = items.iter().flatten().map(|item| (&item.from, &item.send));
        let overload = self.service.admit(valid).err();
        let sent = items.into_iter().map(|item| match (item, &overload) {
            (Ok(item), Some(rejection)) => {
                let rejected = (Some(item.send.id.into_owned()), rejection.clone().into());
                self.begin_send(Err(rejected), trace)
            }
            (item, _) => self.begin_send(item, trace),
        });
        join_all(sent).await
    }

    /// Sends a message at once, unless it is already refused. The future waits for the receipt.
    fn begin_send(
        &self,
        item: Result<Item<'_>, Rejected>,
        trace: Option<TraceContext>,
    ) -> impl Future<Output = IdAndReceipt> + use<> {
        let sent = item.map(|Item { from, send }| {
            let id = send.id.clone().into_owned();
            (id, self.service.send(&from, &send, trace))
        });
        async move {
            match sent {
                Ok((id, receipt)) => {
                    let receipt = receipt.await.unwrap_or_else(|_| ErrorCode::Unknown.into());
                    (Some(id), receipt.receipt)
                }
                Err((id, fault)) => {
                    let receipt = Receipt::Failed {
                        code: fault.code,
                        message: fault.message.into(),
                        retry_after: fault.retry_after,
                        state: None,
                    };
                    (id, receipt)
                }
            }
        }
    }
}
