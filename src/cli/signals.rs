//! Handlers for shutdown and reload signals.

use tokio::signal::ctrl_c;
#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

/// A shutdown signal's name and exit code. By shell convention, the code is 128 plus the signal
/// number.
pub type Signal = (&'static str, u8);

/// Starts listening for SIGINT and SIGTERM, or for Ctrl-C on platforms other than Unix.
pub fn signals() -> mpsc::UnboundedReceiver<Signal> {
    let (sender, receiver) = mpsc::unbounded_channel();
    #[cfg(unix)]
    if let Ok(mut terminate) = signal(SignalKind::terminate()) {
        let sender = sender.clone();
        tokio::spawn(async move {
            while terminate.recv().await.is_some() && sender.send(("SIGTERM", 143)).is_ok() {}
        });
    }
    tokio::spawn(
        async move { while ctrl_c().await.is_ok() && sender.send(("SIGINT", 130)).is_ok() {} },
    );
    receiver
}

/// Starts listening for SIGHUP, SIGUSR1 and SIGUSR2.
///
/// Reload hooks written for other servers often send the latter two, and all three would otherwise
/// kill the process. Signals that arrive in quick succession may be coalesced.
pub fn reload_signals() -> mpsc::Receiver<&'static str> {
    let (sender, receiver) = mpsc::channel(1);
    #[cfg(unix)]
    for (name, kind) in [
        ("SIGHUP", SignalKind::hangup()),
        ("SIGUSR1", SignalKind::user_defined1()),
        ("SIGUSR2", SignalKind::user_defined2()),
    ] {
        if let Ok(mut signal) = signal(kind) {
            let sender = sender.clone();
            tokio::spawn(async move {
                while signal.recv().await.is_some() && sender.send(name).await.is_ok() {}
            });
        }
    }
    drop(sender);
    receiver
}
