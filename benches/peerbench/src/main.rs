//! A WebSocket load generator that runs identical workloads against several systems and verifies
//! every message.
//!
//! The scripts in `harness/` start the servers, run this binary, and sample the servers' resource
//! usage at each [stage](stage) that it reports. All connections run on a single thread, and are
//! restricted to 127.0.0.0/8.

mod client;
mod error;
mod handshake;
mod http;
mod ledger;
mod payload;
mod protocol;
mod stage;
mod transport;
mod workload;

use std::net::SocketAddrV4;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;

use crate::client::Clients;
use crate::error::Error;
use crate::protocol::ProtocolName;
use crate::transport::Transport;
use crate::workload::Workload;

/// Maximum run time, so that the process exits even if the harness has died.
const TIME_LIMIT: Duration = Duration::from_mins(30);

#[derive(Parser)]
#[command(about)]
struct Arguments {
    /// Client protocol to use
    #[arg(long)]
    protocol: ProtocolName,
    /// Comma-separated WebSocket addresses of the nodes
    #[arg(long, value_delimiter = ',', required = true)]
    nodes: Vec<SocketAddrV4>,
    /// Connect with TLS (wss://), and trust only the CA certificate in this PEM file
    #[arg(long)]
    ca_file: Option<PathBuf>,
    /// Log in to Ringpost or NATS with the tokens in this file, one per line from user 0
    #[arg(long)]
    token_file: Option<PathBuf>,
    #[command(subcommand)]
    workload: Workload,
}

fn main() -> ExitCode {
    match run(Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("peerbench: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: Arguments) -> Result<(), Error> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let transport = match arguments.ca_file {
        Some(path) => Transport::tls(&path)?,
        None => Transport::Plain,
    };
    let tokens = arguments
        .token_file
        .map(std::fs::read_to_string)
        .transpose()?;
    let tokens = tokens.map(|text| text.lines().map(str::to_owned).collect());
    let clients = Clients::new(arguments.protocol, arguments.nodes, transport, tokens);
    let outcome = tokio::task::LocalSet::new().block_on(&runtime, async {
        tokio::time::timeout(TIME_LIMIT, arguments.workload.run(&clients)).await
    });
    // A blocking task may still be waiting on standard input.
    runtime.shutdown_background();
    outcome.map_err(|_| Error::Timeout("the workload"))?
}
