//! Settings from flags, environment variables, a TOML file and the memory limit, in this order of precedence.
//!
//! [`ringpost::Config`] and [`ServeArgs`] declare the settings, and clap reads flags and variables. Settings that only
//! the file has are added to the command line, so clap reads them, too.

use std::error::Error as _;
use std::ffi::OsString;
use std::path::PathBuf;

use super::outcome::{Failure, rejected};
use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, ArgMatches, Args as _, Command, CommandFactory as _, FromArgMatches as _};
use ringpost::config::{memory, parts};
use toml::Value;

use super::args::{Cli, ServeArgs, with_common_help};
use super::output::complain;

/// A command line, and the settings of `serve` with their sources.
#[derive(Debug, Default)]
pub struct Settings {
    words: Vec<OsString>,
    file: PathBuf,
    from_file: Vec<String>,
    /// The keys of the settings that follow the memory limit.
    from_limit: Vec<&'static str>,
    serve: ArgMatches,
}

impl Settings {
    /// Reads a command line, and for `serve` its file. `memory_limit` is that of the process, in bytes.
    pub fn read(
        words: impl IntoIterator<Item = OsString>,
        memory_limit: Option<u64>,
    ) -> Result<(Cli, Self), Failure> {
        let mut settings = Self::default();
        settings.words.extend(words);
        let mut matches = settings.matches()?;
        if let Some(serve) = matches.subcommand_matches("serve") {
            if let Some(file) = serve.get_one::<PathBuf>("config") {
                settings.file.clone_from(file);
                settings.add_file()?;
            }
            for (key, value) in memory_limit.into_iter().flat_map(memory::defaults_within) {
                settings.add_from_limit(key, value);
            }
            matches = settings.matches()?;
        }
        if let Some(serve) = matches.subcommand_matches("serve") {
            settings.serve = serve.clone();
            if !serve.contains_id("id") {
                let wanted = "it is required; give the node a name of its own, such as n1";
                return Err(rejected(settings.rejection("id", "", wanted)));
            }
        }
        let command = Cli::from_arg_matches(&matches).map_err(rejected)?;
        Ok((command, settings))
    }

    /// Lets clap read the command line. Help, version and usage end the process.
    fn matches(&self) -> Result<ArgMatches, Failure> {
        let mut command = Cli::command();
        if !self.words.iter().any(|word| word == "--help-all") {
            command = command.mut_subcommand("serve", with_common_help);
        }
        let error = match command.try_get_matches_from(&self.words) {
            Ok(matches) => return Ok(matches),
            Err(error) => error,
        };
        if let Some((flag, value, reason)) = rejected_value(&error) {
            return Err(rejected(self.rejection(&flag, &value, &reason)));
        }
        // A closed terminal is no reason to fail differently.
        let _ = error.print();
        let argument = error.get(ContextKind::InvalidArg).map(ToString::to_string);
        let is_text = argument.is_some_and(|argument| !argument.starts_with('-'));
        if is_text && error.kind() == ErrorKind::UnknownArgument {
            complain("a text with spaces needs quotes: 'good morning'");
        }
        std::process::exit(error.exit_code())
    }

    /// Adds the settings of the file that have neither a flag nor a variable.
    fn add_file(&mut self) -> Result<(), Failure> {
        let reject = |reason: String| {
            rejected(self.rejection("config", &self.file.to_string_lossy(), &reason))
        };
        let toml = std::fs::read_to_string(&self.file)
            .map_err(|error| reject(format!("it cannot be read ({error}); give a TOML file")))?;
        let table: toml::Table = toml::from_str(&toml).map_err(|error| {
            let place = error.to_string();
            let place = place.lines().next().unwrap_or_default();
            reject(format!("{place}: {}", error.message()))
        })?;
        let known = settings();
        let known: Vec<_> = known.iter().map(|arg| arg.get_id().to_string()).collect();
        for (key, value) in &table {
            if !known.contains(key) {
                let meant = nearest(key, &known).map(|meant| format!("; did you mean {meant}?"));
                let advice = "there is no such key, see `ringpost serve --help-all`";
                let (file, meant) = (self.file.display(), meant.unwrap_or_default());
                return Err(rejected(format!(
                    "{key} = {value} ({file}): {advice}{meant}"
                )));
            }
            if self.source(key).is_none() {
                self.from_file.push(key.clone());
                let flag = key.replace('_', "-");
                let Some(text) = text(value) else {
                    const WANTED: &str = "it must be a string, a number, a boolean, or for a list an array of strings";
                    return Err(rejected(self.rejection(&flag, &value.to_string(), WANTED)));
                };
                self.words.push(format!("--{flag}={text}").into());
            }
        }
        Ok(())
    }

    /// Adds a setting that follows the memory limit, unless it is given.
    fn add_from_limit(&mut self, key: &'static str, value: u64) {
        if self.source(key).is_none() {
            self.from_limit.push(key);
            let flag = key.replace('_', "-");
            self.words.push(format!("--{flag}={value}").into());
        }
    }

    /// The source of a setting, by its key in a file: `flag`, the variable, the file or the limit. `None`: it has its default.
    fn source(&self, key: &str) -> Option<String> {
        let (flag, variable) = (format!("--{}", key.replace('_', "-")), variable(key));
        let is_flag = |word: &OsString| word.to_string_lossy().split('=').next() == Some(&*flag);
        if self.from_file.iter().any(|from_file| from_file == key) {
            Some(self.file.display().to_string())
        } else if self.from_limit.contains(&key) {
            Some("the memory limit".to_owned())
        } else if self.words.iter().any(is_flag) {
            Some("flag".to_owned())
        } else {
            std::env::var_os(&variable).map(|_| variable)
        }
    }

