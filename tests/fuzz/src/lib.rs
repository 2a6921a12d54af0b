//! The fuzz targets, which are shared with the main package's `fuzz_corpus` test.

#[path = "../../fuzz_corpus/targets/mod.rs"]
pub mod targets;
