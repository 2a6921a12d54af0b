//! The flags of `serve` and of the commands that only work with it.
//!
//! Doc comments in this module become `--help` text and man pages. Most `serve` flags are defined
//! by [`Config`].

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgGroup, Args, Command};
use ringpost::Config;
use ringpost::id::{RoomName, UserId};
use ringpost_base::config::parse_duration;

use crate::cli::address::{AdminAddress, ClientAddress};
use crate::cli::args::{AdminQuery, ProcessArgs, without_backticks};

/// Run a cluster node.
///
/// Logs go to standard error. Once the node is listening, it prints its bound addresses to standard
/// output as one line of JSON: {"ready":true,"id":…,"url":…,"peer":…,"admin":…}.
///
/// SIGTERM or SIGINT drains the node: it hands off its data, redirects its clients, and exits with
/// code 0 within --drain-timeout. A second signal stops it immediately. SIGHUP reloads keys,
/// certificates and access rules. Closing the terminal also drains the node, unless it was started
/// with nohup or setsid.
#[derive(Debug, Args)]
#[command(
    allow_negative_numbers = true,
    arg = Arg::new("help_all")
        .long("help-all")
        .action(ArgAction::HelpLong)
        .help_heading(None)
        .help("Print help for all settings, grouped by topic"),
    after_help = "\
Every flag can also be set with an environment variable (RINGPOST_PEER_LISTEN) or with a key in
the --config file (peer_listen), where lists are arrays. Flags override environment variables,
which override the file. Durations are written as 500ms, 30s, 5m, 1h, 30d or a number of seconds.

Examples:
  # Run a three-node cluster on one machine
  S=127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
  ringpost serve --id n1 --data-dir n1 --insecure-users --seeds $S &
  ringpost serve --id n2 --data-dir n2 --insecure-users --seeds $S --listen 127.0.0.1:7002 \\
                 --peer-listen 127.0.0.1:7102 --admin-listen 127.0.0.1:7202 &
  ringpost serve --id n3 --data-dir n3 --insecure-users --seeds $S --listen 127.0.0.1:7003 \\
                 --peer-listen 127.0.0.1:7103 --admin-listen 127.0.0.1:7203 &
  ringpost status --node http://127.0.0.1:7201

Exit codes: 0 after a drain, 1 if the node fails, 2 if the configuration is invalid."
)]
#[command(mut_args(without_backticks), mut_args(without_default_storage))]
pub struct ServeArgs {
    #[command(flatten)]
    pub node: Config,

    #[command(flatten)]
    pub process: ProcessArgs,
}

/// Removes the default of `--data-dir`, which is for applications that embed a node.
fn without_default_storage(arg: Arg) -> Arg {
    if arg.get_id() == "data_dir" {
        arg.default_value(None)
    } else {
        arg
    }
}

/// The flags listed by `serve --help`, which are enough for a basic production cluster.
const COMMON_FLAGS: [&str; 15] = [
    "id",
    "listen",
    "peer-listen",
    "admin-listen",
    "seeds",
    "advertise-url",
    "insecure-users",
    "jwt-keys",
    "jwt-secret-file",
    "cluster-secret-file",
    "api-keys-file",
    "data-dir",
    "config",
    "check",
    "help-all",
];

/// Limits the `serve` help to a single list of [`COMMON_FLAGS`]. The hidden flags still work.
pub fn with_common_help(serve: Command) -> Command {
    let footer = serve.get_after_help().cloned().unwrap_or_default();
    let hint = "Only the most common settings are listed above; --help-all shows the rest.";
    let serve = serve.after_help(format!("{hint}\n\n{footer}"));
    serve.mut_args(|arg| {
        let is_common = arg
            .get_long()
            .is_some_and(|flag| COMMON_FLAGS.contains(&flag));
        arg.hide(!is_common).help_heading(None)
    })
}

/// Run a single node for development, with no setup.
///
/// The node listens on loopback, and keeps its conversations in SQLite in ./.ringpost. Clients can
/// log in with ?user=NAME, or with a token signed with the generated secret. Either way, they have
/// full permissions. Web pages on localhost can connect from any port. The command prints the
/// node's URLs and the equivalent `ringpost serve` command.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ringpost dev

  # Use another client port, and send events to your backend
  ringpost dev --listen 127.0.0.1:9001 --webhook-url http://127.0.0.1:3000/events \\
               --webhook-secret-file .ringpost/jwt-secret

Exit codes: 0 after a drain, 1 if the node fails, 2 if the configuration is invalid.")]
pub struct DevArgs {
    /// Flags for `ringpost serve`, which add to the defaults or replace them
    #[arg(value_name = "FLAG", allow_hyphen_values = true)]
    pub flags: Vec<String>,
}

