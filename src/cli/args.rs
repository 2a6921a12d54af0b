//! The subcommands and their flags. Most flags of `serve` are the settings in [`Config`].

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgGroup, Args, Command, Parser};
use ringpost::Config;
use ringpost::config::parse_duration;
use ringpost::id::{NodeId, RoomName, UserId};

use super::address::{AdminAddress, ClientAddress};
use super::bench::BenchArgs;
use super::manual::{CompletionsArgs, ManArgs};
use super::output::LogFormat;

/// A WebSocket cluster on a consistent hash ring, with no broker.
///
/// Equal nodes find each other by gossip, and each computes which node owns which user. A client connects to any node
/// and is redirected to the owner of its user. Messages wait in inboxes that are stored on two nodes.
#[derive(Debug, Parser)]
#[command(
    name = "ringpost",
    version,
    after_help = "\
Try it:
  ringpost demo                                     a cluster of three, with web pages
  ringpost serve --id n1 --insecure-users           one node on the default ports
  ringpost status --node http://127.0.0.1:7201      its members
  ringpost locate --node 127.0.0.1:7001 alice       who owns alice
  ringpost send --node 127.0.0.1:7001 --from bob --to alice 'hi'
  ringpost user alice                               why has she not got it?
  ringpost access --claims '{\"sub\":\"alice\"}' join lobby   may alice join?
  ringpost bench --node 127.0.0.1:7001              a load test

Exit codes: 0 done, 1 it did not work, 2 the command line or the configuration was refused."
)]
pub enum Cli {
    Serve(Box<ServeArgs>),
    Demo(DemoArgs),
    Locate(LocateArgs),
    Status(StatusArgs),
    Bootstrap(BootstrapArgs),
    Remove(RemoveArgs),
    User(UserArgs),
    Room(RoomArgs),
    Rooms(RoomsArgs),
    Tail(TailArgs),
    Config(ConfigArgs),
    Health(HealthArgs),
    Backup(BackupArgs),
    Restore(RestoreArgs),
    Send(SendArgs),
    Access(AccessArgs),
    Bench(Box<BenchArgs>),
    Completions(CompletionsArgs),
    Man(ManArgs),
}

const CONFIGURATION: &str = "Configuration";

/// Run one node of a cluster.
///
/// When the node listens, it prints one line of JSON on standard output,
/// {"ready":true,"id":…,"url":…,"peer":…,"admin":…}, with the real ports. It logs to standard error. After SIGTERM or
/// SIGINT it drains: it hands over its messages, sends its clients to other nodes, and exits with 0 within
/// --drain-timeout. A second signal ends it at once. After SIGHUP it reads its keys, certificates and rules again.
/// Closing its terminal drains it, unless it was started with nohup or setsid.
#[derive(Debug, Args)]
#[command(
    allow_negative_numbers = true,
    arg = Arg::new("help_all")
        .long("help-all")
        .action(ArgAction::HelpLong)
        .help_heading(None)
        .help("Print all settings, by topic"),
    after_help = "\
Every flag is also an environment variable, RINGPOST_ and its name (RINGPOST_PEER_LISTEN), and a key
of the --config file, with _ for - (peer_listen; lists are arrays). A flag beats the environment,
which beats the file. Times are 500ms, 30s, 5m, 1h, 30d or a number of seconds.

A cluster of three on one machine:
  S=127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
  ringpost serve --id n1 --insecure-users --seeds $S &
  ringpost serve --id n2 --insecure-users --seeds $S --listen 127.0.0.1:7002 \\
                 --peer-listen 127.0.0.1:7102 --admin-listen 127.0.0.1:7202 &
  ringpost serve --id n3 --insecure-users --seeds $S --listen 127.0.0.1:7003 \\
                 --peer-listen 127.0.0.1:7103 --admin-listen 127.0.0.1:7203 &
  ringpost status --node http://127.0.0.1:7201

Exit codes: 0 drained, 1 the node could not start or was ended, 2 the configuration was refused."
)]
pub struct ServeArgs {
    #[command(flatten)]
    pub node: Config,

