//! A chat server that runs on any number of nodes.
//!
//! Each user is greeted with a session ID and added to a lobby, where they see other users join and
//! leave. Users can also send each other direct messages. To try it, start two nodes, connect a
//! client to each, and paste the JSON lines into one of the clients:
//!
//! ```text
//! cargo run --example chat -- --id n1
//! cargo run --example chat -- --id n2 --listen 127.0.0.1:7002 --peer-listen 127.0.0.1:7102
//! websocat 'ws://127.0.0.1:7001/ws?user=alice&redirect=never'
//! websocat 'ws://127.0.0.1:7002/ws?user=bob&redirect=never'
//! {"type":"send","id":"1","to":{"room":"lobby"},"body":"hello, all"}
//! {"type":"send","id":"2","to":{"room":"lobby"},"body":"/msg bob hello, you"}
//! {"type":"send","id":"3","to":{"user":"bob"},"body":"the same without a command"}
//! {"type":"send","id":"4","to":{"room":"lobby"},"body":"/who"}
//! ```

use std::net::SocketAddr;

use clap::Parser;
use ringpost::error::CloseCode;
use ringpost::id::{NodeId, RoomName, UserId};
use ringpost::{Config, Handler, Incoming, Node, Session, Verdict};

/// A chat server built on Ringpost.
#[derive(Parser)]
struct Args {
    #[arg(long)]
    id: String,
    #[arg(long, default_value = "127.0.0.1:7001")]
    listen: SocketAddr,
    #[arg(long, default_value = "127.0.0.1:7101")]
    peer_listen: SocketAddr,
    /// Peer address of a cluster node. Pass it once per node, including this one.
    #[arg(long, default_values = ["127.0.0.1:7101", "127.0.0.1:7102"])]
    seeds: Vec<String>,
}

/// Greets new sessions, and implements the `/msg` and `/who` commands.
pub(crate) struct Chat {
    lobby: RoomName,
    host: UserId,
}

impl Chat {
    /// Creates a chat with a single lobby.
    pub(crate) fn new() -> Result<Self, ringpost::id::InvalidId> {
        let lobby = RoomName::new("lobby")?;
        let host = UserId::new("the host")?;
        Ok(Self { lobby, host })
    }
}

#[ringpost::async_trait]
impl Handler for Chat {
    async fn on_open(&self, session: &Session) {
        let user = session.user();
        let id = session.id();
        session.send(&self.host, format!("welcome, {user}, your id is {id}"));
        // Ringpost announces the join to the lobby, and later the leave when the session ends.
        if session.join(&self.lobby).await.is_err() {
            session.close(CloseCode::TryLater, "the lobby is unavailable");
        }
    }

    async fn on_message(&self, session: &Session, message: Incoming) -> Verdict {
        if message.kind.is_change() {
            return Verdict::reject("messages cannot be changed in this chat");
        }
        let Some(text) = message.body.text() else {
            return Verdict::reject("the message body must be a string");
        };
        let mut words = text.splitn(3, ' ');
        match (words.next(), words.next(), words.next()) {
            (Some("/msg"), Some(user), Some(text)) => match UserId::new(user) {
                Ok(user) => Verdict::rewrite(&user, text),
                Err(error) => Verdict::reject(format!("invalid user name: {error}")),
            },
            (Some("/who"), ..) => match session.handle().room(&self.lobby).members(None).await {
                Ok(page) => {
                    let users: Vec<_> = page.users.iter().map(UserId::as_str).collect();
                    session.send(&self.host, users.join(", "));
                    Verdict::Handled
                }
                Err(code) => Verdict::Reject(code.into()),
            },
            _ => Verdict::Pass,
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args = Args::parse();
    let mut config = Config::new(NodeId::new(&args.id)?);
    config.listen = args.listen;
    config.peer_listen = args.peer_listen;
    config.admin_listen = SocketAddr::from(([127, 0, 0, 1], 0));
    config.seeds = args.seeds;
    config.insecure_users = true; // No authentication: a client can claim any name.
    let node = Node::start_with(config, Chat::new()?).await?;
    println!("{}/ws?user=your-name", node.ready().url);
    tokio::signal::ctrl_c().await?;
    node.drain().await;
    Ok(())
}
