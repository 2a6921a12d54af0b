//! The embedding API (handlers and handles), tested on in-process clusters. The test clients share
//! no code with the library.
#![allow(clippy::unwrap_used)]

mod blocking;
mod examples;
mod failures;
mod handle;
pub mod ring;
mod script;
mod verdicts;