    /// The form of the log on standard error: text or json. Default: text
    ///
    /// RUST_LOG sets what is logged; without it info.
    // Help on a terminal has no Markdown.
    #[allow(clippy::doc_markdown)]
    #[arg(long, env = "RINGPOST_LOG_FORMAT", value_name = "FORM", help_heading = "Log", value_enum,
          default_value_t = LogFormat::Text, hide_default_value = true, hide_possible_values = true)]
    pub log_format: LogFormat,

    /// A TOML file with settings. Flags and environment variables override it. Default: none
    #[arg(long, env = "RINGPOST_CONFIG", value_name = "FILE", help_heading = CONFIGURATION)]
    pub config: Option<PathBuf>,

    /// Only check the configuration: print it as TOML, with the source of each value, and exit 0
    #[arg(long, help_heading = CONFIGURATION)]
    pub check: bool,
}

/// The flags that `serve --help` shows: those of a first cluster in production.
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

/// Shortens the help of `serve` to the [`COMMON_FLAGS`], in one list. All other flags still work.
pub fn with_common_help(serve: Command) -> Command {
    let rest = serve.get_after_help().cloned().unwrap_or_default();
    let hint = "These are the settings that most nodes need. --help-all shows the rest, by topic.";
    let serve = serve.after_help(format!("{hint}\n\n{rest}"));
    serve.mut_args(|arg| {
        let is_common = arg
            .get_long()
            .is_some_and(|flag| COMMON_FLAGS.contains(&flag));
        arg.hide(!is_common).help_heading(None)
    })
}

/// Run a whole cluster in one process, with web pages to try it.
///
/// Starts real nodes on free loopback ports above 10000, prints their addresses, and serves a page. It is a support desk, where
/// you are up to six users at once, and an assistant answers word by word. Stop, kill and add nodes, and see that no
/// accepted message is lost. Ctrl-C ends the demo.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  ringpost demo --nodes 5 --listen 127.0.0.1:9000     then open http://127.0.0.1:9000/")]
pub struct DemoArgs {
    /// How many nodes, 1 to 8; more can be added on the page, up to 8
    #[arg(long, value_name = "N", default_value_t = 3,
          value_parser = clap::value_parser!(u8).range(1..=8))]
    pub nodes: u8,

    /// Where the web pages are served. Port 0 takes a free one
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:8080")]
    pub listen: SocketAddr,
}

/// Ask a node which node owns a user.
///
/// Prints a table of user, node and the URL a client of that user would connect to. Any node gives the same answer,
/// once the nodes agree who is in the cluster.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  ringpost locate --node http://127.0.0.1:7001 alice bob

Exit codes: 0 all located, 1 some were not (a sentence on standard error says why).")]
pub struct LocateArgs {
    #[command(flatten)]
    pub server: ClientAddress,

    /// Print the node's answers, one line of JSON a user, instead of a table
    #[arg(long)]
    pub json: bool,

    /// How long each answer may take
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    pub timeout: Duration,

    /// The user ids
    #[arg(value_name = "USER", required = true)]
    pub users: Vec<String>,
}

/// Show a cluster as one node sees it.
///
/// Prints a table of the members (id, state, whether draining, generation, weight, share of the users, URL for clients,
/// address for peers, zone), then the digest of the ring, which is the same on all nodes that agree, the number of
/// sessions, the coordinator and the voters, absent members, partitions that are unavailable or being copied, and warnings.
/// If the cluster is waiting for an operator, it prints the safe action first, and then the
/// destructive one with what that would lose.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  ringpost status --node http://127.0.0.1:7201
  ringpost status --node http://127.0.0.1:7201 --json | jq '.members[] | select(.state != \"alive\")'

Exit codes: 0 shown, 1 the node did not answer.")]
pub struct StatusArgs {
    #[command(flatten)]
    pub query: AdminQuery,
}

