//! The fuzz targets, which are shared with the main package's `fuzz_corpus` test.

#[path = "../../tests/fuzz_corpus/targets/mod.rs"]
pub mod targets;
