//! Tests of the `ringpost` command line, and of the deployment files that invoke it.

mod commands;
mod demo;
mod deploy;
mod terminal;
