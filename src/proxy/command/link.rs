//! The socket between a keeper and its node, which is the node's standard input.
//!
//! The keeper first sends the peer port. After that, both send lines of JSON: the keeper a [`Memory`]
//! with whether it is already stopping, and then [`Order`]s. The node sends [`Report`]s. Each learns of the
//! other's death from the end of the stream.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::TcpListener;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use rustix::time::{ClockId, clock_gettime};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::Instant;

use super::Family;
use crate::rules::failover::Failover;
use crate::rules::roster::Memory;

/// The environment variable that tells a process that it is a keeper's node.
pub const VARIABLE: &str = "_RINGPOST_HAS_KEEPER";

/// What the operator wants of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    Stop,
    /// Stop without waiting for anything.
    Abort,
    Reload,
}

/// The node's state, of which the keeper needs only the latest. The first says that it has started.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub family: Family,
    /// Whether the node has begun to stop, so that it must not be replaced.
    pub is_stopping: bool,
    /// Whether it has said goodbye.
    pub has_left: bool,
    /// When the keeper must fence it, in case it is frozen.
    pub lease_end: Option<Deadline>,
    /// The node's own, because it has read the configuration later than the keeper.
    pub failover: Failover,
    /// Whether the others have removed it, so that its app must get no chance to save.
    pub is_expelled: bool,
    pub memory: Memory,
}

/// A time on a clock that both processes can read. A duration would grow by any pause on its way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deadline(Duration);

impl Deadline {
    // A pause between reading the two clocks makes a deadline earlier, never later.
    pub fn new(at: Instant) -> Self {
        let (clock, now) = (shared_clock(), Instant::now());
        let ahead = clock + at.saturating_duration_since(now);
        Self(ahead.saturating_sub(now.saturating_duration_since(at)))
    }

    pub fn to_instant(self) -> Instant {
        let (now, clock) = (Instant::now(), shared_clock());
        now + self.0.saturating_sub(clock) - clock.saturating_sub(self.0)
    }
}

fn shared_clock() -> Duration {
    let now = clock_gettime(ClockId::Monotonic);
    now.try_into().expect("the monotonic clock is not negative")
}

pub struct Receiver(Lines<BufReader<OwnedReadHalf>>);

impl Receiver {
    /// Returns `None` once the other process has exited. It is cancel safe.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> Option<T> {
        serde_json::from_str(&self.0.next_line().await.ok()??).ok()
    }
}

pub struct Sender(OwnedWriteHalf);

impl Sender {
    pub async fn send(&mut self, message: &impl Serialize) {
        let line = serde_json::to_string(message).expect("it is plain data") + "\n";
        // Fails only if the other process has exited, which the receiver reports.
        let _ = self.0.write_all(line.as_bytes()).await;
    }
}

/// One process's end of the link.
pub type End = (Sender, Receiver);

fn split(stream: UnixStream) -> io::Result<End> {
    stream.set_nonblocking(true)?;
    let (reader, writer) = tokio::net::UnixStream::from_std(stream)?.into_split();
    let lines = BufReader::new(reader).lines();
    Ok((Sender(writer), Receiver(lines)))
}

/// Returns the keeper's end of a new link, and the node's standard input.
pub fn create(peer_port: &TcpListener) -> io::Result<(End, OwnedFd)> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let descriptors = [peer_port.as_fd()];
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    sendmsg(
        &ours,
        &[IoSlice::new(&[0])],
        &mut control,
        SendFlags::empty(),
    )?;
    Ok((split(ours)?, theirs.into()))
}

/// Returns whether a keeper has started this process.
pub fn has_keeper() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// Gives a keeper's node a session of its own. The terminal then signals only the keeper, and cannot
/// suspend the node or its app for writing to it.
pub fn leave_terminal() {
    if has_keeper() {
        // Fails only for the leader of a process group, which a new child is not.
        let _ = rustix::process::setsid();
    }
}

/// Returns the node's end of the link, and the peer port.
pub fn accept() -> io::Result<(End, TcpListener)> {
    // `ps` and `top` would otherwise show the last part of `/proc/self/exe`.
    #[cfg(target_os = "linux")]
    rustix::thread::set_name(c"ringpost")?;
    let stream = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(
        &stream,
        &mut [IoSliceMut::new(&mut [0])],
        &mut control,
        RecvFlags::empty(),
    )?;
    let peer_port = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    let peer_port = peer_port.ok_or(io::ErrorKind::InvalidData)?;
    // The app must not inherit it.
    fcntl_setfd(&peer_port, FdFlags::CLOEXEC)?;
    Ok((split(stream)?, peer_port.into()))
}
