//! A two-person chat built on the Rust client. It sends each line you type to the other user, and
//! prints the messages you receive.
//!
//! Run `cargo run --example talk -- ws://127.0.0.1:7001 alice bob`, then run the same command in
//! another terminal with the names swapped.

use std::error::Error;
use std::{io, thread};

use ringpost::client::{Client, Event, Options, Recipient, SendOptions};
use tokio::sync::mpsc;

/// Maximum number of lines waiting to be sent. Reading from stdin pauses while the queue is full.
const QUEUED_LINES_MAX: usize = 16;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let (Some(node), Some(me), Some(other)) = (args.next(), args.next(), args.next()) else {
        return Err("usage: talk NODE-URL YOUR-NAME THEIR-NAME".into());
    };
    let client = Client::connect(&node, Options::for_user(&me)).await?;
    let (line_sender, lines) = mpsc::channel(QUEUED_LINES_MAX);
    // A blocking read from stdin cannot be interrupted, so it runs on a dedicated thread.
    thread::spawn(move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            if line_sender.blocking_send(line).is_err() {
                break;
            }
        }
    });
    tokio::spawn(send_lines(client.clone(), Recipient::User(other), lines));
    while let Some(event) = client.next().await {
        print_event(event);
    }
    Ok(())
}

/// Sends the lines in order, then closes the client. Receipts are awaited in separate tasks so that
/// they do not hold up the next line.
async fn send_lines(client: Client, other: Recipient, mut lines: mpsc::Receiver<String>) {
    while let Some(line) = lines.recv().await {
        let options = SendOptions::default();
        match client.start_send(&other, &line, options).await {
            Ok(receipt) => {
                tokio::spawn(async move {
                    if let Err(error) = receipt.await {
                        println!("  ({line:?}: {error})");
                    }
                });
            }
            Err(error) => println!("  ({line:?}: {error})"),
        }
    }
    client.close().await;
}

fn print_event(event: Event) {
    match event {
        Event::Message(message) => match message.json::<String>() {
            Ok(text) => println!("{}: {text}", message.from),
            Err(_) => println!("{}: {}", message.from, message.body),
        },
        Event::Connected { node, .. } => println!("  (connected to {node})"),
        Event::Redirected { to, reason } => println!("  (moving to {to}: {reason})"),
        Event::Disconnected { error, retry_in } => {
            println!("  ({error}; trying again in {retry_in:?})");
        }
        Event::Ended(error) => println!("  (closed: {error})"),
        _ => {}
    }
}
