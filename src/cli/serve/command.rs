//! What `serve` contributes to the command line.

use clap::Subcommand;
use ringpost::Config;

use super::args::{
    AccessArgs, ArchiveArgs, BackupArgs, BootstrapArgs, ConfigArgs, DemoArgs, DevArgs, ExportArgs,
    ImportArgs, RestoreArgs, RoomArgs, RoomsArgs, SendArgs, ServeArgs, TailArgs, UserArgs,
    with_common_help,
};
use super::bench::BenchArgs;
use crate::cli::node_command::NodeCommand;

#[derive(Debug, Subcommand)]
pub enum Command {
    Serve(Box<ServeArgs>),
    Dev(DevArgs),
    Demo(DemoArgs),
    Bootstrap(BootstrapArgs),
    Archive(ArchiveArgs),
    User(UserArgs),
    Room(RoomArgs),
    Rooms(RoomsArgs),
    Tail(TailArgs),
    Config(ConfigArgs),
    Backup(BackupArgs),
    Restore(RestoreArgs),
    Import(ImportArgs),
    Export(ExportArgs),
    Send(SendArgs),
    Access(AccessArgs),
    Bench(Box<BenchArgs>),
}

pub const NODE_COMMAND: NodeCommand = NodeCommand {
    name: "serve",
    required: &[
        ("id", "choose a unique name for the node, such as n1"),
        (
            "data_dir",
            "use `--data-dir DIR` to store messages in a directory that outlives the process, or \
             `--data-dir none` to keep them only in memory, and lose them when the nodes stop",
        ),
    ],
    full_help: "ringpost serve --help-all",
    shorten_help: with_common_help,
    defaults_within: Config::defaults_within,
};

/// For `ringpost --help`.
pub const EXAMPLES: &str = r#"  # Run a three-node demo cluster with a web UI
  ringpost demo

  # Start a single node for development, and show its cluster
  ringpost dev &
  ringpost status

  # Find alice's node, send her a message, and check whether it was delivered
  ringpost locate alice
  ringpost send --from bob --to alice 'hi'
  ringpost user alice

  # Check whether a token's claims allow joining a room, without contacting a node
  ringpost access --claims '{"sub":"alice","rooms":{"lobby":"r"}}' join lobby

  # Run a load test
  ringpost bench --node 127.0.0.1:7001"#;
