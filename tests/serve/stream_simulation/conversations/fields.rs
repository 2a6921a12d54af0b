//! The model of reactions, room and member data, and preferences. Each is a set of *fields*, and a
//! *patch* is a request that assigns new values to some of them.
//!
//! A field may hold the value of any patch that has not definitely been overwritten by a later one.
//! Apart from `null`, `true` and the alert levels, every value is the index of the patch that wrote
//! it, so an observed value identifies its source.

use std::collections::BTreeMap;

use serde_json::Value;

use super::span::{LastLoss, Span};

/// Reaction names. There is one more than a user may add to a single message.
pub const REACTIONS: [&str; 6] = ["👍", "b", "c", "d", "e", "\"f"];
/// The keys used in room data and in the data of a member's preferences.
pub const KEYS: [&str; 2] = ["a", "b"];

/// A single-valued piece of room state. Every field starts as `null`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Field {
    /// `true` while the reaction is set.
    Reaction {
        message: usize,
        user: usize,
        name: &'static str,
    },
    /// `null` represents `all`.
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

/// A `react` request, a `prefs` request, or an update to the room's data.
#[derive(Debug, Clone)]
pub struct Patch {
    /// The sending client, or `None` for a backend.
    pub client: Option<usize>,
    pub values: Vec<(Field, Value)>,
    pub span: Span,
    /// Whether the sender is still waiting for a final outcome.
    pub is_pending: bool,
}

impl Patch {
    /// Records the final outcome.
    pub fn settle(&mut self, now: u64, is_accepted: bool) {
        self.is_pending = false;
        if is_accepted {
            self.span.end(now, true);
        }
        // A rejection is conclusive only if no earlier attempt can still be in flight.
        self.span.is_rejected = !is_accepted && self.span.attempts == 1;
    }
}

/// All patches to one room.
#[derive(Debug, Default)]
pub struct Patches {
    pub all: Vec<Patch>,
    /// For each field, the indexes of the patches that set it.
    by_field: BTreeMap<Field, Vec<usize>>,
}

/// A request's write to a single field.
#[derive(Debug, Clone)]
pub struct Assignment<V> {
    pub value: V,
    pub span: Span,
    /// The sending client, if any. Requests from one client are applied in order.
    pub client: Option<usize>,
}

impl<V> Assignment<V> {
    /// Creates an assignment that is ordered relative to others only by its time span.
    pub fn new(value: V, span: Span) -> Self {
        Self {
            value,
            span,
            client: None,
        }
    }
}

/// Returns the values that a read issued at `requested_at` may observe, given the field's `initial`
/// value and all assignments to it. Each client's assignments must be in the order it sent them.
pub fn possible<V: Clone>(
    initial: V,
    all: &[Assignment<V>],
    requested_at: u64,
    loss: LastLoss,
) -> Vec<V> {
    let in_effect = || {
        all.iter()
            .enumerate()
            .filter(|(_, later)| later.span.is_in_effect(requested_at, loss))
    };
    let may_be_visible = |(index, earlier): &(usize, &Assignment<V>)| {
        let Assignment { span, client, .. } = earlier;
        let keeps_order = client.is_some() && span.is_confirmed && span.attempts == 1;
        let is_replaced = in_effect().any(|(later_index, later)| {
            span.ended_at < later.span.started_at
                || keeps_order && later.client == *client && later_index > *index
        });
        // A loss can erase a request's deduplication ID, so a late retry is applied again.
        !span.is_rejected && (!is_replaced || loss.is_since(span.started_at))
    };
    let visible = all.iter().enumerate().filter(may_be_visible);
    let initial = in_effect().next().is_none().then_some(initial);
    visible
        .map(|(_, assignment)| assignment.value.clone())
        .chain(initial)
        .collect()
}

impl Patches {
    /// Records a patch that starts now, and returns its index.
    pub fn begin(&mut self, client: Option<usize>, values: Vec<(Field, Value)>, now: u64) -> usize {
        let number = self.all.len();
        for (field, _) in &values {
            self.by_field.entry(*field).or_default().push(number);
        }
        self.all.push(Patch {
            client,
            values,
            span: Span::begin(now),
            is_pending: true,
        });
        number
    }

    /// Returns the assignments to a field, in the order they started.
    pub fn assignments(&self, field: Field) -> Vec<Assignment<Value>> {
        let numbers = self.by_field.get(&field).into_iter().flatten();
        let to_assignment = |patch: &Patch| {
            let (_, value) = patch.values.iter().find(|(own, _)| *own == field)?;
            Some(Assignment {
                value: value.clone(),
                span: patch.span,
                client: patch.client,
            })
        };
        numbers
            .filter_map(|number| to_assignment(&self.all[*number]))
            .collect()
    }

    /// Returns every `(user, name)` reaction to a message that some patch has set or cleared.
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
