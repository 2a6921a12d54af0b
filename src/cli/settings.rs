//! Resolves settings from their sources. In order of precedence, these are flags, environment
//! variables, the TOML file, and defaults derived from the memory limit.
//!
//! The commands that run a node declare the settings, and clap parses flags and environment
//! variables. Values from the other two sources are appended to the command line as
//! flags, so that clap parses and validates every value in the same way.

use std::error::Error as _;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use super::outcome::{Failure, rejected};
use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, ArgMatches, Command, CommandFactory as _, FromArgMatches as _};
use ringpost_base::config::{environment, parts};
use toml::Value;

use super::command::Cli;
use super::node_command::NodeCommand;
use super::output::print_diagnostic;

/// The commands that have settings.
const NODE_COMMANDS: &[NodeCommand] = &[
    #[cfg(feature = "proxy")]
    super::proxy::command::NODE_COMMAND,
    #[cfg(feature = "serve")]
    super::serve::command::NODE_COMMAND,
];

const NEEDS_A_VALUE: &str = "it needs a value";

/// The effective command line, and the source of each of a node's settings.
#[derive(Debug, Default)]
pub struct Settings {
    /// The words before any `--`.
    argv: Vec<OsString>,
    /// The rest, starting with the `--`.
    tail: Vec<OsString>,
    file: PathBuf,
    from_file: Vec<String>,
    /// Keys of the settings whose values were derived from the memory limit.
    from_limit: Vec<&'static str>,
    /// The name of one of [`NODE_COMMANDS`].
    command: &'static str,
    /// See [`NodeCommand::full_help`].
    full_help: &'static str,
    values: ArgMatches,
}

impl Settings {
    /// Parses a command line and, for a node, its configuration file. `memory_limit` is the
    /// process's memory limit in bytes.
    pub fn read(
        argv: impl IntoIterator<Item = OsString>,
        memory_limit: Option<u64>,
    ) -> Result<(Cli, Self), Failure> {
        let mut settings = Self::default();
        settings.argv.extend(argv);
        if let Some(index) = settings.argv.iter().position(|word| word == "--") {
            settings.tail = settings.argv.split_off(index);
        }
        let mut matches = settings.matches()?;
        let name = matches.subcommand_name();
        if let Some(command) = NODE_COMMANDS.iter().find(|it| Some(it.name) == name) {
            (settings.command, settings.full_help) = (command.name, command.full_help);
            let values = |matches: &ArgMatches| matches.subcommand_matches(command.name).cloned();
            if let Some(file) = values(&matches)
                .unwrap_or_default()
                .get_one::<PathBuf>("config")
            {
                settings.file.clone_from(file);
                settings.add_file()?;
            }
            for (key, value) in memory_limit.into_iter().flat_map(command.defaults_within) {
                settings.add_from_limit(key, value);
            }
            matches = settings.matches()?;
            settings.values = values(&matches).unwrap_or_default();
            settings.check_key_lists()?;
            for (key, advice) in command.required {
                if !settings.values.contains_id(key) {
                    let flag = key.replace('_', "-");
                    let reason = format!("it is required; {advice}");
                    return Err(rejected(settings.rejection(&flag, "", &reason)));
                }
            }
        }
        let command = Cli::from_arg_matches(&matches).map_err(rejected)?;
        Ok((command, settings))
    }

    /// Parses the current command line. Exits the process after printing help, the version or a
    /// usage error.
    fn matches(&self) -> Result<ArgMatches, Failure> {
        let mut command = Cli::command();
        if !self.argv.iter().any(|word| word == "--help-all") {
            for node in NODE_COMMANDS {
                command = command.mut_subcommand(node.name, node.shorten_help);
            }
        }
        let command = ignore_empty_variables(command);
        let error = match command.try_get_matches_from(self.argv.iter().chain(&self.tail)) {
            Ok(matches) => return Ok(matches),
            Err(error) => error,
        };
        if let Some((flag, value, reason)) = rejected_value(&error) {
            return Err(rejected(self.rejection(&flag, &value, &reason)));
        }
        // A closed terminal should not change the exit code.
        let _ = error.print();
        let argument = error.get(ContextKind::InvalidArg).map(ToString::to_string);
        let is_positional = argument.is_some_and(|argument| !argument.starts_with('-'));
        if is_positional && error.kind() == ErrorKind::UnknownArgument {
            print_diagnostic(match self.argv.get(1) {
                Some(name) if name == "proxy" => "put -- before your app's command",
                _ => "quote arguments that contain spaces: 'good morning'",
            });
        }
        std::process::exit(error.exit_code())
    }