/// Run a demo cluster with a web UI.
///
/// Starts real nodes in a single process, on free loopback ports above 10000, and serves a support
/// desk app. You can chat as up to six users and watch an assistant stream its responses. Stop,
/// kill and add nodes to see that no accepted message is lost. Press Ctrl-C to exit.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Start five nodes, and serve the UI at http://127.0.0.1:9000/
  ringpost demo --nodes 5 --listen 127.0.0.1:9000")]
pub struct DemoArgs {
    /// Number of nodes to start (1-8). You can add more in the UI, up to a total of 8
    #[arg(long, value_name = "N", default_value_t = 3,
          value_parser = clap::value_parser!(u8).range(1..=8))]
    pub nodes: u8,

    /// Address to serve the web UI on. Use port 0 to pick a free port
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:8080")]
    pub listen: SocketAddr,
}

/// Start a new cluster without waiting for missing seeds.
///
/// New nodes with data directories wait for all of their seeds and for --min-members, because a
/// missing node may hold the data of an existing cluster. If you are sure that none of them does,
/// run this command against one of the waiting nodes. It has no effect if the node already belongs
/// to a cluster.
///
/// With --from-archive, the cluster also takes over an archive that belongs to another cluster.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ringpost bootstrap --node http://127.0.0.1:7201
  ringpost bootstrap --from-archive --node http://127.0.0.1:7201

Exit codes: 0 if the node now belongs to a cluster, 1 otherwise.")]
pub struct BootstrapArgs {
    #[command(flatten)]
    pub query: AdminQuery,

    /// Serve the conversations in the archive, after the previous cluster's nodes were lost. If
    /// that cluster is still running, its rooms stop storing messages
    #[arg(long)]
    pub from_archive: bool,
}

/// Show the state of the archive.
///
/// Shows whether a node can use the database, and whether the database has lost writes. If the
/// cluster is waiting for an operator, the output also shows the safe action, the destructive
/// alternative, and what that alternative would lose.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ringpost archive --node http://127.0.0.1:7201
  ringpost archive --accept-loss --node http://127.0.0.1:7201

Exit codes: 0 on success, 1 if the request failed or the node has no archive.")]
pub struct ArchiveArgs {
    #[command(flatten)]
    pub query: AdminQuery,

    /// Continue with a database that has lost writes. Removals in the lost period may be undone
    #[arg(long)]
    pub accept_loss: bool,
}

/// Show a user's sessions, inbox and recent errors.
///
/// Start here when a user has not received a message. The output covers all nodes, and includes
/// recently rejected requests and closed sessions. Times are in UTC.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ringpost user bob
  ringpost user bob --json | jq .inbox.waiting

Exit codes: 0 on success, 1 if the request failed.")]
pub struct UserArgs {
    #[command(flatten)]
    pub query: AdminQuery,

    /// User ID
    #[arg(value_name = "USER", value_parser = UserId::new)]
    pub user: UserId,
}

/// Show a room's owner, message counts, users and recent errors.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ringpost room lobby

Exit codes: 0 on success, 1 if the request failed.")]
pub struct RoomArgs {
    #[command(flatten)]
    pub query: AdminQuery,

    /// Room name
    #[arg(value_name = "ROOM", value_parser = RoomName::new)]
    pub room: RoomName,
}

/// List rooms, busiest first.
///
/// Rooms are sorted by the number of messages stored in the last minute, then by the number of
/// subscribed users, and then by the time of the last message.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ringpost rooms --prefix ticket: --limit 10

Exit codes: 0 on success, 1 if the request failed.")]
pub struct RoomsArgs {
    #[command(flatten)]
    pub query: AdminQuery,

    /// Only list rooms whose name starts with this prefix
    #[arg(long, value_name = "TEXT")]
    pub prefix: Option<String>,

    /// Maximum number of rooms to list (1-1000)
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub limit: u16,
}

/// Stream live events for a user or room from all nodes.
///
/// Prints a line whenever a message is accepted, rejected, delivered or acknowledged, and whenever
/// one of the user's sessions connects or closes. Times are in UTC. Press Ctrl-C to exit.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("subject").required(true), after_help = "\
Examples:
  ringpost tail --user bob
  ringpost tail --room lobby --bodies --json

Exit codes: 0 if standard output was closed, 1 if the request failed or the stream ended.")]
pub struct TailArgs {
    #[command(flatten)]
    pub query: AdminQuery,