/// Start a new cluster without waiting for the missing seeds.
///
/// New nodes with data directories wait for all their seeds and for --min-members, because a missing
/// node may have the data of an existing cluster. Run this against one of the waiting nodes if you
/// are sure that none has. It does nothing if the node already belongs to a cluster.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  ringpost bootstrap --node http://127.0.0.1:7201

Exit codes: 0 the node belongs to a cluster, 1 it does not (a sentence says why).")]
pub struct BootstrapArgs {
    #[command(flatten)]
    pub query: AdminQuery,
}

/// Take a node out of its cluster.
///
/// A live member moves its clients and its copies to the others, and stops. For an absent member the
/// command first says what would be lost. It shows the progress, and ends when the member is gone. A node that is started
/// again joins as a new member. After --accept-loss or --force, it stays out until its data
/// directory is emptied.
#[derive(Debug, Args)]
#[command(
    args_override_self = true,
    after_help = "\
Example:
  ringpost remove --node http://127.0.0.1:7201 n3
  ringpost remove --node http://127.0.0.1:7201 --force n2 n3

Exit codes: 0 removed, 1 refused or not finished (a sentence says why)."
)]
pub struct RemoveArgs {
    #[command(flatten)]
    pub query: AdminQuery,

    /// Give up an absent member, or the missing data directory of a running one, even if it has the
    /// only in-sync replicas of some partitions
    #[arg(long)]
    pub accept_loss: bool,

    /// Like --accept-loss, but also works without a quorum. Make sure that absent nodes have really
    /// stopped: if they are only cut off, the cluster never gets what they accept
    #[arg(long)]
    pub force: bool,

    /// Also each member whose id differs from NAME only by a higher number at its end, one after the other. It is no error
    /// if there is none. It waits for each to stop, and stops none. For the pods that a stateful set has lost by scaling down
    #[arg(long, conflicts_with = "force")]
    pub and_higher: bool,

    /// The id of the node; with --accept-loss or --force, several may be given
    #[arg(value_name = "NAME", value_parser = NodeId::new, required = true)]
    pub members: Vec<NodeId>,
}

/// How a command asks an admin address, and how it prints the answer.
#[derive(Debug, Args)]
pub struct AdminQuery {
    #[command(flatten)]
    pub server: AdminAddress,

    /// A file whose first line is a key of the node's --api-keys-file; needed where there is one
    #[arg(long, env = "RINGPOST_API_KEY_FILE", value_name = "FILE")]
    pub api_key_file: Option<PathBuf>,

    /// Print the node's answer as it is, in JSON
    #[arg(long)]
    pub json: bool,

    /// How long the answer may take
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    pub timeout: Duration,
}

/// Show a user: sessions, what waits, the last refusals and closes.
///
/// Begin here if somebody has not got a message. Any node asks all others. Times are in UTC.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  ringpost user bob
  ringpost user bob --json | jq .inbox.waiting

Exit codes: 0 shown, 1 the node did not answer.")]
pub struct UserArgs {
    #[command(flatten)]
    pub query: AdminQuery,

    /// The user id
    #[arg(value_name = "USER", value_parser = UserId::new)]
    pub user: UserId,
}

/// Show a room: its owner, its messages, who is in it, the last refusals.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  ringpost room lobby

Exit codes: 0 shown, 1 the node did not answer.")]
pub struct RoomArgs {
    #[command(flatten)]
    pub query: AdminQuery,

    /// The name of the room
    #[arg(value_name = "ROOM", value_parser = RoomName::new)]
    pub room: RoomName,
}

/// List the rooms of the cluster, the busiest first.
///
/// The order is by the stored messages of the last minute, then by the users who have joined, then by the last message.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  ringpost rooms --prefix ticket: --limit 10

Exit codes: 0 shown, 1 the node did not answer.")]
pub struct RoomsArgs {
    #[command(flatten)]
    pub query: AdminQuery,

    /// Only rooms whose names begin with this
    #[arg(long, value_name = "TEXT")]
    pub prefix: Option<String>,

    /// How many rooms, 1 to 1000
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1000))]
    pub limit: u16,
}