    /// Returns true if nobody has given this setting.
    pub fn is_default(&self, key: &str) -> bool {
        self.from_limit.contains(&key) || self.source(key).is_none()
    }

    /// Names a flag, its value, its source, the problem and the solution in one sentence.
    pub fn rejection(&self, flag: &str, value: &str, reason: &str) -> String {
        let source = self.source(&flag.replace('-', "_"));
        let source = source.filter(|source| source != "flag");
        let source = source.map_or_else(String::new, |source| format!(" ({source})"));
        let equals = if value.is_empty() { "" } else { " = " };
        format!("--{flag}{equals}{value}{source}: {reason}")
    }

    /// All settings as a TOML file, with the source of each.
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
        settings().iter().map(line).collect()
    }

    /// The key and the value of each setting.
    pub fn values(&self) -> impl Iterator<Item = (String, Option<Value>)> {
        settings()
            .into_iter()
            .map(|arg| (arg.get_id().to_string(), self.value(&arg)))
    }

    /// The value of a setting in TOML. The name of the value in the help says which type it has.
    fn value(&self, arg: &Arg) -> Option<Value> {
        let key = arg.get_id().as_str();
        let text = self.serve.get_raw(key)?.next()?.to_string_lossy();
        let name = arg.get_value_names().unwrap_or_default().first()?;
        Some(match (name.as_str(), text.parse::<i64>()) {
            ("BOOL", _) => (*self.serve.get_one::<bool>(key)?).into(),
            ("N" | "BYTES" | "PERCENT", Ok(number)) => number.into(),
            (name, _) if name.ends_with(",...") => parts(&text).into(),
            _ => text.into_owned().into(),
        })
    }
}

/// The text of a value in a file, as on the command line.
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

/// The settings that a file can have, in the order of the help.
fn settings() -> Vec<Arg> {
    let command = ServeArgs::augment_args(Command::new("serve"));
    let is_setting = |arg: &Arg| !matches!(arg.get_id().as_str(), "config" | "check" | "help_all");
    let arguments = command.get_arguments().cloned();
    arguments.filter(is_setting).collect()
}

fn variable(key: &str) -> String {
    format!("RINGPOST_{}", key.to_uppercase())
}

/// Beginnings of the variables that the project's tests use.
const OF_TESTS: [&str; 12] = [
    "bin", "chaos_", "chromium", "fuzz_", "helm", "insist", "promtool", "proxies", "python",
    "sim_", "test_", "ws",
];

/// Returns a sentence for each environment variable that begins like a setting and is none.
pub fn misspelt(variables: impl IntoIterator<Item = OsString>) -> Vec<String> {
    let command = Cli::command();
    let arguments = command.get_subcommands().flat_map(Command::get_arguments);
    let known = arguments.filter(|arg| arg.get_env().is_some());
    let known: Vec<_> = known.map(|arg| arg.get_id().to_string()).collect();
    let sentence = |name: OsString| {
        let key = name.to_str()?.strip_prefix("RINGPOST_")?.to_lowercase();
        let mut words = key.split('_');
        let is_of_kubernetes = words.any(|word| matches!(word, "port" | "service"));
        let is_of_tests = OF_TESTS.iter().any(|start| key.starts_with(start));
        if is_of_kubernetes || is_of_tests || known.contains(&key) {
            return None;
        }
        let advice = nearest(&key, &known).map_or_else(
            || "`ringpost serve --help-all` lists the settings".to_owned(),
            |meant| format!("did you mean {}?", variable(meant)),
        );
        let name = variable(&key);
        Some(format!(
            "the environment variable {name} is not a setting and has no effect; {advice}"
        ))
    };
    variables.into_iter().filter_map(sentence).collect()
}

/// The name that was probably meant by a misspelt one.
fn nearest<'a>(name: &str, known: &'a [String]) -> Option<&'a str> {
    /// A guess, by which `seed` is like `seeds`, and `colour` is not like `cluster`. Variables that Kubernetes sets for
    /// a service named `ringpost`, such as `RINGPOST_SERVICE_PORT`, are like no setting.
    const LIKE: f64 = 0.8;
    let name = name.replace('-', "_");
    let like = known.iter().map(|key| (strsim::jaro(&name, key), key));
    let (likeness, known) = like.max_by(|a, b| a.0.total_cmp(&b.0))?;
    (likeness > LIKE).then_some(known)
}

/// The flag, the value and the reason if clap refuses the value of a flag.
fn rejected_value(error: &clap::Error) -> Option<(String, String, String)> {
    let text = |kind| error.get(kind).map(ToString::to_string);
    let reason = match (error.kind(), text(ContextKind::ValidValue)) {
        (ErrorKind::ValueValidation, _) => error.source()?.to_string(),
        (ErrorKind::InvalidValue, Some(valid)) if !valid.is_empty() => {
            format!("it must be {}", valid.replace(", ", " or "))
        }
        (ErrorKind::InvalidValue, _) => "it needs a value".to_owned(),
        _ => return None,
    };
    // The flag comes with a placeholder for its value: `--weight <N>`.
    let argument = text(ContextKind::InvalidArg)?;
    let flag = argument.strip_prefix("--")?.split([' ', '[', '=']).next()?;
    // Parts of an array in a file end with NUL characters.
    let value = text(ContextKind::InvalidValue)?;
    let value = value.trim_end_matches('\0').replace('\0', ",");
    Some((flag.to_owned(), value, reason))
}

#[cfg(test)]
mod tests;
