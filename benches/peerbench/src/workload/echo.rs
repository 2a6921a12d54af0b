//! The echo workload, in which every user sends messages to itself.

use std::rc::Rc;

use serde_json::json;

use super::traffic::{Sender, Traffic};
use crate::client::{Clients, Connection};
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
        let connections = clients.connect_all(0..self.users).await?;
        stage::report_and_wait("connected", &json!({ "users": self.users })).await?;
        let to_itself = |connection: Rc<Connection>| Sender {
            receivers: vec![connection.user],
            connection,
            fanout: 1,
        };
        let senders = connections.into_iter().map(to_itself).collect();
        self.traffic.send(clients, senders).await
    }
}