/// Follow a user or a room live, on all nodes.
///
/// Prints a line for each message that is accepted, refused, delivered or acknowledged, and for each session of the user
/// that connects or closes. Times are in UTC. Ctrl-C ends it.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("subject").required(true), after_help = "\
Example:
  ringpost tail --user bob
  ringpost tail --room lobby --bodies --json

Exit codes: 0 the output was closed, 1 the node did not answer, or has gone.")]
pub struct TailArgs {
    #[command(flatten)]
    pub query: AdminQuery,

    /// The user to follow, as sender and as recipient
    #[arg(long, value_name = "USER", value_parser = UserId::new, group = "subject")]
    pub user: Option<UserId>,

    /// The room to follow
    #[arg(long, value_name = "ROOM", value_parser = RoomName::new, group = "subject")]
    pub room: Option<RoomName>,

    /// Also print the first KiB of each body
    #[arg(long)]
    pub bodies: bool,
}

/// Show the running settings of a node, and where the other nodes differ.
///
/// Files are named and not read, and URLs that may have a secret are cut after their host.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  ringpost config --json | jq .settings.min_copies

Exit codes: 0 shown, 1 the node did not answer.")]
pub struct ConfigArgs {
    #[command(flatten)]
    pub query: AdminQuery,
}

/// Check whether one node lives, or is ready.
///
/// Asks /healthz of the admin address, or /readyz with --ready, prints the answer, and exits with 0 or 1. It needs no
/// key, and no https:// where the node has --admin-tls-cert. Use it for health checks where there is no curl, as in the
/// container image.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  ringpost health                                         the node on the default ports lives
  ringpost health --ready --node http://127.0.0.1:7202    this one is in the ring and not draining

Exit codes: 0 it lives or is ready, 1 it is not, or did not answer.")]
pub struct HealthArgs {
    #[command(flatten)]
    pub server: AdminAddress,

    /// Check whether it is ready: it has found its cluster, has taken over the users that it owns, and does not drain
    #[arg(long)]
    pub ready: bool,

    /// How long the answer may take
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_duration)]
    pub timeout: Duration,
}

/// The node through which `backup` and `restore` reach a cluster.
#[derive(Debug, Args)]
pub struct BackupNode {
    #[command(flatten)]
    pub server: AdminAddress,

    /// A file whose first line is a key of the node's --api-keys-file; needed where there is one
    #[arg(long, env = "RINGPOST_API_KEY_FILE", value_name = "FILE")]
    pub api_key_file: Option<PathBuf>,

    /// How long to wait without progress, for example while the cluster replaces a node
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = parse_duration)]
    pub timeout: Duration,
}

/// Write all that a running cluster stores into a file.
///
/// Asks any node, which asks the others. Clients are served meanwhile. The file has the messages of all inboxes and
/// rooms, what is acknowledged, and the marks of removals. Only its owner can read it. It gets its name when it is
/// complete, so a backup that fails leaves an earlier file as it is.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  ringpost backup --node http://127.0.0.1:7201 --to ringpost.backup

Exit codes: 0 written, 1 nothing was written, 2 the file cannot be created, or is not a backup.")]
pub struct BackupArgs {
    #[command(flatten)]
    pub node: BackupNode,

    /// The file to write. It replaces only an earlier backup or an empty file; a symbolic link is followed
    #[arg(long, value_name = "FILE")]
    pub to: PathBuf,

    /// Save what is left, although nodes are absent that may have had the only copies of some messages, or a restore is not finished
    #[arg(long)]
    pub allow_incomplete: bool,
}

/// Put a backup into an empty cluster.
///
/// The cluster may have any size and name. The whole file is checked first. After an interruption, run the same
/// command again: it goes on, and repeats no message. Let clients and backends in when it is done.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  ringpost restore --node http://127.0.0.1:7201 --from ringpost.backup

Exit codes: 0 restored, 1 the file or the cluster was refused, or a part is missing (a sentence says which).")]
pub struct RestoreArgs {
    #[command(flatten)]
    pub node: BackupNode,

