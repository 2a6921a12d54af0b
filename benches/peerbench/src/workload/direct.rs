//! The direct message workload.
//!
//! Each sender cycles through one receiver on every node, so with n nodes, n - 1 of every n
//! messages cross nodes, however slow that is. With fixed pairs, the fast pairs that share a node
//! would account for most of the traffic.

use std::num::NonZeroU32;
use std::rc::Rc;

use super::traffic::{Sender, Traffic};
use crate::client::Clients;
use crate::error::Error;

/// Users to connect per sender. Two would be enough if hashing spread them perfectly evenly.
const USERS_PER_SENDER: u32 = 6;

#[derive(clap::Args)]
pub struct Direct {
    /// Number of senders, and of receivers, rounded up to a multiple of the node count
    #[arg(long)]
    senders: NonZeroU32,
    #[command(flatten)]
    traffic: Traffic,
}

impl Direct {
    pub async fn run(self, clients: &Rc<Clients>) -> Result<(), Error> {
        let connections = clients
            .connect_all(0..self.senders.get() * USERS_PER_SENDER)
            .await?;
        let users_of = |&node| connections.iter().filter(move |user| user.node == node);
        let mut unused: Vec<_> = clients.nodes.iter().map(users_of).collect();
        let mut one_on_each_node = || {
            let users: Option<Vec<_>> = unused.iter_mut().map(Iterator::next).collect();
            users.ok_or(Error::Unbalanced)
        };

        let mut senders = Vec::new();
        while senders.len() < self.senders.get() as usize {
            let mut receivers: Vec<_> = one_on_each_node()?
                .iter()
                .map(|receiver| receiver.user)
                .collect();
            // Stagger the senders' starting points, so that there is always a mix of local and
            // cross-node messages.
            receivers.rotate_left(senders.len() / clients.nodes.len() % clients.nodes.len());
            for connection in one_on_each_node()? {
                receivers.rotate_left(1);
                senders.push(Sender {
                    connection: Rc::clone(connection),
                    receivers: receivers.clone(),
                    fanout: 1,
                });
            }
        }
        self.traffic.run(clients, senders).await
    }
}
