//! `ringpost completions` and `ringpost man`, which generate files for packagers from the same
//! definitions as `--help`.

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Command};
use clap_complete::Shell;
use clap_mangen::Man;

use super::outcome::CommandResult;
use super::output::print;

/// Generate a shell completion script.
///
/// Prints a script that completes all commands, flags and enumerated values.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ringpost completions bash > /usr/share/bash-completion/completions/ringpost
  ringpost completions zsh > /usr/share/zsh/site-functions/_ringpost
  ringpost completions fish > /usr/share/fish/vendor_completions.d/ringpost.fish")]
pub struct CompletionsArgs {
    /// Shell to generate completions for
    #[arg(value_enum, value_name = "SHELL")]
    pub shell: Shell,
}

/// Generate man pages.
///
/// Writes ringpost.1 and one page per command, such as ringpost-serve.1, and prints their paths.
/// Existing files are overwritten.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ringpost man --out /usr/share/man/man1")]
pub struct ManArgs {
    /// Output directory, created if it does not exist
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
}

/// `ringpost completions`: prints the completion script for a shell.
pub fn completions(args: &CompletionsArgs, mut command: Command) -> ExitCode {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "ringpost", &mut script);
    print(&String::from_utf8_lossy(&script));
    ExitCode::SUCCESS
}

/// `ringpost man`: writes a man page for `ringpost` and for each subcommand.
pub fn pages(args: &ManArgs, command: Command) -> CommandResult {
    let write_error =
        |error: io::Error| format!("{} cannot be written: {error}", args.out.display());
    std::fs::create_dir_all(&args.out).map_err(write_error)?;
    let mut command = command.disable_help_subcommand(true);
    command.build();
    for command in command.get_subcommands().cloned().chain([command.clone()]) {
        // The version stands in for the date, which would shift the other fields if it were empty.
        let page = Man::new(command).date(env!("CARGO_PKG_VERSION"));
        let page = page.source("ringpost").manual("Ringpost");
        let path = args.out.join(page.get_filename());
        let mut text = Vec::new();
        page.render(&mut text).map_err(write_error)?;
        // The `after_help` text contains examples, so retitle its section and preserve its line
        // breaks.
        let text = String::from_utf8_lossy(&text).replace("\n.SH EXTRA\n", "\n.SH NOTES\n.nf\n");
        std::fs::write(&path, text).map_err(write_error)?;
        print(&path.display().to_string());
    }
    Ok(ExitCode::SUCCESS)
}
