//! An echo server, used as the target for WebSocket conformance suites.
//!
//! ```text
//! cargo run --release --example echo -- --listen 127.0.0.1:9001 --max-message-bytes 16777216
//! ```
//!
//! Connect to `/ws?user=anybody`.

use std::net::SocketAddr;

use clap::Parser;
use ringpost::config::Compression;
use ringpost::id::NodeId;
use ringpost::{Config, Message, Node, RawHandler, RawSession};

/// A WebSocket echo server built on Ringpost.
#[derive(Parser)]
struct Args {
    /// Address to accept clients on. Port 0 selects a free port.
    #[arg(long, default_value = "127.0.0.1:9001")]
    listen: SocketAddr,
    /// Maximum message size, in bytes.
    #[arg(long, default_value_t = 16 * 1024 * 1024)]
    max_message_bytes: usize,
}

struct Echo;

#[ringpost::async_trait]
impl RawHandler for Echo {
    async fn on_message(&self, session: &RawSession, message: Message) {
        // If the client stops reading, the node closes the session, so the result can be ignored.
        session.send(&message);
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args = Args::parse();
    let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
    let mut config = Config::new(NodeId::new("echo")?);
    config.listen = args.listen;
    config.peer_listen = any_port;
    config.admin_listen = any_port;
    config.insecure_users = true;
    config.limits.message_bytes_max = args.max_message_bytes;
    config.compression = Compression::Auto;
    // Conformance suites send at full speed, and a raw message has no ID to reject it by.
    config.limits.message_rate = 1_000_000;
    config.limits.message_burst = 1_000_000;
    // Leave room to queue a maximum-size echo while the previous one is still being written.
    config.limits.outbound_bytes_max = 1024 * 1024 + 2 * args.max_message_bytes;
    // Nothing is stored, but the node only starts if an inbox can hold a maximum-size message.
    let inbox = &mut config.inbox;
    inbox.bytes_max = inbox.bytes_max.max(args.max_message_bytes);
    inbox.node_bytes_max = inbox.node_bytes_max.max(inbox.bytes_max);
    let node = Node::start_raw(config, Echo).await?;
    let ready = node.ready();
    let id = &ready.id;
    let url = &ready.url;
    let peer = &ready.peer;
    let admin = &ready.admin;
    println!(r#"{{"ready":true,"id":"{id}","url":"{url}","peer":"{peer}","admin":"{admin}"}}"#);
    tokio::signal::ctrl_c().await?;
    node.drain().await;
    Ok(())
}