    /// The file that `ringpost backup` has written
    #[arg(long, value_name = "FILE")]
    pub from: PathBuf,
}

/// Send one message and print its receipt.
///
/// Connects over WebSocket as the sender, follows redirects, sends the message and prints its receipt. `accepted` means
/// that as many nodes as `copies` says have stored the message. It waits there until the recipient has acknowledged it.
/// With --qos 0 the message is not stored, and `sent` means that at least one session of the recipient was given the
/// message.
///
/// The receipt of a message to a room is the same whether anybody is in the room or not. Messages to everyone are not
/// stored, and need nodes with --clients-may-broadcast.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("recipient").required(true), after_help = "\
Example:
  ringpost send --node ws://127.0.0.1:7001 --from alice --to bob 'good morning'
  ringpost send --node ws://127.0.0.1:7001 --from alice --to-room lobby 'good morning'
  ringpost send --node ws://127.0.0.1:7001 --from alice --to bob --json-body '{\"n\":1}'

Exit codes: 0 sent or accepted, 1 failed, or no receipt came.")]
pub struct SendArgs {
    #[command(flatten)]
    pub server: ClientAddress,

    /// The user who sends
    #[arg(long, value_name = "USER", value_parser = UserId::new)]
    pub from: UserId,

    /// The user to send to
    #[arg(long, value_name = "USER", value_parser = UserId::new, group = "recipient")]
    pub to: Option<UserId>,

    /// The room to send to
    #[arg(long, value_name = "ROOM", value_parser = RoomName::new, group = "recipient")]
    pub to_room: Option<RoomName>,

    /// Send to every user who is connected
    #[arg(long, group = "recipient")]
    pub everyone: bool,

    /// 1: store the message until the recipient acknowledges it; 0: only for sessions that are there. Default: 1, or 0
    /// with --everyone
    #[arg(long, value_name = "0|1", value_parser = clap::value_parser!(u8).range(0..=1))]
    pub qos: Option<u8>,

    /// Take TEXT as JSON and send it as it is, instead of as a string
    #[arg(long)]
    pub json_body: bool,

    /// How long all of it may take
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = parse_duration)]
    pub timeout: Duration,

    /// The body of the message
    #[arg(value_name = "TEXT")]
    pub text: String,
}

/// Say whether a user may do something, and why.
///
/// Answers as a node with the same rules would, without one. Rules that leave a decision to the backend are named; the
/// backend is not asked.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  ringpost access --rules access.toml --claims '{\"sub\":\"alice\",\"rooms\":{\"ticket:42\":\"r\"}}' join ticket:42
  ringpost access --rules access.toml --claims '{\"sub\":\"alice\"}' send --to bob

Exit codes: 0 allowed, 1 not allowed or left to the backend, 2 the rules or claims were refused.")]
pub struct AccessArgs {
    /// The file of --access. Default: none, the claims decide
    #[arg(long, value_name = "FILE")]
    pub rules: Option<PathBuf>,

    /// The claims of the user's token, a JSON object; sub is the user
    #[arg(long, value_name = "JSON", required_unless_present = "anonymous")]
    pub claims: Option<String>,

    /// Ask for an anonymous client instead of a user
    #[arg(long, conflicts_with = "claims")]
    pub anonymous: bool,

    /// The action of the user
    #[arg(value_name = "ACTION")]
    pub action: AccessAction,

    /// The room
    #[arg(value_name = "ROOM", value_parser = RoomName::new, required_unless_present = "to", conflicts_with = "to")]
    pub room: Option<RoomName>,

    /// A user instead of a room, for send and presence
    #[arg(long, value_name = "USER", value_parser = UserId::new)]
    pub to: Option<UserId>,
}

/// The action that `ringpost access` asks about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum AccessAction {
    /// Be in a room
    Join,
    /// Read the history of a room
    History,
    /// Send to a room or a user
    Send,
    /// See who is in a room, or whether a user is online
    Presence,
}
