//! Keeps one `read` request per room in flight. A position covers all earlier ones, so only the
//! newest of those that are waiting has to be sent.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};

use ringpost_base::util::lock::locked;

use super::messages::Position;
use super::send_error::SendError;

/// The rooms that are being marked as read.
#[derive(Debug, Default)]
pub(super) struct Reads(Mutex<HashMap<String, Weak<Room>>>);

#[derive(Debug)]
struct Room {
    newest: Mutex<Position>,
    /// The last position that the node accepted. Locked while a request is in flight.
    accepted: tokio::sync::Mutex<Option<Position>>,
}

impl Reads {
    /// Returns once the node has accepted `position` or a newer one. `send` makes the request.
    pub async fn mark<F: Future<Output = Result<(), SendError>>>(
        &self,
        room: &str,
        position: &Position,
        send: impl Fn(Position) -> F,
    ) -> Result<(), SendError> {
        let room = self.enter(room, position);
        let mut accepted = room.accepted.lock().await;
        if accepted.as_ref().is_some_and(|it| covers(it, position)) {
            return Ok(());
        }
        let newest = locked(&room.newest).clone();
        if covers(&newest, position) && newest != *position && send(newest.clone()).await.is_ok() {
            *accepted = Some(newest);
        } else {
            // Another caller's invalid position must not fail this one.
            send(position.clone()).await?;
            *accepted = Some(position.clone());
        }
        Ok(())
    }

    /// Waits for the calls of [`Self::mark`] that are in progress.
    pub async fn finish(&self) {
        let rooms: Vec<_> = locked(&self.0).values().filter_map(Weak::upgrade).collect();
        for room in rooms {
            drop(room.accepted.lock().await);
        }
    }

    fn enter(&self, name: &str, position: &Position) -> Arc<Room> {
        let mut rooms = locked(&self.0);
        if let Some(room) = rooms.get(name).and_then(Weak::upgrade) {
            let mut newest = locked(&room.newest);
            if !covers(&newest, position) {
                newest.clone_from(position);
            }
            drop(newest);
            return room;
        }
        let room = Arc::new(Room {
            newest: Mutex::new(position.clone()),
            accepted: tokio::sync::Mutex::default(),
        });
        rooms.retain(|_, room| room.strong_count() > 0);
        rooms.insert(name.to_owned(), Arc::downgrade(&room));
        room
    }
}

/// Positions of different epochs are not comparable.
fn covers(one: &Position, other: &Position) -> bool {
    one.epoch == other.epoch && one.offset >= other.offset
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sends_only_the_newest_of_the_waiting_positions() {
        let (reads, offsets) = (Reads::default(), Mutex::new(Vec::new()));
        let send = async |position: Position| {
            locked(&offsets).push(position.offset);
            tokio::task::yield_now().await;
            Ok(())
        };
        let positions = [1, 2, 4, 3].map(|offset| Position::new("e", offset));
        let mark = |index: usize| reads.mark("r", &positions[index], &send);
        tokio::try_join!(mark(0), mark(1), mark(2), mark(3)).unwrap();
        assert_eq!(*locked(&offsets), [1, 4]);
    }
}
