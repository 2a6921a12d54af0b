//! `ringpost demo`: an in-process cluster running a support desk app, with its web UI and backend.
//!
//! The nodes are real. Each has its own ports and communicates only over loopback sockets, so the
//! cluster reacts to a killed node just as it would to a machine failure.

mod api;
mod assistant;
mod cluster;
mod desk;
mod page;
mod recovery;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::{fs, io};

use tokio::net::TcpListener;
use tracing_subscriber::filter::LevelFilter;

use super::args::DemoArgs;
use crate::cli::outcome::CommandResult;
use crate::cli::output::{LogFormat, print_in_background, start_log};
use crate::cli::signals::signals;
use api::Api;
use cluster::Cluster;
use page::Page;

/// Starts the nodes and serves the UI until SIGINT or SIGTERM.
pub async fn run(args: DemoArgs) -> CommandResult {
    start_log(LevelFilter::WARN, LogFormat::Text)?;
    let mut signals = signals();
    let address = args.listen;
    if !address.ip().is_loopback() {
        // The UI can kill nodes and has no authentication.
        return Err(format!(
            "--listen = {address}: the demo only runs on a loopback address, such as 127.0.0.1:8080"
        )
        .into());
    }
    let bind_error = |error| {
        format!(
            "--listen = {address}: cannot bind this address ({error}); use --listen 127.0.0.1:0 to \
             pick a free port"
        )
    };
    let listener = TcpListener::bind(address).await.map_err(bind_error)?;
    let address = listener.local_addr().map_err(bind_error)?;
    let origins = page::origins(address);
    let directory = TempDirectory::create()
        .map_err(|error| format!("cannot create a temporary directory for the archive: {error}"))?;
    let cluster = Cluster::start(args.nodes, &origins, &directory.0.join("archive.sqlite"))
        .await
        .map_err(|error| error.to_string())?;
    let nodes = cluster.machines().map(|machine| {
        let id = machine.id();
        let url = machine.url();
        let peer = machine.config.peer_listen;
        let admin = machine.config.admin_listen;
        format!("  {id:<4} clients {url}   peers {peer}   admin http://{admin}\n")
    });
    print_in_background(format!(
        "Demo cluster started:\n\n{}\nOpen http://{address}/ in a browser to chat and to kill \
         nodes. Press Ctrl-C to exit.",
        nodes.collect::<String>()
    ));
    let cluster = Arc::new(cluster);
    tokio::spawn(desk::run(Api(Arc::clone(&cluster))));
    tokio::spawn(assistant::run(Api(Arc::clone(&cluster))));
    tokio::spawn(Arc::new(Page { cluster, origins }).serve(listener));
    signals.recv().await;
    // The nodes exit with the process. Draining is pointless, as no node would be left to take
    // over.
    Ok(ExitCode::SUCCESS)
}

/// A directory that only this user can read, and that is deleted on drop.
struct TempDirectory(PathBuf);

impl TempDirectory {
    fn create() -> io::Result<Self> {
        let name = format!("ringpost-demo-{:016x}", rand::random::<u64>());
        let path = std::env::temp_dir().join(name);
        let mut builder = fs::DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.create(&path)?;
        Ok(Self(path))
    }
}

impl Drop for TempDirectory {
    fn drop(&mut self) {
        // The system cleans up whatever is left.
        _ = fs::remove_dir_all(&self.0);
    }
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
        let ring = Ring::build(Seed::for_cluster(cluster), Partitions::DEFAULT, nodes);
        usize::from(ring.owner(ring.partition(user.as_bytes())).unwrap())
    }

    fn have_different_owners(cluster: &str, nodes: &[u16]) -> bool {
        owner(cluster, nodes, "alice") != owner(cluster, nodes, "bob")
    }

    #[test]
    fn the_first_conversation_and_its_users_have_three_different_owners() {
        let mut owners = ["alice", "bob", ASSISTED_ROOM].map(|key| owner(CLUSTER, &[1, 2, 3], key));
        owners.sort_unstable();
        assert_eq!(owners, [0, 1, 2]);
    }

    #[test]
    fn alice_and_bob_have_different_owners() {
        for count in 2..=NODES_MAX {
            let nodes: Vec<_> = (1..=count).collect();
            assert!(have_different_owners(CLUSTER, &nodes), "{count}");
        }
        // The owners also differ after any one of the first three nodes fails.
        for nodes in [[1, 2], [1, 3], [2, 3]] {
            assert!(have_different_owners(CLUSTER, &nodes), "{nodes:?}");
        }
    }
}
