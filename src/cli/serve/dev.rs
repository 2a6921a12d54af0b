//! `ringpost dev`: `ringpost serve` with the settings for local development.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use ringpost::Ready;
use ringpost_base::config::memory;

use super::args::DevArgs;
use super::command::Command;
use super::run;
use crate::cli::command::Cli;
use crate::cli::outcome::CommandResult;
use crate::cli::output::print_in_background;
use crate::cli::settings::Settings;

const DIRECTORY: &str = ".ringpost";
const SECRET_FILE: &str = ".ringpost/jwt-secret";

/// The flags for `serve`, each with its value if it takes one.
const DEFAULTS: [&[&str]; 6] = [
    &["--id", "n1"],
    &["--data-dir", DIRECTORY],
    &["--archive"],
    &["--jwt-secret-file", SECRET_FILE],
    &["--insecure-optional-tokens"],
    &[
        "--allowed-origins",
        "http://localhost:*,http://127.0.0.1:*,http://[::1]:*,https://localhost:*",
    ],
];

/// Runs the node until it exits.
pub async fn run(args: DevArgs) -> CommandResult {
    let words = command_line(&args.flags);
    let (command, settings) = Settings::read(words.iter().map(OsString::from), memory::limit())?;
    let Cli::Serve(Command::Serve(serve)) = command else {
        unreachable!("the command is serve");
    };
    prepare_directory().map_err(|error| format!("cannot write to ./{DIRECTORY}: {error}"))?;

    let config = &serve.node;
    let data = config.data_dir.clone().unwrap_or_default();
    let secret = config
        .users
        .jwt_secrets
        .first()
        .cloned()
        .unwrap_or_default();
    let quoted: Vec<_> = words.iter().map(|word| shell_quoted(word)).collect();
    let announce = |Ready { url, admin, .. }: &Ready| {
        print_in_background(format!(
            "Ringpost is running for development. Press Ctrl-C to stop it.\n\n  \
             Clients      {url}/ws?user=alice\n  \
             Backend API  http://{admin}/v1/\n  \
             Dashboard    http://{admin}/\n  \
             JWT secret   {}\n  \
             Data         {}\n\n\
             This is equivalent to:\n\n  {}",
            secret.display(),
            data.display(),
            quoted.join(" "),
        ));
    };
    run::run(*serve, &settings, announce).await
}

/// Returns the `serve` command with the user's flags, and the defaults that those do not replace.
fn command_line(flags: &[String]) -> Vec<&str> {
    let flags = || flags.iter().map(String::as_str);
    let is_given = |name| flags().any(|word| word.split('=').next() == Some(name));
    let defaults = DEFAULTS.into_iter().filter(|words| !is_given(words[0]));
    let command = ["ringpost", "serve"].into_iter();
    let command = command.chain(defaults.flatten().copied());
    command.chain(flags()).collect()
}

fn shell_quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@+".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Creates the directory and the secret, unless they exist.
fn prepare_directory() -> io::Result<()> {
    fs::create_dir_all(DIRECTORY)?;
    // The directory is usually inside a repository.
    create_private(&Path::new(DIRECTORY).join(".gitignore"), "*\n")?;
    let [high, low]: [u128; 2] = rand::random();
    create_private(Path::new(SECRET_FILE), &format!("{high:032x}{low:032x}"))
}

/// Writes a file that only this user can read, unless it exists.
fn create_private(path: &Path, content: &str) -> io::Result<()> {
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    match options.write(true).create_new(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        file => file?.write_all(content.as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_replaces_its_default() {
        let flags = ["--id=mine", "--data-dir", "here"].map(String::from);
        let line = command_line(&flags).join(" ");
        assert!(line.starts_with("ringpost serve --archive "), "{line}");
        assert!(line.ends_with(" --id=mine --data-dir here"), "{line}");
    }

    #[test]
    fn only_words_with_special_characters_are_quoted() {
        assert_eq!(shell_quoted("--data-dir=.a/b"), "--data-dir=.a/b");
        assert_eq!(shell_quoted("it's *"), r"'it'\''s *'");
        assert_eq!(shell_quoted(""), "''");
    }
}
