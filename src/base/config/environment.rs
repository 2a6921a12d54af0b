//! Which environment variables count as set.
//!
//! Compose files, Helm charts and shells turn a missing value into an empty variable. It counts as
//! unset, so that it cannot replace a value from the configuration file. The exception is a file of
//! secrets, keys or access rules, because a node without one may be unprotected. Its empty value
//! reaches the parser, and is rejected.

use std::ffi::OsStr;

use clap::Arg;

/// Returns whether a variable exists, but has nothing except whitespace and list separators.
pub fn is_empty(variable: impl AsRef<OsStr>) -> bool {
    let is_filler = |byte: &u8| byte.is_ascii_whitespace() || *byte == b',';
    std::env::var_os(variable).is_some_and(|value| value.as_encoded_bytes().iter().all(is_filler))
}

/// Returns whether `variable` supplies the value of the setting with this ID.
pub fn is_set(id: &str, variable: impl AsRef<OsStr>) -> bool {
    std::env::var_os(&variable).is_some() && !is_ignored(id, variable.as_ref())
}

/// Detaches a flag from its variable if that is empty and counts as unset.
pub fn ignore_if_empty(arg: Arg) -> Arg {
    match arg.get_env() {
        Some(variable) if is_ignored(arg.get_id().as_str(), variable) => arg.env(None::<&str>),
        _ => arg,
    }
}

fn is_ignored(id: &str, variable: &OsStr) -> bool {
    /// How the IDs of the settings that name such files end.
    const KEY_FILES: [&str; 9] = [
        "access",
        "_secret_file",
        "_key_file",
        "_keys_file",
        "_url_file",
        "_key",
        "_keys",
        "_cert",
        "_ca",
    ];
    is_empty(variable) && !KEY_FILES.iter().any(|suffix| id.ends_with(suffix))
}
