//! `ringpost remove`, for whichever kind of node is asked.

use std::process::ExitCode;

use hyper::Request;
use ringpost_client::percent_encode;

use super::args::RemoveArgs;
use super::outcome::{CommandResult, rejected};
use super::output::print;
use super::request::{call_admin, get_admin, parse_from_node, text};

pub async fn run(args: RemoveArgs) -> CommandResult {
    let node = args.query.server.node();
    let cluster = parse_from_node(&node, &get_admin(&args.query, "/v1/cluster").await?)?;
    if cluster["mode"] != "proxy" {
        #[cfg(feature = "serve")]
        return super::serve::remove::run(&args, &cluster).await;
        #[cfg(not(feature = "serve"))]
        return Err(
            format!("{node} runs `ringpost serve`, which this build does not support").into(),
        );
    }
    if args.accept_loss || args.force || args.and_higher {
        return Err(rejected(
            "--accept-loss, --force and --and-higher are only for `ringpost serve`",
        ));
    }
    for member in &args.members {
        let request = Request::delete(format!("/v1/cluster/members/{}", percent_encode(member)));
        let response = call_admin(&args.query, request).await?;
        let removed = text(&parse_from_node(&node, &response)?["removed"]);
        print(&if args.query.json {
            response
        } else {
            format!("removed {removed}")
        });
    }
    Ok(ExitCode::SUCCESS)
}
