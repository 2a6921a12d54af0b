//! `ringpost send`: sends one message and prints its receipt.

use std::process::ExitCode;

use ringpost_client::{Client, Options, Recipient, SendError, SendOptions};
use serde_json::value::{RawValue, to_raw_value};
use tokio::time::timeout;

use super::args::SendArgs;
use crate::cli::address::explain;
use crate::cli::outcome::{CommandResult, rejected};
use crate::cli::output::{print, print_diagnostic};

pub async fn run(args: SendArgs) -> CommandResult {
    if args.everyone && args.qos == Some(1) {
        let reason = "--everyone requires --qos 0, because broadcasts are not stored";
        return Err(rejected(reason));
    }
    let body = if args.json_body {
        serde_json::from_str(&args.text)
    } else {
        to_raw_value(&args.text)
    };
    let body = body.map_err(|error| {
        let advice = "omit --json-body to send it as a string";
        rejected(format!("TEXT is not JSON ({error}); {advice}"))
    })?;
    let limit = args.timeout;
    let sent = timeout(limit, deliver(args, &body)).await;
    sent.map_err(|_| {
        format!("no receipt within {limit:?}; the message may or may not have been delivered")
    })?
}

async fn deliver(args: SendArgs, body: &RawValue) -> CommandResult {
    let mut options = Options::for_user(args.from.as_str());
    options.root_certificates = args.server.ca.clone().unwrap_or_default();
    options.token.clone_from(&args.server.token);
    // Make sure that `--timeout` fires before the client's own timeout.
    options.connect_timeout = args.timeout.saturating_mul(2);
    // Leave the sender's incoming messages unacknowledged for its next connection. Nothing consumes
    // them here, so buffer them without limit, or they would block the receipt.
    options.auto_ack = false;
    options.catch_up = false;
    options.queued_events_max = usize::MAX;
    let connected = Client::connect(&args.server.node.to_string(), options).await;
    let client = connected.map_err(|error| explain(&error, args.server.token.is_some()))?;
    let to = match (args.to, args.to_room) {
        (Some(user), _) => Recipient::user(user.as_str()),
        (_, Some(room)) => Recipient::room(room.as_str()),
        _ => Recipient::Everyone,
    };
    let send_options = match args.qos {
        Some(0) => SendOptions::at_most_once(),
        _ => SendOptions::default(),
    };
    let code = match client.send(&to, body, send_options).await {
        Ok(receipt) => {
            print(&receipt.json);
            ExitCode::SUCCESS
        }
        Err(ref error @ SendError::Failed(ref failure)) => {
            print(&failure.json);
            // The receipt only describes the last attempt. An earlier one may have succeeded.
            if !failure.definite {
                print_diagnostic(&error.to_string());
            }
            ExitCode::FAILURE
        }
        Err(error) => return Err(error.to_string().into()),
    };
    client.close().await;
    Ok(code)
}
