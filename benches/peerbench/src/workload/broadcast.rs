//! The broadcast workload, in which one user sends to all the others.

use std::rc::Rc;

use super::traffic::{Sender, Traffic};
use crate::client::Clients;
use crate::error::Error;

#[derive(clap::Args)]
pub struct Broadcast {
    /// Number of users that receive each message
    #[arg(long, value_parser = clap::value_parser!(u32).range(2..))]
    receivers: u32,
    #[command(flatten)]
    traffic: Traffic,
}

impl Broadcast {
    pub async fn run(self, clients: &Rc<Clients>) -> Result<(), Error> {
        let connections = clients.connect_all(0..=self.receivers).await?;
        let sender = Sender {
            connection: Rc::clone(&connections[0]),
            receivers: (1..=self.receivers).collect(),
            fanout: self.receivers,
        };
        self.traffic.run(clients, vec![sender]).await
    }
}