    /// User to follow, both as a sender and as a recipient
    #[arg(long, value_name = "USER", value_parser = UserId::new, group = "subject")]
    pub user: Option<UserId>,

    /// Room to follow
    #[arg(long, value_name = "ROOM", value_parser = RoomName::new, group = "subject")]
    pub room: Option<RoomName>,

    /// Include the first KiB of each message body
    #[arg(long)]
    pub bodies: bool,
}

/// Show a node's running configuration and how other nodes differ.
///
/// File settings are shown as paths, never as contents. URLs that may contain a secret are
/// truncated after the host.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ringpost config --json | jq .settings.min_replicas

Exit codes: 0 on success, 1 if the request failed.")]
pub struct ConfigArgs {
    #[command(flatten)]
    pub query: AdminQuery,
}

/// Connection flags shared by `backup`, `restore`, `import` and `export`.
#[derive(Debug, Args)]
pub struct BackupNode {
    #[command(flatten)]
    pub server: AdminAddress,

    /// File whose first line is an API key. Required if the node has --api-keys-file
    #[arg(long, env = "RINGPOST_API_KEY_FILE", value_name = "FILE")]
    pub api_key_file: Option<PathBuf>,

    /// Maximum time to wait without progress, for example during a failover
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_duration)]
    pub timeout: Duration,
}

/// Back up a running cluster to a file.
///
/// Run this against any node. The cluster keeps serving clients during the backup. The file
/// contains all inbox and room messages, acknowledgments, memberships and tombstones, including
/// those in the archive, and is readable only by its owner. It is replaced atomically, so a failed
/// backup leaves the previous one intact. A file that has another cluster's data, or that is more
/// complete than the new backup, is replaced only with --replace.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ringpost backup --node http://127.0.0.1:7201 --to ringpost.backup

Exit codes: 0 on success, 1 if the backup failed, 2 if --to cannot be created or overwritten.")]
pub struct BackupArgs {
    #[command(flatten)]
    pub node: BackupNode,

    /// Output file. Symbolic links are followed
    #[arg(long, value_name = "FILE")]
    pub to: PathBuf,

    /// Overwrite the file even if it is not a backup of this cluster, or has data that the new
    /// backup may lack
    #[arg(long)]
    pub replace: bool,

    /// Save the available data even if absent nodes may hold the only replicas of some messages, or
    /// a restore is unfinished
    #[arg(long)]
    pub allow_incomplete: bool,

    /// Save only what is in memory, without passive conversations and archived history. Use this
    /// if you back up the database yourself
    #[arg(long)]
    pub without_archive: bool,
}

/// Restore a backup into an empty cluster.
///
/// The cluster can have any size and name. Before anything is changed, the whole file is verified,
/// and checked against the cluster's retention. If the restore is interrupted, run the same command
/// again to resume it without creating duplicates. Keep clients and backends disconnected until it
/// finishes.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ringpost restore --node http://127.0.0.1:7201 --from ringpost.backup

Exit codes: 0 on success, 1 if the file or cluster is unsuitable or the restore is incomplete.")]
pub struct RestoreArgs {
    #[command(flatten)]
    pub node: BackupNode,

    /// Backup file created by `ringpost backup`
    #[arg(long, value_name = "FILE")]
    pub from: PathBuf,

    /// Restore even if the cluster's retention, or its lack of an archive, drops unread, archived
    /// or conversation messages
    #[arg(long)]
    pub accept_loss: bool,
}

/// Import conversations from a JSON Lines file.
///
/// The cluster needs an archive, and keeps serving clients. Messages keep their IDs and timestamps,
/// trigger no webhook, and count as read unless a member line has a read position. A room that is
/// out of order is sorted by time. The whole file is checked against the cluster before anything is
/// changed, which needs space for a copy in TMPDIR. Running the command again completes an
/// interrupted import, and a longer version of the file appends to rooms that nobody else has
/// written to.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ringpost import --node http://127.0.0.1:7201 tickets.jsonl
  gunzip -c tickets.jsonl.gz | ringpost import --node http://127.0.0.1:7201 -

Exit codes: 0 on success, 1 if a line is invalid or rejected, or if the import is incomplete.")]
pub struct ImportArgs {
    #[command(flatten)]
    pub node: BackupNode,

    /// Overwrite the rooms that nobody has written to since they were imported. Removals stay
    #[arg(long)]
    pub replace: bool,

    /// Leave out the rooms in which the cluster rejects a line, instead of importing nothing
    #[arg(long)]
    pub skip_rejected: bool,

    /// File with one room, member or message per line, as written by `ringpost export`, or - for
    /// standard input
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
}

