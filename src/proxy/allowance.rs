//! Limits the memory that states take while they move. A body that has no room waits in its socket.

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Body;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::rules::holds::handoff::STATE_BYTES_MAX;

/// How much of a body of unknown length is read before it needs room for the largest.
const UNCOUNTED_BYTES: usize = 1024 * 1024;

/// Room for one state of the largest size, or for many small ones.
///
/// A node has one for the states that it gives, and one for those that it takes. Two nodes that
/// shared theirs could fill them with states for each other.
pub struct Allowance(Arc<Semaphore>);

/// A body, which takes up room until its last reference is dropped.
struct Counted {
    bytes: Vec<u8>,
    _room: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Default for Allowance {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(STATE_BYTES_MAX)))
    }
}

impl Allowance {
    /// Reads a whole body. One that is too large to move takes all of the room, but is still read:
    /// its app no longer has it.
    ///
    /// `interruption` ends a wait for room: with true to read on without any, or with false to
    /// return `None`.
    pub async fn read<B: Body<Data = Bytes> + Unpin, F: Future<Output = bool>>(
        &self,
        mut body: B,
        interruption: impl Fn() -> F,
    ) -> Result<Option<Bytes>, B::Error> {
        let length = body.size_hint().exact().map(usize::try_from);
        let length = length.map(|it| it.unwrap_or(usize::MAX).min(STATE_BYTES_MAX));
        let (mut bytes, mut room, mut has_waited) = (Vec::new(), None, false);
        loop {
            if !has_waited && length.map_or(bytes.len() > UNCOUNTED_BYTES, |it| it > 0) {
                has_waited = true;
                tokio::select! {
                    biased;
                    reserved = self.reserve(length.unwrap_or(STATE_BYTES_MAX)) => room = Some(reserved),
                    reads_on = interruption() => if !reads_on {
                        return Ok(None);
                    },
                }
                bytes.reserve_exact(length.unwrap_or(0));
            }
            let Some(frame) = body.frame().await else {
                break;
            };
            bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
        bytes.shrink_to_fit();
        if let Some(room) = &mut room {
            drop(room.split(room.num_permits().saturating_sub(bytes.len())));
        }
        Ok(Some(Bytes::from_owner(Counted { bytes, _room: room })))
    }

    async fn reserve(&self, bytes: usize) -> OwnedSemaphorePermit {
        let bytes = u32::try_from(bytes).expect("it is at most 64 MiB");
        let room = Arc::clone(&self.0).acquire_many_owned(bytes).await;
        room.expect("the semaphore is never closed")
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::{pending, ready};
    use std::pin::pin;

    use futures_util::{FutureExt as _, stream};
    use http_body_util::{Full, StreamBody};
    use hyper::body::Frame;

    use super::*;

    fn chunks(mebibytes: usize) -> impl Body<Data = Bytes, Error = Infallible> + Unpin {
        let frame = |_| Ok(Frame::data(Bytes::from(vec![7; UNCOUNTED_BYTES])));
        StreamBody::new(stream::iter((0..mebibytes).map(frame)))
    }

    #[test]
    fn a_large_body_waits_until_earlier_ones_are_dropped_and_small_ones_pass() {
        let allowance = Allowance::default();
        let read = |mebibytes| allowance.read(chunks(mebibytes), pending);
        let first = read(40).now_or_never().unwrap().unwrap();
        let sized = |mebibytes: usize| Full::new(Bytes::from(vec![7; mebibytes << 20]));
        assert!(allowance.read(sized(24), pending).now_or_never().is_some());
        assert!(allowance.read(sized(25), pending).now_or_never().is_none());
        for reads_on in [false, true] {
            let interrupted = allowance.read(sized(25), || ready(reads_on)).now_or_never();
            assert_eq!(interrupted.unwrap().unwrap().is_some(), reads_on);
        }
        let mut too_large = pin!(read(65));
        assert!(too_large.as_mut().now_or_never().is_none());
        assert!(read(1).now_or_never().is_some());
        drop(first);
        let too_large = too_large.now_or_never().unwrap().unwrap();
        assert_eq!(too_large.unwrap().len(), 65 << 20);
    }
}
