//! Runs the app as the node's command.
//!
//! ```text
//! keeper --> node --> command --> its descendants
//! ```
//!
//! The platform starts the [`keeper`], and signals only it. The node starts the [`AppProcess`], and
//! ends it in a planned stop. If either of our two processes dies, the other ends the app. Both hold
//! the peer port, so that no successor can claim the app's keys before that has happened.

mod descendants;
pub mod keeper;
pub mod link;

use std::ffi::OsStr;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use tokio::net::TcpSocket;

use self::descendants::Descendants;
pub use self::descendants::Family;
use crate::app::App;
use crate::config::ProxyConfig;
use crate::rules::lifecycle::{Event, Signal};

/// Where to look for the app's port. This is below the ports of outgoing connections, one of which
/// could otherwise take it before the app has started.
const PORTS: std::ops::Range<u16> = 20_000..30_000;

/// Why the command did not start.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("cannot run {0:?}: {1}")]
    Failed(String, String),
    /// Its keys would go to that process, which may be another node's app.
    #[error(
        "another process is already listening at {0} (--upstream): stop it, or give each \
         instance an address of its own"
    )]
    AddressInUse(String),
}

/// Fails if the command's program does not exist, which should not have to wait for the cluster.
pub fn check_program(config: &ProxyConfig) -> Result<(), CommandError> {
    let Some(program) = config
        .command
        .first()
        .filter(|it| which::which(it).is_err())
    else {
        return Ok(());
    };
    let name = name(program);
    let reason = match Path::new(program).is_file() {
        true if name.contains('/') => "it is not executable; see `chmod +x`".to_owned(),
        true => format!("it is not on the PATH; to run the file in this directory, write ./{name}"),
        false if name.contains(' ') => {
            "no shell runs the command, so give its arguments as separate words".to_owned()
        }
        false => "there is no such program".to_owned(),
    };
    Err(CommandError::Failed(name, reason))
}

fn name(program: &OsStr) -> String {
    program.to_string_lossy().into_owned()
}

/// Binds a free port, and refuses its connections until the socket is dropped.
pub fn reserve_port() -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    let bind = |_| socket.bind((Ipv4Addr::LOCALHOST, rand::random_range(PORTS)).into());
    if (0..100).map(bind).any(|result| result.is_ok()) {
        return Ok(socket);
    }
    Err(io::Error::other(
        "no port on 127.0.0.1 is free for the app; set --upstream",
    ))
}

/// The command and all of its descendants.
pub struct AppProcess(Descendants);

impl AppProcess {
    /// Starts the command. `admin` is the address of this node's admin port.
    pub async fn start(
        config: &ProxyConfig,
        app: &App,
        mut admin: SocketAddr,
        handoff_secret: Option<&str>,
    ) -> Result<Self, CommandError> {
        if app.connect().await.is_ok() {
            return Err(CommandError::AddressInUse(app.address.to_string()));
        }
        if admin.ip().is_unspecified() {
            admin.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        let has_tls = config.node.admin_tls_cert.is_some();
        let scheme = if has_tls { "https" } else { "http" };
        let (program, arguments) = config.command.split_first().expect("there is a command");
        let failed = |error: io::Error| {
            // The program itself has been found before.
            let hint = (error.kind() == io::ErrorKind::NotFound)
                .then_some("; check its interpreter: the #! line, which must not end in CRLF");
            CommandError::Failed(
                name(program),
                format!("{error}{}", hint.unwrap_or_default()),
            )
        };
        let mut descendants = Descendants::adopt().map_err(failed)?;
        let mut command = Command::new(program);
        command
            .args(arguments)
            .envs(app.address.port().map(|port| ("PORT", port.to_string())))
            .env("RINGPOST_ADMIN_URL", format!("{scheme}://{admin}"))
            .envs(handoff_secret.map(|it| ("RINGPOST_HANDOFF_SECRET", it)))
            .env_remove(link::VARIABLE)
            // Some servers would tell systemd that the whole service is ready.
            .env_remove("NOTIFY_SOCKET")
            // Without a subreaper, the group is all that identifies its descendants.
            .process_group(0)
            .stdin(Stdio::null());
        descendants.family.command = Some(command.spawn().map_err(failed)?.id().cast_signed());
        Ok(Self(descendants))
    }

    /// Completes when one of the processes may have exited.
    pub async fn changed(&mut self) {
        self.0.changed().await;
    }

    /// Sends a signal if one is due, and returns whether the command or the whole app has exited.
    pub fn tend(&mut self, signal: Option<Signal>) -> Option<Event> {
        if self.0.tend(signal) {
            return Some(Event::AppExited);
        }
        self.0.family.status.map(|_| Event::CommandExited)
    }

    pub fn family(&self) -> &Family {
        &self.0.family
    }
}
