//! Which pages of history need the archive.

use super::*;
use crate::features::backup::{self, recall::Recollection};
use crate::{
    ArchivePage, Coverage, PageQuery, Reactions, RestorePart, SavedMessage, SavedStream, Served,
};

impl Owner {
    /// Starts the page of the newest `count` messages.
    fn begin_page(&self, count: usize) -> (ArchivePage, Coverage) {
        let query = PageQuery {
            stream: room(),
            at: None,
            is_forward: false,
            around: None,
            count,
            bytes_max: usize::MAX,
            visible_from: Version::default(),
            user: None,
            dedupe_ms: 1000,
        };
        let served = Served::new(self.view(), &room());
        let mut page = ArchivePage::new(query, &served);
        let coverage = page.read_stream(&served);
        (page, coverage)
    }

    fn finish_page(&mut self, mut page: ArchivePage) {
        let (served, sent) = (Served::new(self.view(), &room()), &self.world.sent);
        page.read_feed(&served, sent);
        assert!(page.read_rows(&served, sent, &self.database.newest_first(), false));
        self.write(|tx| page.remember(tx));
    }

    /// Reads a page, and returns whether that took the archive.
    fn needs_archive(&mut self, count: usize) -> bool {
        let (page, coverage) = self.begin_page(count);
        if coverage != Coverage::Complete {
            self.finish_page(page);
        }
        coverage != Coverage::Complete
    }

    fn drop_through(&mut self, at: Position) {
        let (stream, through) = (room(), at.offset);
        self.write(|tx| tx.append(&Operation::Drop { stream, through }));
    }
}

/// Returns an owner whose room has two archived messages and has been read once, and the position of
/// the first.
fn opened() -> (Owner, Position) {
    let mut owner = Owner::new();
    let first = owner.send(message("ann", "1"));
    owner.send(message("ann", "2"));
    owner.archive();
    assert!(owner.needs_archive(10) && !owner.needs_archive(10));
    (owner, first)
}

#[test]
fn a_short_chat_needs_the_archive_only_once() {
    let mut owner = Owner::new();
    assert!(owner.needs_archive(10) && !owner.needs_archive(10));
    owner.send(message("ann", "1"));
    let (page, coverage) = owner.begin_page(10);
    assert_eq!(coverage, Coverage::Complete);
    let (messages, more) = page.messages();
    assert_eq!((messages.len(), more), (1, false));

    owner.passivate();
    assert_eq!(owner.begin_page(10).1, Coverage::Incomplete);
    owner.activate();
    assert!(!owner.needs_archive(10));
}

#[test]
fn a_chat_that_has_dropped_a_message_always_needs_the_archive() {
    let (mut owner, first) = opened();
    owner.drop_through(first);
    assert!(owner.needs_archive(10) && owner.needs_archive(10));

    let mut owner = Owner::new();
    assert!(owner.needs_archive(10));
    let later = owner.send(message("ann", "1"));
    owner.send(message("ann", "2"));
    owner.drop_through(later);
    assert!(owner.needs_archive(10) && owner.needs_archive(10));
}

#[test]
fn a_drop_during_the_read_voids_it() {
    let (mut owner, first) = opened();
    owner.open(false);
    let (page, _) = owner.begin_page(10);
    owner.finish_page(page);
    let (page, _) = owner.begin_page(10);
    owner.drop_through(first);
    owner.finish_page(page);
    assert!(owner.needs_archive(10));
}

#[test]
fn a_sync_voids_what_an_owner_has_read() {
    let (mut owner, _) = opened();
    owner.write(archive_sync::displace);
    assert_ne!(owner.begin_page(10).1, Coverage::Complete);
    owner.sync();
    assert!(owner.needs_archive(10));
}

#[test]
fn a_message_that_is_restored_past_memory_is_not_missed() {
    let (mut owner, _) = opened();
    let saved = SavedMessage {
        message: message("ann", "old"),
        version: Version(1),
        accepted_ms: 0,
        is_acked: false,
        number: 0,
        reactions: Reactions::NONE,
    };
    let part = RestorePart {
        partition: owner.world.context().partition(&room()),
        streams: vec![SavedStream {
            stream: room(),
            messages: vec![saved],
            rows: Vec::new(),
            is_archived: true,
        }],
    };
    let recollection = Recollection {
        sequence: owner.replica().sync_state().sequence,
        ..Recollection::default()
    };
    owner
        .write(|tx| backup::restore(tx, part, &recollection))
        .unwrap();
    assert!(owner.needs_archive(10) && owner.needs_archive(10));
}
