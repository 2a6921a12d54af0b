//! The model of reactions, data and settings. Each is a set of fields, and a request gives some fields new values.
//!
//! A field may have the value of any request that no later one has certainly replaced. A value other than `null`, `true` and a level
//! of alerts is the number of its request, so it says where it has come from.

use std::collections::BTreeMap;

use serde_json::Value;

use super::fact::{Fact, LastLoss};

/// The names of reactions: one more than a user may put on a message.
pub const REACTIONS: [&str; 6] = ["👍", "b", "c", "d", "e", "\"f"];
/// The keys in the data of a room, and in that of a member's settings.
pub const KEYS: [&str; 2] = ["a", "b"];

/// Something in a room that has one value at a time. It is `null` at first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Field {
    /// `true` while the reaction is on.
    Reaction {
        message: usize,
        user: usize,
        name: &'static str,
    },
    /// `null` stands for `all`.
    Alerts {
        user: usize,
    },
    PrefsData {
        user: usize,
        key: &'static str,
    },
    RoomData {
        key: &'static str,
    },
}

/// A `react`, a `prefs`, or a patch of the room's data.
#[derive(Debug, Clone)]
pub struct Patch {
    /// `None` for a backend.
    pub client: Option<usize>,
    pub values: Vec<(Field, Value)>,
    pub fact: Fact,
    /// Its sender has no final outcome yet.
    pub is_pending: bool,
}

impl Patch {
    /// Notes the final outcome.
    pub fn settle(&mut self, now: u64, is_accepted: bool) {
        self.is_pending = false;
        if is_accepted {
            self.fact.end(now, true);
        }
        // After a refusal, an earlier attempt may still be on its way.
        self.fact.is_rejected = !is_accepted && self.fact.attempts == 1;
    }
}

/// All patches of one room.
#[derive(Debug, Default)]
pub struct Patches {
    pub all: Vec<Patch>,
    /// The numbers of those that set each field.
    by_field: BTreeMap<Field, Vec<usize>>,
}

/// A request that gives one field a value.
#[derive(Debug, Clone)]
pub struct Assignment<V> {
    pub value: V,
    pub fact: Fact,
    /// The client whose requests keep their order.
    pub client: Option<usize>,
}

impl<V> Assignment<V> {
    /// Returns an assignment that only its times order with the others.
    pub fn new(value: V, fact: Fact) -> Self {
        Self {
            value,
            fact,
            client: None,
        }
    }
}

/// Returns the values that a field may have for somebody who has asked at `asked`. Those of one client must be in its order.
pub fn possible<V: Clone>(first: V, all: &[Assignment<V>], asked: u64, loss: LastLoss) -> Vec<V> {
    let holding = || {
        all.iter()
            .enumerate()
            .filter(|(_, later)| later.fact.holds(asked, loss))
    };
    let stays = |(index, earlier): &(usize, &Assignment<V>)| {
        let Assignment { fact, client, .. } = earlier;
        let keeps_order = client.is_some() && fact.is_confirmed && fact.attempts == 1;
        let is_replaced = holding().any(|(later_index, later)| {
            fact.ended < later.fact.began
                || keeps_order && later.client == *client && later_index > *index
        });
        // A partition that has lost the id of a request takes a late repeat for a new one.
        !fact.is_rejected && (!is_replaced || loss.is_since(fact.began))
    };
    let staying = all.iter().enumerate().filter(stays);
    let first = holding().next().is_none().then_some(first);
    staying
        .map(|(_, assignment)| assignment.value.clone())
        .chain(first)
        .collect()
}

impl Patches {
    /// Notes a request that begins now, and returns its number.
    pub fn begin(&mut self, client: Option<usize>, values: Vec<(Field, Value)>, now: u64) -> usize {
        let number = self.all.len();
        for (field, _) in &values {
            self.by_field.entry(*field).or_default().push(number);
        }
        self.all.push(Patch {
            client,
            values,
            fact: Fact::begin(now),
            is_pending: true,
        });
        number
    }

    /// Returns what the patches assign to a field, in the order in which they began.
    pub fn assignments(&self, field: Field) -> Vec<Assignment<Value>> {
        let numbers = self.by_field.get(&field).into_iter().flatten();
        let of_patch = |Patch {
                            client,
                            values,
                            fact,
                            ..
                        }: &Patch| {
            let (_, value) = values.iter().find(|(own, _)| *own == field)?;
            Some(Assignment {
                value: value.clone(),
                fact: *fact,
                client: *client,
            })
        };
        numbers
            .filter_map(|number| of_patch(&self.all[*number]))
            .collect()
    }

    /// Returns the users and the names of the reactions to a message that any request was about.
    pub fn reactions_to(&self, message: usize) -> impl Iterator<Item = (usize, &'static str)> {
        let start = |message| Field::Reaction {
            message,
            user: 0,
            name: "",
        };
        let fields = self.by_field.range(start(message)..start(message + 1));
        fields.filter_map(|(field, _)| match *field {
            Field::Reaction { user, name, .. } => Some((user, name)),
            _ => None,
        })
    }
}