    /// Rejects an empty variable that should name key files. clap rejects one that should name a
    /// single file, but takes this one for an empty list.
    fn check_key_lists(&self) -> Result<(), Failure> {
        for arg in self.declared() {
            let key = arg.get_id().as_str();
            if environment::is_empty(variable(key)) && self.source(key) == Some(variable(key)) {
                let flag = key.replace('_', "-");
                return Err(rejected(self.rejection(&flag, "", NEEDS_A_VALUE)));
            }
        }
        Ok(())
    }

    /// Appends each setting in the file that is not already set by a flag or environment variable.
    fn add_file(&mut self) -> Result<(), Failure> {
        let reject = |reason: String| {
            rejected(self.rejection("config", &self.file.to_string_lossy(), &reason))
        };
        let toml = std::fs::read_to_string(&self.file)
            .map_err(|error| reject(format!("it cannot be read ({error}); give a TOML file")))?;
        let table: toml::Table = toml::from_str(&toml).map_err(|error| {
            let location = error.to_string();
            let location = location.lines().next().unwrap_or_default();
            reject(format!("{location}: {}", error.message()))
        })?;
        let known = self.declared();
        let known: Vec<_> = known.iter().map(|arg| arg.get_id().to_string()).collect();
        for (key, value) in &table {
            if !known.contains(key) {
                let suggestion =
                    nearest(key, &known).map(|suggestion| format!("; did you mean {suggestion}?"));
                let help = self.full_help;
                let file = self.file.display();
                let suggestion = suggestion.unwrap_or_default();
                return Err(rejected(format!(
                    "{key} = {value} ({file}): no such key, see `{help}`{suggestion}"
                )));
            }
            if self.source(key).is_none() {
                self.from_file.push(key.clone());
                let flag = key.replace('_', "-");
                let Some(text) = text(value) else {
                    const REASON: &str =
                        "it must be a string, a number, a boolean or an array of strings";
                    return Err(rejected(self.rejection(&flag, &value.to_string(), REASON)));
                };
                self.argv.push(format!("--{flag}={text}").into());
            }
        }
        Ok(())
    }

    /// Appends a default derived from the memory limit, unless the setting has an explicit value.
    fn add_from_limit(&mut self, key: &'static str, value: u64) {
        if self.source(key).is_none() {
            self.from_limit.push(key);
            let flag = key.replace('_', "-");
            self.argv.push(format!("--{flag}={value}").into());
        }
    }

    /// Describes where the setting with this TOML key came from: a flag, an environment variable,
    /// the file or the memory limit. Returns `None` if it has its built-in default.
    fn source(&self, key: &str) -> Option<String> {
        let flag = format!("--{}", key.replace('_', "-"));
        let variable = variable(key);
        let is_flag = |word: &OsString| word.to_string_lossy().split('=').next() == Some(&*flag);
        if self.from_file.iter().any(|from_file| from_file == key) {
            Some(self.file.display().to_string())
        } else if self.from_limit.contains(&key) {
            Some("the memory limit".to_owned())
        } else if self.argv.iter().any(is_flag) {
            Some("flag".to_owned())
        } else {
            environment::is_set(key, &variable).then_some(variable)
        }
    }

    /// Returns whether the operator left this setting unset.
    pub fn is_default(&self, key: &str) -> bool {
        self.from_limit.contains(&key) || self.source(key).is_none()
    }

    /// Formats a one-line error for an invalid setting: `--flag = value (source): reason`.
    pub fn rejection(&self, flag: &str, value: &str, reason: &str) -> String {
        let source = match self.source(&flag.replace('-', "_")) {
            Some(source) if source != "flag" => format!(" ({source})"),
            _ => String::new(),
        };
        let equals = if value.is_empty() { "" } else { " = " };
        format!("--{flag}{equals}{value}{source}: {reason}")
    }

    /// Formats all settings as a TOML file, with each value's source in a comment.
    pub fn to_toml(&self) -> String {
        let line = |arg: &Arg| {
            let key = arg.get_id().as_str();
            let source = self.source(key);
            let source = source.map_or_else(String::new, |source| format!("  # {source}"));
            match self.value(arg) {
                Some(value) => format!("{key} = {value}{source}\n"),
                None => format!("# {key}: none\n"),
            }
        };
        self.declared().iter().map(line).collect()
    }

    /// Returns the key and value of every setting.
    pub fn values(&self) -> impl Iterator<Item = (String, Option<Value>)> {
        self.declared()
            .into_iter()
            .map(|arg| (arg.get_id().to_string(), self.value(&arg)))
    }

