//! The failover workload, which measures how long a killed node's users cannot receive messages.
//!
//! At the `connected` stage, the harness kills the last node. Users on the other nodes immediately
//! send a stored message to each of its users. The `recovered` stage is reported once all of those
//! users have reconnected and received their message.

use std::rc::Rc;

use serde_json::json;

use super::drain;
use crate::client::Clients;
use crate::error::Error;
use crate::payload::User;
use crate::stage;

#[derive(clap::Args)]
pub struct Failover {
    /// Total number of users across all nodes
    #[arg(long)]
    users: u32,
}

impl Failover {
    pub async fn run(self, clients: &Rc<Clients>) -> Result<(), Error> {
        let connections = clients.connect_all(0..self.users).await?;
        let (victims, survivors): (Vec<_>, Vec<_>) = connections
            .iter()
            .partition(|user| Some(&user.node) == clients.nodes.last());
        if victims.is_empty() || survivors.is_empty() {
            return Err(Error::Unbalanced);
        }
        let victims: Vec<User> = victims.iter().map(|victim| victim.user).collect();
        stage::report_and_wait("connected", &json!({})).await?;

        for (&victim, sender) in victims.iter().zip(survivors.iter().cycle()) {
            let payload = clients.ledger.borrow_mut().send(sender.user, &[victim], 0);
            sender.send([payload]).await?;
        }
        clients.connect_all(victims.iter().copied()).await?;
        drain(clients, 0).await;
        stage::report("recovered", &json!({}));
        // Each victim is expected to be disconnected exactly once.
        clients.ledger.borrow_mut().faults.disconnected -= victims.len() as u64;
        Ok(())
    }
}
