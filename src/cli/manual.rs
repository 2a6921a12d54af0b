//! `ringpost completions` and `ringpost man`: files for packages, made from the same definitions as the help.

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Command};
use clap_complete::Shell;
use clap_mangen::Man;

use super::outcome::CommandResult;
use super::output::print;

/// Print the completions of a shell.
///
/// To standard output, for all commands, flags and fixed values.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  ringpost completions bash > /usr/share/bash-completion/completions/ringpost
  ringpost completions zsh > /usr/share/zsh/site-functions/_ringpost
  ringpost completions fish > /usr/share/fish/vendor_completions.d/ringpost.fish")]
pub struct CompletionsArgs {
    /// The shell
    #[arg(value_enum, value_name = "SHELL")]
    pub shell: Shell,
}

/// Write the manual pages.
///
/// ringpost.1 and one for each command, ringpost-serve.1 and so on; prints the paths. Files of these names are written
/// over.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  ringpost man --out /usr/share/man/man1")]
pub struct ManArgs {
    /// Where to; made if it is not there
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
}

/// `ringpost completions`: prints the script for a shell.
pub fn completions(args: &CompletionsArgs, mut command: Command) -> ExitCode {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "ringpost", &mut script);
    print(&String::from_utf8_lossy(&script));
    ExitCode::SUCCESS
}

/// `ringpost man`: writes a manual page for the command and for each subcommand.
pub fn pages(args: &ManArgs, command: Command) -> CommandResult {
    let reject = |error: io::Error| format!("{} cannot be written: {error}", args.out.display());
    std::fs::create_dir_all(&args.out).map_err(reject)?;
    let mut command = command.disable_help_subcommand(true);
    command.build();
    for command in command.get_subcommands().cloned().chain([command.clone()]) {
        let page = Man::new(command).manual("Ringpost");
        let path = args.out.join(page.get_filename());
        let mut text = Vec::new();
        page.render(&mut text).map_err(reject)?;
        // The text after the help has examples: it gets a section of its own, and keeps its lines.
        let text = String::from_utf8_lossy(&text).replace("\n.SH EXTRA\n", "\n.SH NOTES\n.nf\n");
        std::fs::write(&path, text).map_err(reject)?;
        print(&path.display().to_string());
    }
    Ok(ExitCode::SUCCESS)
}
