//! The embedding API (handlers and handles), tested on in-process clusters. The test clients share
//! no code with the library.
#![allow(clippy::unwrap_used)]

mod anywhere;
mod blocking;
mod examples;
mod failing;
mod judging;
pub mod ring;
mod script;
