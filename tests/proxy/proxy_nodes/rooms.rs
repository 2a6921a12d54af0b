//! The state of an app that is careless in the usual way. An instance loads a room on its first
//! WebSocket, and saves it unconditionally after its last. Two instances at once lose updates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

/// How long after its last WebSocket a room reaches the store. A client reconnects sooner.
const SAVE_TIME: Duration = Duration::from_millis(300);

pub type Updates = BTreeSet<String>;

/// The store that all instances share, and what each of them has in memory.
#[derive(Default, Clone)]
pub struct Rooms(Arc<Mutex<BTreeMap<String, Room>>>);

#[derive(Default)]
struct Room {
    saved: Updates,
    /// By the name of the instance.
    loaded: BTreeMap<String, Loaded>,
}

struct Loaded {
    sockets: usize,
    updates: Updates,
}

impl Rooms {
    /// Adds a WebSocket to a room, which the instance loads unless it has it in memory.
    pub fn join(&self, room: &str, app: &str) -> Seat {
        let mut rooms = self.lock();
        let Room { saved, loaded } = rooms.entry(room.to_owned()).or_default();
        let load = || Loaded {
            sockets: 0,
            updates: saved.clone(),
        };
        loaded.entry(app.to_owned()).or_insert_with(load).sockets += 1;
        Seat {
            rooms: self.clone(),
            room: room.to_owned(),
            app: app.to_owned(),
        }
    }

    /// Returns the instances that have a room in memory, and its updates on each.
    pub fn instances(&self, room: &str) -> BTreeMap<String, Updates> {
        let rooms = self.lock();
        let loaded = rooms.get(room).into_iter().flat_map(|room| &room.loaded);
        let copies = loaded.map(|(app, loaded)| (app.clone(), loaded.updates.clone()));
        copies.collect()
    }

    fn save_if_empty(&self, room: &str, app: &str) {
        let mut rooms = self.lock();
        let room = rooms.get_mut(room).expect("the room was joined");
        if room.loaded.get(app).is_some_and(|it| it.sockets == 0) {
            room.saved = room.loaded.remove(app).expect("it is loaded").updates;
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Room>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One WebSocket's place in a room. Dropping it leaves the room.
pub struct Seat {
    rooms: Rooms,
    room: String,
    app: String,
}

impl Seat {
    pub fn update(&self, update: String) {
        self.with_room(|room| room.updates.insert(update));
    }

    fn with_room<R>(&self, f: impl FnOnce(&mut Loaded) -> R) -> R {
        let mut rooms = self.rooms.lock();
        let room = rooms.get_mut(&self.room);
        let loaded = room.and_then(|room| room.loaded.get_mut(&self.app));
        f(loaded.expect("a room with a WebSocket is loaded"))
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.with_room(|room| room.sockets -= 1);
        let (rooms, room, app) = (self.rooms.clone(), self.room.clone(), self.app.clone());
        thread::spawn(move || {
            thread::sleep(SAVE_TIME);
            rooms.save_if_empty(&room, &app);
        });
    }
}
