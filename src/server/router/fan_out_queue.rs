//! Rooms that wait for their next turn of fan-out.

use std::collections::VecDeque;
use std::sync::Mutex;

use ringpost_base::id::RoomName;
use ringpost_base::util::lock::locked;
use tokio::sync::Notify;

/// Rooms whose listeners have not got all messages yet. Each room is here at most once, which bounds the queue.
#[derive(Debug, Default)]
pub struct FanOutQueue {
    rooms: Mutex<VecDeque<RoomName>>,
    pushed: Notify,
}

impl FanOutQueue {
    /// Adds a room that is not in the queue, and wakes the task that runs the turns.
    pub fn push(&self, room: RoomName) {
        locked(&self.rooms).push_back(room);
        self.pushed.notify_one();
    }

    /// Takes the room that has waited longest.
    pub fn pop(&self) -> Option<RoomName> {
        locked(&self.rooms).pop_front()
    }

    /// Waits until a room was pushed since the last wait.
    pub async fn wait(&self) {
        self.pushed.notified().await;
    }
}