/// Write conversations to standard output as JSON Lines.
///
/// The cluster needs an archive, and keeps serving clients. `ringpost import` reads the output. If
/// that is a new file, it becomes readable only by its owner.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ringpost export --node http://127.0.0.1:7201 --room ticket:17

Exit codes: 0 on success, 1 if the output is incomplete.")]
pub struct ExportArgs {
    #[command(flatten)]
    pub node: BackupNode,

    /// Export only this room
    #[arg(long, value_name = "ROOM", value_parser = RoomName::new)]
    pub room: Option<RoomName>,

    /// Export only what this user can see of their conversations
    #[arg(long, value_name = "USER", value_parser = UserId::new, conflicts_with = "room")]
    pub user: Option<UserId>,
}

/// Send a message and print its receipt.
///
/// Connects over WebSocket as the sender, following any redirects. The status `accepted` means that
/// the message is stored on the number of nodes shown in `replicas`, where it waits until the
/// recipient acknowledges it. With --qos 0 the message is not stored, and `sent` means that it was
/// passed to at least one of the recipient's sessions.
///
/// The receipt for a room message does not depend on whether anyone is in the room. Messages sent
/// with --everyone are never stored, and require --clients-may-broadcast on the nodes.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("recipient").required(true), after_help = "\
Examples:
  ringpost send --node ws://127.0.0.1:7001 --from alice --to bob 'good morning'
  ringpost send --node ws://127.0.0.1:7001 --from alice --to-room lobby 'good morning'
  ringpost send --node ws://127.0.0.1:7001 --from alice --to bob --json-body '{\"n\":1}'

Exit codes: 0 if the message was sent or accepted, 1 if it failed or no receipt arrived.")]
pub struct SendArgs {
    #[command(flatten)]
    pub server: ClientAddress,

    /// User ID of the sender
    #[arg(long, value_name = "USER", value_parser = UserId::new)]
    pub from: UserId,

    /// Send to this user
    #[arg(long, value_name = "USER", value_parser = UserId::new, group = "recipient")]
    pub to: Option<UserId>,

    /// Send to this room
    #[arg(long, value_name = "ROOM", value_parser = RoomName::new, group = "recipient")]
    pub to_room: Option<RoomName>,

    /// Send to all connected users
    #[arg(long, group = "recipient")]
    pub everyone: bool,

    /// 1 stores the message until it is acknowledged; 0 delivers it only to connected sessions.
    /// Default: 1, or 0 with --everyone
    #[arg(long, value_name = "0|1", value_parser = clap::value_parser!(u8).range(0..=1))]
    pub qos: Option<u8>,

    /// Send TEXT as a JSON value instead of a string
    #[arg(long)]
    pub json_body: bool,

    /// Timeout for the whole command, including connecting
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = parse_duration)]
    pub timeout: Duration,

    /// Message body
    #[arg(value_name = "TEXT")]
    pub text: String,
}

/// Check whether a user is allowed to perform an action.
///
/// Evaluates the rules locally, exactly as a node would, and prints the reason for the decision. If
/// a rule defers to the backend, the command reports that rule without calling the backend.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ringpost access --rules access.toml --claims '{\"sub\":\"alice\",\"rooms\":{\"ticket:42\":\"r\"}}' join ticket:42
  ringpost access --rules access.toml --claims '{\"sub\":\"alice\"}' send --to bob

Exit codes: 0 if allowed, 1 if denied or deferred to the backend, 2 if the input is invalid.")]
pub struct AccessArgs {
    /// Access rules file, as passed to `serve --access`. Default: none (only the claims apply)
    #[arg(long, value_name = "FILE")]
    pub rules: Option<PathBuf>,

    /// Token claims as a JSON object, with the user ID in "sub"
    #[arg(long, value_name = "JSON", required_unless_present = "anonymous")]
    pub claims: Option<String>,

    /// Check an anonymous client instead of a user
    #[arg(long, conflicts_with = "claims")]
    pub anonymous: bool,

    /// Action to check
    #[arg(value_name = "ACTION")]
    pub action: AccessAction,

    /// Room that the action applies to
    #[arg(value_name = "ROOM", value_parser = RoomName::new, required_unless_present = "to", conflicts_with = "to")]
    pub room: Option<RoomName>,

    /// User that the action applies to, instead of a room (send and presence only)
    #[arg(long, value_name = "USER", value_parser = UserId::new)]
    pub to: Option<UserId>,
}

/// An action that `ringpost access` can check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum AccessAction {
    /// Join a room
    Join,
    /// Read a room's history
    History,
    /// Send to a room or a user
    Send,
    /// See who is in a room, or whether a user is online
    Presence,
}
