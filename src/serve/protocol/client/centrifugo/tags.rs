//! Publication tags, which combine the tags set by a backend with those that the node adds to
//! describe a change.

use core::fmt::NumBuffer;
use std::collections::BTreeMap;

use ringpost_chat::ChangeKind;

use crate::client::Message;
use crate::client::tags::RESERVED_PREFIX;

/// Returns the tags for a message or change. See `docs/guides/centrifugo.md` for the
/// full list.
///
/// A user's message is tagged with its `id`. A publication from the Centrifugo server API carries
/// only the backend's tags, unless it has been changed.
pub fn publication_tags(message: &Message<'_>) -> BTreeMap<String, String> {
    let Message { id, from, meta, .. } = *message;
    let kind = meta.change.map(|change| match change.kind {
        ChangeKind::Append => "appended",
        ChangeKind::React | ChangeKind::Unreact => "reacted",
        _ => "changed",
    });
    let has_full_body = kind.is_none_or(|kind| kind == "changed");
    let mut tags = BTreeMap::<String, String>::new();
    if !meta.tags.is_empty() {
        tags = serde_json::from_str(meta.tags).unwrap_or_default();
        // Requests cannot set reserved names, but a restored backup may contain them.
        tags.retain(|name, _| !name.starts_with(RESERVED_PREFIX));
    } else if !meta.is_unsigned && has_full_body {
        let id = meta.change.map_or(id, |change| change.target);
        tags.insert("id".to_owned(), id.to_owned());
    }
    let mut add_reserved = |name, value: &str| {
        tags.insert([RESERVED_PREFIX, name].concat(), value.to_owned());
    };
    if let Some((change, kind)) = meta.change.zip(kind) {
        add_reserved("type", kind);
        add_reserved("from", from);
        add_reserved("target", change.target);
        add_reserved("offset", change.offset.format_into(&mut NumBuffer::new()));
        if change.kind.is_reaction() {
            add_reserved("author", change.author);
            add_reserved(
                "name",
                &serde_json::from_str::<String>(message.body).unwrap_or_default(),
            );
            add_reserved("on", &(change.kind == ChangeKind::React).to_string());
            add_reserved("count", change.count.format_into(&mut NumBuffer::new()));
        }
    }
    if let Some(state) = meta.state.filter(|_| has_full_body) {
        add_reserved("state", state.as_str());
    }
    if let Some(mentions) = meta.mentions {
        add_reserved("mentions", &serde_json::json!(mentions).to_string());
    }
    if meta.is_silent {
        add_reserved("silent", "true");
    }
    if !meta.reactions.is_empty() {
        add_reserved("reactions", meta.reactions);
    }
    tags
}

#[cfg(test)]
mod tests {
    use ringpost_chat::{MessageChange, MessageState, Meta};
    use serde_json::{Value, json};

    use super::*;

    fn tags(meta: Meta<'_>) -> Value {
        json!(publication_tags(&Message {
            position: None,
            id: "own",
            from: "bob",
            to: None,
            body: "1",
            meta,
            ts_ms: 0,
        }))
    }

    #[test]
    fn changes_are_tagged_with_kind_and_target() {
        let change = |kind, state| Meta {
            state,
            change: Some(MessageChange {
                offset: 7,
                ..MessageChange::new(kind, "m1")
            }),
            ..Meta::default()
        };
        assert_eq!(
            tags(change(ChangeKind::Replace, Some(MessageState::Deleted))),
            json!({"id": "m1", "ringpost.type": "changed", "ringpost.from": "bob", "ringpost.target": "m1",
                "ringpost.offset": "7", "ringpost.state": "deleted"})
        );
        assert_eq!(
            tags(change(ChangeKind::Append, None)),
            json!({"ringpost.type": "appended", "ringpost.from": "bob", "ringpost.target": "m1", "ringpost.offset": "7"})
        );
    }

    #[test]
    fn backends_cannot_spoof_reserved_tags() {
        let meta = Meta {
            tags: r#"{"type":"changed","ringpost.type":"changed","ringpost.state":"deleted"}"#,
            is_unsigned: true,
            state: Some(MessageState::Edited),
            ..Meta::default()
        };
        assert_eq!(
            tags(meta),
            json!({"type": "changed", "ringpost.state": "edited"})
        );
    }
}
