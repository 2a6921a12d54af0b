//! The tags of a publication: those that a backend has given, and those with which the node describes a change.

use std::collections::BTreeMap;

use ringpost_chat::ChangeKind;

use crate::client::Message;
use crate::client::tags::RESERVED_PREFIX;

/// Returns the tags of a message or a change. docs/reference/centrifugo-protocol.md lists them.
///
/// A user's message gets the tag `id`. A publication from Centrifugo's API has only
/// the tags that were given, unless it is changed.
pub fn tags_of(message: &Message<'_>) -> BTreeMap<String, String> {
    let Message { id, from, meta, .. } = *message;
    let kind = meta.change.map(|change| match change.kind {
        ChangeKind::Append => "appended",
        ChangeKind::React | ChangeKind::Unreact => "reacted",
        _ => "changed",
    });
    let is_whole = kind.is_none_or(|kind| kind == "changed");
    let mut tags = BTreeMap::<String, String>::new();
    if !meta.tags.is_empty() {
        tags = serde_json::from_str(meta.tags).unwrap_or_default();
        // Such names are refused in requests, but a restored backup may contain them.
        tags.retain(|name, _| !name.starts_with(RESERVED_PREFIX));
    } else if !meta.is_unsigned && is_whole {
        let id = meta.change.map_or(id, |change| change.target);
        tags.insert("id".to_owned(), id.to_owned());
    }
    let mut own = |name, value: &str| {
        tags.insert([RESERVED_PREFIX, name].concat(), value.to_owned());
    };
    if let Some((change, kind)) = meta.change.zip(kind) {
        own("type", kind);
        own("from", from);
        own("target", change.target);
        own("offset", itoa::Buffer::new().format(change.offset));
        if change.kind.is_reaction() {
            own("author", change.author);
            own(
                "name",
                &serde_json::from_str::<String>(message.body).unwrap_or_default(),
            );
            own("on", &(change.kind == ChangeKind::React).to_string());
            own("count", itoa::Buffer::new().format(change.count));
        }
    }
    if let Some(state) = meta.state.filter(|_| is_whole) {
        own("state", state.as_str());
    }
    if let Some(mentions) = meta.mentions {
        own("mentions", &serde_json::json!(mentions).to_string());
    }
    if meta.is_silent {
        own("silent", "true");
    }
    if !meta.reactions.is_empty() {
        own("reactions", meta.reactions);
    }
    tags
}

#[cfg(test)]
mod tests {
    use ringpost_chat::{MessageChange, MessageState, Meta};
    use serde_json::{Value, json};

    use super::*;

    fn tags(meta: Meta<'_>) -> Value {
        json!(tags_of(&Message {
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
    fn a_change_names_its_kind_and_its_target() {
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
    fn the_tags_of_a_backend_cannot_pass_for_those_of_the_node() {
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
