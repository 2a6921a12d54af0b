//! The queue of rooms waiting for a fan-out turn.

use std::collections::VecDeque;
use std::sync::Mutex;

use ringpost_base::util::lock::locked;
use ringpost_common::id::RoomName;
use tokio::sync::Notify;

/// Rooms with messages still to deliver to their listeners. Each room appears at most once, which
/// bounds the queue.
#[derive(Debug, Default)]
pub struct FanOutQueue {
    rooms: Mutex<VecDeque<RoomName>>,
    pushed: Notify,
}

impl FanOutQueue {
    /// Enqueues a room, which must not already be queued, and wakes the fan-out task.
    pub fn push(&self, room: RoomName) {
        locked(&self.rooms).push_back(room);
        self.pushed.notify_one();
    }

    /// Dequeues the room that has waited longest.
    pub fn pop(&self) -> Option<RoomName> {
        locked(&self.rooms).pop_front()
    }

    /// Waits until a room has been pushed since the last call.
    pub async fn wait(&self) {
        self.pushed.notified().await;
    }
}
