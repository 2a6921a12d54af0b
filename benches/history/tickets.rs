//! The data set: support tickets, each between its own customer and an agent.
//!
//! A ticket is a function of its number, so the benchmark can check any of them without storing it.

use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::ops::Range;
use std::path::Path;

use ringpost_testkit::backend::message;
use serde_json::{Value, json};

/// Messages per imported ticket.
pub const MESSAGES: u32 = 10;
/// Unread messages in a ticket that its agent has not finished reading.
pub const UNREAD: u32 = 2;
/// The agent who has one ticket in every [`GROUP`], of which only a few are unread.
pub const VETERAN: &str = "veteran";
/// The agent who has as many unread tickets as [`VETERAN`], and no others.
pub const NOVICE: &str = "novice";

/// Imported tickets come in groups of this size. The first of a group belongs to [`VETERAN`], the
/// second may belong to [`NOVICE`], and the third may get a follow-up.
const GROUP: u32 = 20;
const UNREAD_TICKETS_MAX: u32 = 100;
const FOLLOW_UPS_MAX: u32 = 1000;
/// Number of agents who share the remaining tickets.
const AGENTS: u32 = 1000;
/// The time of the first imported message, in ms since the Unix epoch.
const FIRST_MS: u64 = 1_550_000_000_000;

/// All tickets. The imported ones are numbered first.
#[derive(Clone, Copy)]
pub struct Tickets {
    groups: u32,
}

impl Tickets {
    /// Rounds `imported` up to a multiple of [`GROUP`].
    pub fn new(imported: u32) -> Self {
        let groups = imported.div_ceil(GROUP).max(1);
        Self { groups }
    }

    pub fn imported(self) -> u32 {
        self.groups * GROUP
    }

    /// Returns the numbers of the tickets that are created through the API.
    pub fn created(self) -> Range<u32> {
        self.imported()..self.imported() + self.imported() / 5
    }

    pub fn veteran_tickets(self) -> u32 {
        self.groups
    }

    /// Returns how many unread tickets [`VETERAN`] and [`NOVICE`] each have.
    pub fn unread_tickets(self) -> u32 {
        self.groups.min(UNREAD_TICKETS_MAX)
    }

    /// Returns the imported tickets that get one more message.
    pub fn followed_up(self) -> impl Iterator<Item = Ticket> {
        let all = (2..self.imported()).step_by(GROUP as usize);
        all.map(move |number| self.get(number))
            .filter(|ticket| ticket.has_follow_up)
    }

    /// Returns the first four tickets of evenly spread groups, about `count` of them imported.
    pub fn sample(self, count: u32) -> impl Iterator<Item = Ticket> {
        let groups = (0..self.created().end).step_by(GROUP as usize);
        let picked = groups.step_by((self.groups / count).max(1) as usize);
        let numbers = picked.flat_map(|first| first..first + 4);
        numbers.map(move |number| self.get(number))
    }

    pub fn get(self, number: u32) -> Ticket {
        let is_imported = number < self.imported();
        let (group, place) = (number / GROUP, number % GROUP);
        // Picks `count` evenly spread groups.
        let is_among = |count: u32| {
            let stride = (self.groups / count).max(1);
            is_imported && group.is_multiple_of(stride) && group / stride < count
        };
        let is_unread = place < 2 && is_among(UNREAD_TICKETS_MAX);
        Ticket {
            number,
            room: format!("ticket{number}"),
            customer: format!("customer{number}"),
            agent: match place {
                0 if is_imported => VETERAN.to_owned(),
                1 if is_unread => NOVICE.to_owned(),
                _ => format!("agent{}", number % AGENTS),
            },
            is_imported,
            is_unread,
            has_follow_up: place == 2 && is_among(FOLLOW_UPS_MAX),
        }
    }

    /// Writes the input of `ringpost import`, one ticket at a time.
    pub fn write(self, path: &Path) -> io::Result<()> {
        let mut file = BufWriter::new(File::create(path)?);
        for number in 0..self.imported() {
            for line in self.get(number).lines() {
                serde_json::to_writer(&mut file, &line)?;
                file.write_all(b"\n")?;
            }
        }
        file.flush()
    }
}

pub struct Ticket {
    number: u32,
    pub room: String,
    pub customer: String,
    pub agent: String,
    is_imported: bool,
    /// Whether the agent has [`UNREAD`] unread messages.
    is_unread: bool,
    has_follow_up: bool,
}

impl Ticket {
    pub fn data(&self) -> Value {
        json!({"title": format!("Ticket {}", self.number)})
    }

    /// Returns the messages that are sent through the API. They are all the agent's, because only
    /// the messages of one sender keep their order within a request.
    pub fn sent(&self) -> Vec<Value> {
        let greeting = message(&self.agent, &self.room, "greeting", &self.body(0));
        let reply = message(&self.agent, &self.room, "reply", &self.body(MESSAGES));
        if !self.is_imported {
            vec![greeting, reply]
        } else if self.has_follow_up {
            vec![reply]
        } else {
            Vec::new()
        }
    }

    /// Returns all messages at the end of the benchmark, oldest first.
    pub fn history(&self) -> Vec<Value> {
        self.imported_messages().chain(self.sent()).collect()
    }

    /// Returns the customer's unread count at the end of the benchmark.
    pub fn customer_unread(&self) -> usize {
        self.sent().len()
    }

    /// Returns a 100-byte text that is unique to this message.
    fn body(&self, index: u32) -> String {
        format!("{:x<100}", format!("{}/{index} ", self.number))
    }

    fn ts(&self, index: u32) -> u64 {
        FIRST_MS + u64::from(self.number) * u64::from(MESSAGES) + u64::from(index)
    }

    /// The members take turns, except that the last [`UNREAD`] messages are the customer's.
    fn imported_messages(&self) -> impl Iterator<Item = Value> {
        let count = if self.is_imported { MESSAGES } else { 0 };
        (0..count).map(|index| {
            let is_reply = index % 2 == 1 && index < MESSAGES - UNREAD;
            let from = if is_reply {
                &self.agent
            } else {
                &self.customer
            };
            json!({
                "type": "message", "room": self.room, "from": from, "id": format!("m{index}"),
                "ts": self.ts(index), "body": self.body(index),
            })
        })
    }

    fn lines(&self) -> impl Iterator<Item = Value> {
        let room = json!({"type": "room", "room": self.room, "data": self.data()});
        let [customer, mut agent] = [&self.customer, &self.agent]
            .map(|user| json!({"type": "member", "room": self.room, "user": user}));
        if self.is_unread {
            agent["read"] = self.ts(MESSAGES - UNREAD - 1).into();
        }
        [room, customer, agent]
            .into_iter()
            .chain(self.imported_messages())
    }
}
