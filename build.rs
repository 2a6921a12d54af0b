//! Compiles `proto/` with protox, so that building needs no `protoc`.
//!
//! This is the build script of `ringpost-protocol`. That crate reaches it and `proto/` through
//! symbolic links, which `cargo package` resolves.

use std::error::Error;

/// The API for backends.
const API: &str = "ringpost/v1/api.proto";

/// The calls between nodes and the format on disk. Both import what a partition stores.
const PEER: &str = "ringpost/peer/v1/peer.proto";
const JOURNAL: &str = "ringpost/disk/v1/journal.proto";
const FILES: &str = "ringpost/disk/v1/files.proto";
/// The partition map: its calls and its files.
const CONSENSUS: &str = "ringpost/map/v1/consensus.proto";
/// The file of a backup, and the calls that make and restore one.
const BACKUP: &str = "ringpost/backup/v1/backup.proto";

/// The protocol of Centrifugo's clients, which is also spoken in JSON. Fields with their default value are left out.
const CENTRIFUGE: &str = ".ringpost.centrifuge";
const JSON_TYPE: &str = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]";
const JSON_FIELD: &str = r#"#[serde(skip_serializing_if = "super::json::is_default")]"#;
/// The messages that have their default values, too, as with Centrifugo. Programs would get `undefined` for a count of 0.
const JSON_COMPLETE: [&str; 3] = ["PresenceResult", "PresenceStatsResult", "HistoryResult"];
const JSON_BYTES: &str = r#"#[serde(with = "super::json")]"#;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    tonic_prost_build::configure()
        .codec_path("crate::wire::BoundedCodec")
        .bytes(".ringpost")
        // Most messages have none, and should not grow by its size.
        .boxed(".ringpost.store.v1.Message.meta")
        .boxed(".ringpost.store.v1.Entry.revision")
        .boxed(".ringpost.store.v1.Operation.feed")
        .boxed(".ringpost.store.v1.Operation.Append.reactions")
        .boxed(".ringpost.store.v1.Revision.reactions")
        .boxed(".ringpost.store.v1.MessageRecord.reactions")
        .boxed(".ringpost.store.v1.MessageRecord.cause")
        .boxed(".ringpost.backup.v1.SavedMessage.reactions")
        .boxed(".ringpost.peer.v1.TransientMessages.Item.meta")
        .compile_fds(protox::compile(
            [PEER, JOURNAL, FILES, BACKUP, CONSENSUS],
            ["proto"],
        )?)?;
    let descriptors = protox::compile(["centrifuge.proto", API], ["proto"])?;
    let files = descriptors
        .file
        .iter()
        .filter(|file| CENTRIFUGE[1..] == *file.package());
    let messages = files.flat_map(|file| &file.message_type);
    let sparse = messages.filter(|message| !JSON_COMPLETE.contains(&message.name()));
    sparse
        .fold(tonic_prost_build::configure(), |builder, message| {
            builder.field_attribute(format!("{CENTRIFUGE}.{}", message.name()), JSON_FIELD)
        })
        .type_attribute(CENTRIFUGE, JSON_TYPE)
        .field_attribute("data", JSON_BYTES)
        .field_attribute("conn_info", JSON_BYTES)
        .field_attribute("chan_info", JSON_BYTES)
        .btree_map(".ringpost.centrifuge.Publication.tags")
        // These are large and rare, and each command and reply is moved several times.
        .boxed(".ringpost.centrifuge.Command.connect")
        .boxed(".ringpost.centrifuge.Command.subscribe")
        .boxed(".ringpost.centrifuge.Reply.connect")
        .boxed(".ringpost.centrifuge.Reply.subscribe")
        .boxed(".ringpost.centrifuge.Push.join")
        .boxed(".ringpost.centrifuge.Push.leave")
        .bytes(".ringpost")
        .compile_fds(descriptors)?;
    Ok(())
}
