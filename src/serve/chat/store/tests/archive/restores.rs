//! How far a restore may get ahead of the archive.

use super::*;
use crate::RestorePart;
use crate::features::backup;

#[test]
fn a_restore_waits_for_a_short_backlog_however_large_the_feed_may_be() {
    let mut owner = Owner::new();
    let config = &mut owner.world.config;
    config.feed.bytes_max = 1 << 30;
    config.conversations.unread_bytes_max = 1 << 30;
    config.conversations.read_bytes_max = 1 << 30;
    let part = RestorePart {
        partition: owner.world.context().partition(&room()),
        streams: Vec::new(),
    };
    let body = format!("\"{}\"", "x".repeat(50_000));
    let mut sent = 0;
    while sent < 100 && owner.write(|tx| backup::admit(tx, &part, false)).is_ok() {
        owner.send(Message::new(
            &user("ann"),
            &sent.to_string(),
            &body,
            0,
            false,
        ));
        sent += 1;
    }
    assert!((10..100).contains(&sent), "{sent}");
    owner.archive();
    assert_eq!(owner.write(|tx| backup::admit(tx, &part, false)), Ok(()));
}
