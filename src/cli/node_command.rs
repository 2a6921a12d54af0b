//! What resolving the settings needs to know about a command that runs a node.

use clap::Command;

#[derive(Debug)]
pub struct NodeCommand {
    pub name: &'static str,
    /// The key of each required setting, and advice on how to set it. clap cannot check these,
    /// because they may come from the file.
    pub required: &'static [(&'static str, &'static str)],
    /// The command line that lists all settings.
    pub full_help: &'static str,
    /// Hides the flags that only `--help-all` lists.
    pub shorten_help: fn(Command) -> Command,
    /// Returns the defaults for a memory limit in bytes, as pairs of TOML key and value.
    pub defaults_within: fn(u64) -> Vec<(&'static str, u64)>,
}
