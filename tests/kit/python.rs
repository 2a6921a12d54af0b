//! Runs the scripts in `tests/client/long/clients/python_clients`, which connect with generic
//! Python client libraries.
//!
//! Set `RINGPOST_PYTHON` to an interpreter that has those libraries. The default is `python3`.

use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use super::skipped;

/// The script for one library, and the interpreter to run it with.
pub struct Script {
    python: String,
    path: PathBuf,
}

impl Script {
    /// Returns the script for a Python module. Skips the test if the module is not installed.
    pub fn with(module: &str) -> Option<Self> {
        let python = python_with(module)?;
        let path = format!("tests/client/long/clients/python_clients/with_{module}.py");
        let path = crate::repository_root().join(path);
        Some(Self { python, path })
    }

    /// Runs the script and parses its output as JSON.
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

/// Returns the interpreter, or skips the test if it cannot import `module`.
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
