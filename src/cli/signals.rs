//! Signals that end the program, and those that make a node read its files.

use tokio::signal::ctrl_c;
#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

/// A signal that ends the program, with its exit code: 128 plus the number of the signal, as in shells.
pub type Signal = (&'static str, i32);

/// Receives SIGINT and SIGTERM from now on, and elsewhere than on Unix Ctrl-C.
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

/// Receives SIGHUP from now on, and SIGUSR1 and SIGUSR2, which hooks written for other servers send. By default each of
/// them ends the process at once. Signals that arrive before the last one is taken count as one.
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
