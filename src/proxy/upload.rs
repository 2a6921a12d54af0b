//! Watches a request body: whether its client has stopped sending, and whether all of it has left.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Sleep, sleep};

/// How long a client may send nothing of a body that we are waiting for. nginx has the same default.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A body that calls `on_stall` once it has kept its reader waiting for [`STALL_TIMEOUT`]. Time in
/// which the app does not read does not count.
pub struct Upload<B, F> {
    body: B,
    /// Set while the reader waits.
    timer: Option<Pin<Box<Sleep>>>,
    on_stall: Option<F>,
}

impl<B, F> Upload<B, F> {
    pub fn new(body: B, on_stall: F) -> Self {
        Self {
            body,
            timer: None,
            on_stall: Some(on_stall),
        }
    }
}

impl<B: Body + Unpin, F: FnOnce() + Unpin> Body for Upload<B, F> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        if frame.is_ready() {
            self.timer = None;
            return frame;
        }
        let timer = self
            .timer
            .get_or_insert_with(|| Box::pin(sleep(STALL_TIMEOUT)));
        ready!(timer.as_mut().poll(cx));
        if let Some(on_stall) = self.on_stall.take() {
            on_stall();
        }
        Poll::Pending
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A body that sets a flag once all of it has been taken.
pub struct Tracked<B>(pub B, pub Arc<AtomicBool>);

impl<B: Body + Unpin> Body for Tracked<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let frame = ready!(Pin::new(&mut self.0).poll_frame(cx));
        let is_last = |frame: &Frame<_>| frame.is_trailers() || self.0.is_end_stream();
        if frame
            .as_ref()
            .is_none_or(|it| it.as_ref().is_ok_and(is_last))
        {
            self.1.store(true, Relaxed);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::{StreamExt as _, stream};
    use http_body_util::{BodyExt as _, StreamBody};
    use tokio::sync::oneshot;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_time_without_progress_counts() {
        let slow = stream::iter(0..3).then(|_| async {
            sleep(STALL_TIMEOUT * 9 / 10).await;
            Ok::<_, Infallible>(Frame::data(&b"x"[..]))
        });
        let body = StreamBody::new(Box::pin(slow.chain(stream::pending())));
        let (stall, mut stalled) = oneshot::channel();
        let mut upload = Upload::new(body, || _ = stall.send(Instant::now()));
        for _ in 0..3 {
            assert!(upload.frame().await.is_some());
            // The app is slow to read.
            sleep(2 * STALL_TIMEOUT).await;
        }
        let waiting_since = Instant::now();
        tokio::select! {
            _ = upload.frame() => panic!("nothing more arrives"),
            at = &mut stalled => assert_eq!(at, Ok(waiting_since + STALL_TIMEOUT)),
        }
    }
}
