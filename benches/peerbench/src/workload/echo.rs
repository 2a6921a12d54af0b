//! The echo workload, in which every user sends messages to itself.
//!
//! Users connect in two batches, and the harness samples memory after each. The first batch absorbs
//! one-time costs, such as the buffers of concurrent handshakes.

use std::rc::Rc;

use serde_json::json;

use super::traffic::{Sender, Traffic};
use crate::client::Clients;
use crate::error::Error;
use crate::stage;

#[derive(clap::Args)]
pub struct Echo {
    /// Number of users to connect
    #[arg(long)]
    users: u32,
    #[command(flatten)]
    traffic: Traffic,
}

impl Echo {
    pub async fn run(self, clients: &Rc<Clients>) -> Result<(), Error> {
        let mut senders = Vec::new();
        for users in [0..self.users / 4, self.users / 4..self.users] {
            let connections = clients.connect_all(users).await?;
            senders.extend(connections.into_iter().map(|connection| Sender {
                receivers: vec![connection.user],
                connection,
                fanout: 1,
            }));
            stage::report_and_wait("connected", &json!({ "users": senders.len() })).await?;
        }
        self.traffic.send(clients, senders).await
    }
}
