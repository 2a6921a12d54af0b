//! `ringpost serve`, and the commands that only work with it.

mod access;
mod archive;
mod args;
mod backup;
mod bench;
mod bootstrap;
pub mod command;
mod demo;
mod dev;
mod inspect;
pub mod remove;
mod request;
mod run;
mod send;

use self::command::Command;
use super::outcome::{CommandResult, run_async};
use super::process;
use super::settings::Settings;

pub fn dispatch(command: Command, settings: &Settings) -> CommandResult {
    match command {
        Command::Serve(args) => {
            run_async(run::run(*args, settings, |it| drop(process::announce(it))))
        }
        Command::Dev(args) => run_async(dev::run(args)),
        Command::Demo(args) => run_async(demo::run(args)),
        Command::Bootstrap(args) => run_async(bootstrap::run(args)),
        Command::Archive(args) => run_async(archive::run(args)),
        Command::User(args) => run_async(inspect::user(args)),
        Command::Room(args) => run_async(inspect::room(args)),
        Command::Rooms(args) => run_async(inspect::rooms(args)),
        Command::Tail(args) => run_async(inspect::tail(args)),
        Command::Config(args) => run_async(inspect::config(args)),
        Command::Backup(args) => run_async(backup::backup(args)),
        Command::Restore(args) => run_async(backup::restore(args)),
        Command::Import(args) => run_async(backup::import(args)),
        Command::Export(args) => run_async(backup::export(args)),
        Command::Send(args) => run_async(send::run(args)),
        Command::Access(args) => access::run(&args),
        Command::Bench(args) => run_async(bench::run(*args)),
    }
}
