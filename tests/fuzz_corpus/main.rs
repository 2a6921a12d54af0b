//! Replays the fuzzing corpus, plus 10,000 random mutations of it, so that every `cargo test` run
//! covers what the fuzzer has found.
//!
//! Set `RINGPOST_FUZZ_SEED` to generate different mutations. If a target panics, its input is saved
//! to a file. Add that file to the corpus once the bug is fixed.

mod targets;

use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use targets::{TARGETS, Target};

const MUTATIONS: usize = 10_000;
const SEED: u64 = 5;

/// Returns the contents of a target's corpus files, sorted by file name.
fn corpus(target: &str) -> Vec<Vec<u8>> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fuzz/corpus")
        .join(target);
    let entries =
        std::fs::read_dir(&dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let mut paths: Vec<PathBuf> = entries
        .map(|entry| entry.expect("failed to list the corpus").path())
        .collect();
    paths.sort();
    paths
        .iter()
        .map(|path| std::fs::read(path).expect("failed to read a corpus file"))
        .collect()
}

fn run((name, target): Target, data: &[u8]) {
    if let Err(payload) = panic::catch_unwind(AssertUnwindSafe(|| target(data))) {
        let saved_path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("fuzz-{name}"));
        std::fs::write(&saved_path, data).expect("failed to save the input");
        eprintln!("{name} panicked; its input is in {}", saved_path.display());
        panic::resume_unwind(payload);
    }
}

#[test]
fn corpus_does_not_panic() {
    for target in TARGETS {
        let files = corpus(target.0);
        assert!(!files.is_empty(), "no corpus for {}", target.0);
        for file in files {
            run(target, &file);
        }
        run(target, &[]);
    }
}

#[test]
fn mutated_corpus_does_not_panic() {
    let seed = std::env::var("RINGPOST_FUZZ_SEED").map_or(SEED, |seed| seed.parse().unwrap());
    println!("RINGPOST_FUZZ_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    for target in TARGETS {
        let files = corpus(target.0);
        for _ in 0..MUTATIONS / TARGETS.len() {
            let mut data = files[rng.random_range(0..files.len())].clone();
            for _ in 0..rng.random_range(1..=4) {
                let other = &files[rng.random_range(0..files.len())];
                mutate(&mut data, other, &mut rng);
            }
            run(target, &data);
        }
    }
}

/// Applies one random mutation: flips a bit, replaces a byte, truncates the data, removes or
/// duplicates a range, or splices in a range from `other`.
fn mutate(data: &mut Vec<u8>, other: &[u8], rng: &mut StdRng) {
    const RANGE_BYTES_MAX: usize = 32;
    let pick_range = |bytes: &[u8], rng: &mut StdRng| {
        let start = rng.random_range(0..=bytes.len());
        let end = bytes
            .len()
            .min(start + rng.random_range(0..=RANGE_BYTES_MAX));
        start..end
    };
    let at = rng.random_range(0..=data.len());
    match rng.random_range(0..6) {
        0 if at < data.len() => data[at] ^= 1 << rng.random_range(0..8),
        1 if at < data.len() => data[at] = rng.random(),
        2 => data.truncate(at),
        3 => drop(data.drain(pick_range(data, rng))),
        4 => {
            let doubled = data[pick_range(data, rng)].to_vec();
            data.splice(at..at, doubled);
        }
        _ => {
            let taken = other[pick_range(other, rng)].to_vec();
            data.splice(at..at, taken);
        }
    }
}
