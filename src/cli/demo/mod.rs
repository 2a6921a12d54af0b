//! `ringpost demo`: a cluster in one process, and a support desk that runs on it: a web page and its backend.
//!
//! The nodes are real. Each has its own ports, and they communicate over loopback sockets only, so the cluster reacts to a
//! killed node as it would to a machine that fails.

mod api;
mod assistant;
mod cluster;
mod desk;
mod page;
mod recovery;

use std::process::ExitCode;
use std::sync::Arc;

use tokio::net::TcpListener;
use tracing_subscriber::filter::LevelFilter;

use crate::cli::args::DemoArgs;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{LogFormat, print_in_background, start_log};
use crate::cli::signals::signals;
use api::Api;
use cluster::Cluster;
use page::Page;

/// Starts the nodes and serves the page, until a signal comes.
pub async fn run(args: DemoArgs) -> CommandResult {
    start_log(LevelFilter::WARN, LogFormat::Text)?;
    let mut signals = signals();
    let at = args.listen;
    if !at.ip().is_loopback() {
        // The page has buttons that kill nodes, and no login.
        return Err(format!(
            "listen = {at}: the demonstration is for this machine only; it must be a loopback address, \
             127.0.0.1:8080, say"
        ).into());
    }
    let failed = |error| {
        format!(
            "listen = {at}: cannot serve the page there ({error}); --listen 127.0.0.1:0 takes a free port"
        )
    };
    let listener = TcpListener::bind(at).await.map_err(failed)?;
    let at = listener.local_addr().map_err(failed)?;
    let origins = page::origins(at);
    let cluster = Cluster::start(args.nodes, &origins)
        .await
        .map_err(|error| error.to_string())?;
    let nodes = cluster.machines().map(|machine| {
        let (id, url) = (machine.id(), machine.url());
        let (peer, admin) = (machine.config.peer_listen, machine.config.admin_listen);
        format!("  {id:<4} clients {url}   peers {peer}   admin http://{admin}\n")
    });
    print_in_background(format!(
        "These nodes run in this process:\n\n{}\nOpen http://{at}/ in a browser: chat as some users, and kill \
         their nodes. Ctrl-C ends everything.",
        nodes.collect::<String>()
    ));
    let cluster = Arc::new(cluster);
    tokio::spawn(desk::run(Api(Arc::clone(&cluster))));
    tokio::spawn(assistant::run(Api(Arc::clone(&cluster))));
    tokio::spawn(Arc::new(Page { cluster, origins }).serve(listener));
    signals.recv().await;
    // The nodes end with the process. A drain would be useless: no node remains to take over.
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use ringpost::id::NodeId;
    use ringpost_cluster::ring::{Partitions, Ring, RingNode, Seed};

    use super::cluster::{CLUSTER, NODES_MAX};
    use super::desk::ASSISTED_ROOM;

    fn owner(cluster: &str, nodes: &[u16], user: &str) -> usize {
        let nodes = nodes.iter().map(|number| RingNode {
            id: NodeId::new(&format!("n{number}")).unwrap(),
            weight: 1,
            zone: None,
        });
        let nodes = nodes.collect();
        let ring = Ring::build(Seed::of_cluster(cluster), Partitions::DEFAULT, nodes);
        usize::from(ring.owner(ring.partition(user.as_bytes())).unwrap())
    }

    fn are_apart(cluster: &str, nodes: &[u16]) -> bool {
        owner(cluster, nodes, "alice") != owner(cluster, nodes, "bob")
    }

    #[test]
    fn the_first_conversation_and_its_two_ends_are_on_three_nodes() {
        let mut owners = ["alice", "bob", ASSISTED_ROOM].map(|key| owner(CLUSTER, &[1, 2, 3], key));
        owners.sort_unstable();
        assert_eq!(owners, [0, 1, 2]);
    }

    #[test]
    fn alice_and_bob_have_different_owners() {
        for count in 2..=NODES_MAX {
            let nodes: Vec<_> = (1..=count).collect();
            assert!(are_apart(CLUSTER, &nodes), "{count}");
        }
        // Their owners also differ with any two of three nodes.
        for nodes in [[1, 2], [1, 3], [2, 3]] {
            assert!(are_apart(CLUSTER, &nodes), "{nodes:?}");
        }
    }
}
