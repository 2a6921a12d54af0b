//! The app, which keeps a room in memory for as long as its operator has allowed.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_proxy::rules::lifecycle::Signal;

use crate::clients::Room;
use crate::settings::{DRIFT_MAX, Mode};
use crate::world::{World, ms};

/// One run of the app. All times are true times.
pub struct App {
    listens_at: Duration,
    /// It fails its health checks until then, but still serves.
    pub fails_until: Duration,
    exits_at: Duration,
    /// How long it takes to exit on SIGTERM, and on SIGKILL.
    save_time: Duration,
    kill_time: Duration,
    /// How long it keeps a room after its last connection, or `None` for as long as it runs.
    unload_time: Option<Duration>,
    rooms: BTreeMap<Room, Usage>,
}

#[derive(Default)]
struct Usage {
    connections: usize,
    closed_at: Duration,
    /// How many requests the room has served, on any instance.
    state: u64,
}

impl App {
    pub fn start(world: &mut World) -> Self {
        // A declaration must be true on every node's clock.
        let delay = world.settings.timing().handoff_delay;
        let delay = delay.div_f64(1.0 + DRIFT_MAX);
        Self {
            listens_at: world.now + world.up_to_one_of(&[50, 2000]),
            fails_until: Duration::ZERO,
            exits_at: Duration::MAX,
            save_time: world.up_to_one_of(&[50, 2000, 8000]),
            kill_time: world.up_to(ms(50)),
            unload_time: (!matches!(world.settings.mode, Mode::Command | Mode::Cooperating))
                .then_some(delay),
            rooms: BTreeMap::new(),
        }
    }

    pub fn is_listening(&self, now: Duration) -> bool {
        (self.listens_at..self.exits_at).contains(&now)
    }

    pub fn has_exited(&self, now: Duration) -> bool {
        now >= self.exits_at
    }

    pub fn signal(&mut self, now: Duration, signal: Signal) {
        self.exits_at = self.exits_at.min(match signal {
            Signal::Terminate => now + self.save_time,
            Signal::Kill => now + self.kill_time,
        });
    }

    /// Returns the room's new state.
    pub fn open(&mut self, room: Room) -> u64 {
        let usage = self.rooms.entry(room).or_default();
        usage.connections += 1;
        usage.state += 1;
        usage.state
    }

    pub fn delete(&mut self, room: Room) -> Option<u64> {
        let usage = self.rooms.remove(&room)?;
        assert_eq!(usage.connections, 0, "room {room} is unloaded while in use");
        Some(usage.state)
    }

    pub fn put(&mut self, room: Room, state: u64) {
        self.delete(room);
        self.rooms.entry(room).or_default().state = state;
    }

    pub fn rooms(&self) -> impl Iterator<Item = Room> {
        self.rooms.keys().copied()
    }

    pub fn close(&mut self, now: Duration, room: Room) {
        let usage = self.rooms.get_mut(&room).expect("it is open");
        (usage.connections, usage.closed_at) = (usage.connections - 1, now);
    }

    /// Returns whether it could still save this room.
    pub fn has(&self, now: Duration, room: Room) -> bool {
        let is_loaded = |it: &Usage| {
            it.connections > 0
                || self
                    .unload_time
                    .is_none_or(|time| now < it.closed_at + time)
        };
        !self.has_exited(now) && self.rooms.get(&room).is_some_and(is_loaded)
    }
}
