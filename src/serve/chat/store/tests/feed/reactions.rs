//! Tests for what reactions to a popular message cost the archive.

use super::*;
use crate::ChangeKind::React;
use crate::features::import::{Reservation, Ticket};

impl Node {
    /// Returns a node whose message `a` has this many reactions, all of them archived.
    fn with_reactions(count: usize) -> Self {
        let mut node = Self::new(&[]);
        node.send(&room(), "a");
        for index in 0..count {
            node.react(&format!("early{index}"));
        }
        node.advance(10);
        node.archive(usize::MAX);
        assert_eq!(node.archived_reactions(), count);
        node
    }

    fn react(&mut self, user: &str) {
        let meta = Meta {
            change: Some(MessageChange {
                author: "ann",
                ..MessageChange::new(React, "a")
            }),
            ..Meta::default()
        };
        let reaction = Message::joined(user, "r", meta, r#""+1""#, 0, false);
        self.append(&room(), reaction);
    }

    fn archived_reactions(&self) -> usize {
        self.rows.values().map(|row| row.reactions.count()).sum()
    }
}

#[test]
fn a_trickle_of_reactions_costs_no_more_on_a_message_that_has_many() {
    const NEW: usize = 30;
    for count in [100, 700] {
        let mut node = Node::with_reactions(count);
        let mut written = 0;
        for index in 0..NEW {
            node.react(&format!("late{index}"));
            node.advance(1);
            let events = node.take(Archive, &room(), usize::MAX);
            let records = events.iter().filter_map(|event| event.record());
            written += records.map(|it| it.reactions.count()).sum::<usize>();
        }
        assert!((count..=300 * NEW).contains(&written), "{count}: {written}");
    }
}

#[test]
fn a_lone_reaction_is_readable_at_once_and_reaches_the_archive_later() {
    let mut node = Node::with_reactions(700);
    node.react("late");
    let page = node.page(None, 10, 0);
    assert_eq!(page.messages().0[0].reactions.count(), 701);
    node.advance(10);
    node.archive(usize::MAX);
    assert_eq!(node.archived_reactions(), 701);
}

#[test]
fn an_import_does_not_wait_for_more_reactions() {
    let mut node = Node::with_reactions(700);
    node.react("late");
    let attempts = [(); 2].map(|()| {
        node.archive(usize::MAX);
        node.store.write_to(&node.world.context(), &room(), |tx| {
            let ticket = Ticket::new(tx.view(), &room()).unwrap();
            Reservation::new(tx, &name(), &ticket, 1).map(drop)
        })
    });
    assert_eq!(attempts, [Err(Outcome::Busy), Ok(())]);
    assert_eq!(node.archived_reactions(), 701);
}
