//! Pauses in the conversations, which let their owners passivate them.
//!
//! A lull's length is random, so the request that ends it arrives at any stage of a passivation.

use rand::RngExt as _;

use super::ChatRequest;
use crate::client::Call;
use crate::scenario::{MS, SECOND};
use crate::world::World;

impl World {
    /// Returns whether the actors leave the rooms alone for now.
    pub fn is_lull(&self) -> bool {
        self.now < self.chat.lull_until && !self.quiet
    }

    /// Occasionally starts a lull, once most members have been added.
    pub(super) fn schedule_lull(&mut self) {
        let Some(passivate_after) = self.scenario.passivate_after else {
            return;
        };
        if self.now > 3 * SECOND && !self.is_lull() && self.rng.random_bool(0.03) {
            let time = passivate_after + self.rng.random_range(300 * MS..2500 * MS);
            self.trace
                .log(format_args!("== a lull of {} ms", time / MS));
            self.chat.lull_until = self.now + time;
        }
    }

    /// Makes an app close the open messages that would keep a room active. It may also request its
    /// room list, which activates nothing.
    pub(super) fn act_in_lull(&mut self, client: usize) {
        for room in 0..self.chat.rooms.len() {
            self.close_open_messages(client, room);
        }
        if self.rng.random_bool(0.4) && !self.awaits(client, Call::Chat(ChatRequest::Rooms)) {
            self.list(client);
        }
    }
}
