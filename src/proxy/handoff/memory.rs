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
    pub async fn read<B: Body<Data = Bytes> + Unpin>(
        &self,
        mut body: B,
    ) -> Result<Bytes, B::Error> {
        let (mut bytes, mut room) = (Vec::new(), None);
        if let Some(length) = body.size_hint().exact().filter(|it| *it > 0) {
            let length =
                usize::try_from(length).map_or(STATE_BYTES_MAX, |it| it.min(STATE_BYTES_MAX));
            room = Some(self.reserve(length).await);
            bytes.reserve_exact(length);
        }
        while let Some(frame) = body.frame().await {
            let data = frame?.into_data().unwrap_or_default();
            if room.is_none() && bytes.len() + data.len() > UNCOUNTED_BYTES {
                room = Some(self.reserve(STATE_BYTES_MAX).await);
            }
            bytes.extend_from_slice(&data);
        }
        bytes.shrink_to_fit();
        if let Some(room) = &mut room {
            drop(room.split(room.num_permits().saturating_sub(bytes.len())));
        }
        Ok(Bytes::from_owner(Counted { bytes, _room: room }))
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
        let first = allowance.read(chunks(40)).now_or_never().unwrap().unwrap();
        let sized = |mebibytes: usize| Full::new(Bytes::from(vec![7; mebibytes << 20]));
        assert!(allowance.read(sized(24)).now_or_never().is_some());
        assert!(allowance.read(sized(25)).now_or_never().is_none());
        let mut too_large = pin!(allowance.read(chunks(65)));
        assert!(too_large.as_mut().now_or_never().is_none());
        assert!(allowance.read(chunks(1)).now_or_never().is_some());
        drop(first);
        assert_eq!(too_large.now_or_never().unwrap().unwrap().len(), 65 << 20);
    }
}
