//! The exchange workload, in which every user sends an HTTP request or a WebSocket message to the
//! [echo app](super::app), and waits for the reply before it sends the next. A wrong reply aborts
//! the run.

use std::cell::Cell;
use std::pin::pin;
use std::time::Duration;

use fastwebsockets::{FragmentCollector, OpCode, Role, WebSocket};
use futures_util::future::{select, try_join_all};
use serde_json::json;
use tokio::io::{AsyncWriteExt, BufReader};

use crate::client::Clients;
use crate::error::Error;
use crate::http::Message;
use crate::payload::User;
use crate::protocol::Frames;
use crate::{handshake, stage};

#[derive(clap::Args)]
pub struct Exchange {
    /// Number of users, each with one connection to the first node
    #[arg(long)]
    users: u32,
    /// What each user sends
    #[arg(long)]
    kind: Kind,
    /// Request path, in which {key} stands for the user's key
    #[arg(long)]
    path: String,
    /// Size of each request body or message
    #[arg(long)]
    bytes: usize,
    /// Duration of the warmup
    #[arg(long)]
    warmup_ms: u64,
    /// Duration of the measurement
    #[arg(long)]
    measure_ms: u64,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Kind {
    Get,
    Post,
    Websocket,
}

impl Exchange {
    /// Reports the `warm` and `measured` stages.
    pub async fn run(self, clients: &Clients) -> Result<(), Error> {
        let replies = Cell::new(0);
        let users = (0..self.users).map(async |user| match self.kind {
            Kind::Get => self.request(clients, user, "GET", &replies).await,
            Kind::Post => self.request(clients, user, "POST", &replies).await,
            Kind::Websocket => self.echo(clients, user, &replies).await,
        });
        let load = pin!(async { try_join_all(users).await.map(drop) });
        let stages = pin!(async {
            for (name, ms) in [("warm", self.warmup_ms), ("measured", self.measure_ms)] {
                tokio::time::sleep(Duration::from_millis(ms)).await;
                stage::report(name, &json!({ "delivered": replies.get() }));
            }
            Ok(())
        });
        select(stages, load).await.factor_first().0
    }

    fn path(&self, user: User) -> String {
        self.path.replace("{key}", &format!("u{user}"))
    }

    async fn request(
        &self,
        clients: &Clients,
        user: User,
        method: &str,
        replies: &Cell<u64>,
    ) -> Result<(), Error> {
        let (node, path, bytes) = (clients.nodes[0], self.path(user), self.bytes);
        let (input, mut output) = clients.transport.connect(user, node).await?;
        let (mut input, mut response) = (BufReader::new(input), Message::default());
        let length = match bytes {
            0 => String::new(),
            _ => format!("Content-Length: {bytes}\r\n"),
        };
        let body = vec![b'x'; bytes];
        loop {
            let id = format!("{user}-{}", replies.get());
            let head =
                format!("{method} {path} HTTP/1.1\r\nHost: {node}\r\nId: {id}\r\n{length}\r\n");
            let request = [head.as_bytes(), &body].concat();
            output.write_all(&request).await?;
            output.flush().await?;
            response.read(&mut input).await?;
            if response.body != format!("{id} {bytes}").as_bytes() {
                return Err(Error::unexpected(
                    &[response.head.as_bytes(), &response.body].concat(),
                ));
            }
            replies.update(|count| count + 1);
        }
    }

    async fn echo(&self, clients: &Clients, user: User, replies: &Cell<u64>) -> Result<(), Error> {
        let (node, path) = (clients.nodes[0], self.path(user));
        // The app never sends first, so nothing follows its response.
        let mut upgraded = handshake::open(&clients.transport, user, node, path).await?;
        let input = tokio::io::join(upgraded.input, tokio::io::sink());
        let mut input = FragmentCollector::new(WebSocket::after_handshake(input, Role::Client));
        let (message, mut frames) = (vec![b'x'; self.bytes], Frames::default());
        frames.push(OpCode::Binary, &[&message]);
        loop {
            upgraded.output.write_all(frames.bytes()).await?;
            upgraded.output.flush().await?;
            if *input.read_frame().await?.payload != *message {
                return Err(Error::unexpected(b"a different message"));
            }
            replies.update(|count| count + 1);
        }
    }
}