    /// Returns a warning for each `RINGPOST_` environment variable that is not a setting.
    pub fn unknown_variables(&self, variables: impl IntoIterator<Item = OsString>) -> Vec<String> {
        let command = Cli::command();
        let arguments = command.get_subcommands().flat_map(Command::get_arguments);
        let known = arguments.filter(|arg| arg.get_env().is_some());
        let known: Vec<_> = known.map(|arg| arg.get_id().to_string()).collect();
        let warning = |name: OsString| {
            let key = name.to_str()?.strip_prefix("RINGPOST_")?.to_lowercase();
            // Kubernetes injects variables such as `RINGPOST_SERVICE_PORT` for a service named
            // `ringpost`.
            let is_from_kubernetes = key
                .split('_')
                .any(|word| matches!(word, "port" | "service"));
            // A sidecar may share its environment with its app.
            let is_for_the_app = key == "handoff_secret";
            let is_unset = environment::is_empty(&name);
            if is_from_kubernetes || is_for_the_app || is_unset || known.contains(&key) {
                return None;
            }
            let advice = nearest(&key, &known).map_or_else(
                || format!("`{}` lists the settings", self.full_help),
                |suggestion| format!("did you mean {}?", variable(suggestion)),
            );
            let name = variable(&key);
            Some(format!(
                "the environment variable {name} is not a setting and has no effect; {advice}"
            ))
        };
        variables.into_iter().filter_map(warning).collect()
    }

    /// Returns the settings that are allowed in a configuration file, in `--help` order.
    fn declared(&self) -> Vec<Arg> {
        let cli = Cli::command();
        let arguments = cli
            .find_subcommand(self.command)
            .into_iter()
            .flat_map(Command::get_arguments);
        let is_setting = |arg: &&Arg| {
            !matches!(
                arg.get_id().as_str(),
                "config" | "check" | "help_all" | "command"
            )
        };
        arguments.filter(is_setting).cloned().collect()
    }

    /// Returns a setting's value as TOML. The type is inferred from the flag's `value_name`.
    fn value(&self, arg: &Arg) -> Option<Value> {
        let key = arg.get_id().as_str();
        // Only a list can be given more than once.
        let texts: Vec<_> = self
            .values
            .get_raw(key)?
            .map(OsStr::to_string_lossy)
            .collect();
        let text = texts.join(",");
        let name = arg.get_value_names().unwrap_or_default().first()?;
        Some(match (name.as_str(), text.parse::<i64>()) {
            ("BOOL", _) => (*self.values.get_one::<bool>(key)?).into(),
            ("N" | "BYTES" | "PERCENT", Ok(number)) => number.into(),
            (name, _) if name.ends_with(",...") => parts(&text).into(),
            _ => text.into(),
        })
    }
}

/// Applies [`environment::ignore_if_empty`] to the flags of a command and all of its subcommands.
fn ignore_empty_variables(command: Command) -> Command {
    command
        .mut_args(environment::ignore_if_empty)
        .mut_subcommands(ignore_empty_variables)
}

/// Converts a TOML value to its command-line form, or returns `None` for an unsupported type. Array
/// elements are terminated by NUL, so that they can contain commas.
fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Integer(_) | Value::Float(_) | Value::Boolean(_) => Some(value.to_string()),
        Value::Array(parts) => {
            let part = |part: &Value| Some(format!("{}\0", part.as_str()?));
            parts.iter().map(part).collect()
        }
        Value::Datetime(_) | Value::Table(_) => None,
    }
}

fn variable(key: &str) -> String {
    format!("RINGPOST_{}", key.to_uppercase())
}

/// Returns the known name that is most similar to a misspelled one, if any is close enough.
fn nearest<'a>(name: &str, known: &'a [String]) -> Option<&'a str> {
    /// Chosen so that `seed` matches `seeds`, but `colour` does not match `cluster`.
    const SIMILARITY_MIN: f64 = 0.8;
    let name = name.replace('-', "_");
    let (similarity, best) = known
        .iter()
        .map(|key| (strsim::jaro(&name, key), key))
        .max_by(|a, b| a.0.total_cmp(&b.0))?;
    (similarity > SIMILARITY_MIN).then_some(best)
}

/// Extracts the flag, value and reason from a clap error about an invalid flag value.
fn rejected_value(error: &clap::Error) -> Option<(String, String, String)> {
    let text = |kind| error.get(kind).map(ToString::to_string);
    let reason = match (error.kind(), text(ContextKind::ValidValue)) {
        (ErrorKind::ValueValidation, _) => error.source()?.to_string(),
        (ErrorKind::InvalidValue, Some(valid)) if !valid.is_empty() => {
            format!("it must be {}", valid.replace(", ", " or "))
        }
        (ErrorKind::InvalidValue, _) => NEEDS_A_VALUE.to_owned(),
        _ => return None,
    };
    // clap includes the value placeholder, as in `--weight <N>`.
    let argument = text(ContextKind::InvalidArg)?;
    let flag = argument.strip_prefix("--")?.split([' ', '[', '=']).next()?;
    // Array elements from the file are NUL-terminated.
    let value = text(ContextKind::InvalidValue)?;
    let value = value.trim_end_matches('\0').replace('\0', ",");
    Some((flag.to_owned(), value, reason))
}

#[cfg(test)]
#[cfg(all(feature = "proxy", feature = "serve"))]
mod tests;
