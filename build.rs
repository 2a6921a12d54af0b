//! Compiles the schemas in `proto/`. Uses protox, so that building does not require `protoc`.
//!
//! This is the build script for `ringpost-net`, `ringpost-proxy` and `ringpost-protocol`. They refer
//! to this file and to `proto/` through symbolic links, which `cargo package` resolves.

use std::error::Error;

use tonic_prost_build::Builder;

const GOSSIP: &str = "ringpost/peer/v1/gossip.proto";
const ROSTER: &str = "ringpost/proxy/v1/roster.proto";
/// The rest of the peer protocol, and the on-disk format. Both import the schema for partition data.
const PEER: &str = "ringpost/peer/v1/peer.proto";
const JOURNAL: &str = "ringpost/disk/v1/journal.proto";
const FILES: &str = "ringpost/disk/v1/files.proto";
/// The backup file format, and the RPCs that create and restore a backup.
const BACKUP: &str = "ringpost/backup/v1/backup.proto";

/// The package of the Centrifugo client protocol, which also has a JSON encoding. That encoding
/// omits fields that have their default value.
const CENTRIFUGE: &str = ".ringpost.centrifuge";
const JSON_TYPE: &str = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]";
const JSON_FIELD: &str = r#"#[serde(skip_serializing_if = "super::json::is_default")]"#;
/// Messages whose JSON includes default values, as it does in Centrifugo. Otherwise, applications
/// would see `undefined` for a count of 0.
const JSON_WITH_DEFAULTS: [&str; 3] = ["PresenceResult", "PresenceStatsResult", "HistoryResult"];
const JSON_BYTES: &str = r#"#[serde(with = "super::json")]"#;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    match env!("CARGO_PKG_NAME") {
        "ringpost-net" => compile(GOSSIP),
        "ringpost-proxy" => compile(ROSTER),
        _ => compile_peer_and_disk().and_then(|()| compile_centrifuge()),
    }
}

/// Returns the settings for messages between nodes.
fn between_nodes() -> Builder {
    tonic_prost_build::configure()
        .codec_path("crate::wire::BoundedCodec")
        .bytes(".ringpost")
}

fn compile(schema: &str) -> Result<(), Box<dyn Error>> {
    between_nodes().compile_fds(protox::compile([schema], ["proto"])?)?;
    Ok(())
}

fn compile_peer_and_disk() -> Result<(), Box<dyn Error>> {
    between_nodes()
        // Box large fields that are usually absent, to keep the enclosing types small.
        .boxed(".ringpost.store.v1.Message.meta")
        .boxed(".ringpost.store.v1.Entry.revision")
        .boxed(".ringpost.store.v1.Operation.feed")
        .boxed(".ringpost.store.v1.Operation.Append.reactions")
        .boxed(".ringpost.store.v1.Revision.reactions")
        .boxed(".ringpost.store.v1.MessageRecord.reactions")
        .boxed(".ringpost.store.v1.MessageRecord.cause")
        .boxed(".ringpost.backup.v1.SavedMessage.reactions")
        .boxed(".ringpost.peer.v1.TransientMessages.Item.meta")
        .boxed(".ringpost.peer.v1.MemberEvent.kind.row")
        .compile_fds(protox::compile([PEER, JOURNAL, FILES, BACKUP], ["proto"])?)?;
    Ok(())
}

fn compile_centrifuge() -> Result<(), Box<dyn Error>> {
    let descriptors = protox::compile(["centrifuge.proto"], ["proto"])?;
    let sparse_messages = descriptors
        .file
        .iter()
        .flat_map(|file| &file.message_type)
        .filter(|message| !JSON_WITH_DEFAULTS.contains(&message.name()));
    let mut builder = tonic_prost_build::configure();
    for message in sparse_messages {
        builder = builder.field_attribute(format!("{CENTRIFUGE}.{}", message.name()), JSON_FIELD);
    }
    builder
        .type_attribute(CENTRIFUGE, JSON_TYPE)
        .field_attribute("data", JSON_BYTES)
        .field_attribute("conn_info", JSON_BYTES)
        .field_attribute("chan_info", JSON_BYTES)
        .btree_map(".ringpost.centrifuge.Publication.tags")
        // These fields are large and rare, and every command and reply is moved several times.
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
