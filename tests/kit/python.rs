//! Python client libraries that do not know Ringpost. The scripts in `tests/nodes/client/python_clients` run them.
//!
//! `RINGPOST_PYTHON` selects an interpreter with these libraries. Default: `python3`.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::skipped;

/// The script for a library, and an interpreter that has the library.
pub struct Script {
    python: String,
    path: PathBuf,
}

impl Script {
    /// Returns the script for a module. If the module is missing, prints that the test is skipped.
    pub fn with(module: &str) -> Option<Self> {
        let python = python_with(module)?;
        let path = format!("tests/nodes/client/python_clients/with_{module}.py");
        let path = crate::repository_root().join(path);
        Some(Self { python, path })
    }

    /// Runs the script and returns its output, which must be JSON.
    #[track_caller]
    pub fn run(&self, arguments: &[&str]) -> Value {
        let mut command = Command::new(&self.python);
        let output = command.arg(&self.path).args(arguments).output();
        let output = output.expect("the interpreter starts");
        let stdout = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{stdout}{stderr}");
        serde_json::from_str(&stdout).expect("the output is JSON")
    }
}

/// Returns an interpreter that has this module.
pub fn python_with(module: &str) -> Option<String> {
    let python = std::env::var("RINGPOST_PYTHON").unwrap_or_else(|_| "python3".to_owned());
    let import = format!("import {module}; print({module}.__version__)");
    match Command::new(&python).args(["-c", &import]).output() {
        Ok(output) if output.status.success() => {
            let version = String::from_utf8_lossy(&output.stdout);
            println!("{module} {}", version.trim());
            return Some(python);
        }
        Ok(_) => skipped(&format!("{python} has no module {module}")),
        Err(e) => skipped(&format!("{python}: {e}")),
    }
    None
}
