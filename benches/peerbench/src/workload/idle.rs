//! The idle workload, in which connections only respond to pings. After the `connected` stage, each
//! connection receives one message to prove that it still works.

use std::rc::Rc;

use serde_json::json;

use super::drain;
use crate::client::Clients;
use crate::error::Error;
use crate::payload::User;
use crate::stage;

/// Messages per batch. At most two batches are in flight, because a server may drop a large burst
/// of transient messages.
const BATCH: usize = 500;

#[derive(clap::Args)]
pub struct Idle {
    /// Number of users to connect
    #[arg(long)]
    users: u32,
    /// ID of the first user, for when several generators share a cluster
    #[arg(long, default_value_t = 0)]
    first_user: User,
}

impl Idle {
    pub async fn run(self, clients: &Rc<Clients>) -> Result<(), Error> {
        let users = self.first_user..self.first_user + self.users;
        let connections = clients.connect_all(users.clone()).await?;
        stage::report_and_wait("connected", &json!({})).await?;

        let mut neighbors = users.cycle().skip(1);
        for batch in connections.chunks(BATCH) {
            for (sender, neighbor) in batch.iter().zip(&mut neighbors) {
                let payload = clients
                    .ledger
                    .borrow_mut()
                    .send(sender.user, &[neighbor], 0);
                // Ignore errors. The ledger already counts the broken connection and the lost
                // message.
                sender.send([payload]).await.ok();
            }
            drain(clients, BATCH as u64).await;
        }
        Ok(())
    }
}
