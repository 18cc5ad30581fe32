//! Mutation tests of every decoder: it may accept or reject a mutated message, but never panics.
//!
//! The same decoders are fuzz targets, and their findings in `tests/fuzz/corpus` are replayed here. `COEL_FUZZ_RUNS`
//! sets the runs per decoder, `COEL_SEED` sets the seed of the first run, and `COEL_SAVE_CORPUS=1` writes the samples
//! as a seed corpus.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::support::setting;

#[path = "../fuzz/decoders.rs"]
mod all;

/// Default runs per decoder.
const RUNS: u64 = 4_000;
/// Boundary values for lengths and counts.
const NUMBERS: [u64; 8] = [0, 1, 0x7f, 0xffff, 0x7fff_ffff, 0xffff_ffff, 1 << 63, u64::MAX];

fn corpus(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(name)
}

/// Applies one mutation: changes a bit, a byte, the length or a number, or splices in part of another message.
fn change(bytes: &mut Vec<u8>, others: &[Vec<u8>], rng: &mut StdRng) {
    if bytes.is_empty() {
        bytes.push(rng.random());
        return;
    }
    let at = rng.random_range(0..bytes.len());
    let end = (at + rng.random_range(1..16)).min(bytes.len());
    match rng.random_range(0..7) {
        0 => bytes[at] ^= 1 << rng.random_range(0..8),
        1 => bytes[at] = rng.random(),
        2 => bytes.truncate(at),
        3 => drop(bytes.drain(at..end)),
        4 => {
            // Insert a boundary value, either raw or as a CBOR head of a random major type.
            let number = NUMBERS.choose(rng).copied().unwrap_or_default();
            let mut new = vec![(rng.random_range(0..8) << 5) | 27];
            new.extend(number.to_be_bytes());
            bytes.splice(at..(at + rng.random_range(0..2)).min(end), new.into_iter().skip(rng.random_range(0..2)));
        }
        5 => {
            let copied = bytes[at..end].to_vec();
            bytes.splice(at..at, copied.repeat(rng.random_range(1..40)));
        }
        _ => {
            let other = others.choose(rng).map_or(&[][..], Vec::as_slice);
            let from = rng.random_range(0..=other.len());
            bytes.splice(at..end, other[from..].iter().take(end - at + 8).copied());
        }
    }
}

#[test]
fn mutated_messages_never_panic() {
    let (runs, seed) = (setting("COEL_FUZZ_RUNS").unwrap_or(RUNS), setting("COEL_SEED").unwrap_or(0));
    for decoder in all::DECODERS {
        let (name, mut known) = (decoder.name, decoder.samples());
        for (number, sample) in known.iter().enumerate() {
            assert!(decoder.accepts(sample), "{name} refuses its sample {number}");
            if setting::<u8>("COEL_SAVE_CORPUS").is_some() {
                std::fs::create_dir_all(corpus(name)).unwrap();
                std::fs::write(corpus(name).join(format!("sample-{number}")), sample).unwrap();
            }
        }
        let mut found: Vec<_> =
            std::fs::read_dir(corpus(name)).into_iter().flatten().map(|file| file.unwrap().path()).collect();
        found.sort();
        known.extend(found.iter().map(|file| std::fs::read(file).unwrap()));
        let check = |bytes: &[u8], run: u64| {
            let read = catch_unwind(AssertUnwindSafe(|| decoder.accepts(bytes)));
            read.unwrap_or_else(|_| panic!("{name} panics in run {run} of seed {seed}: {}", bytes.escape_ascii()))
        };
        known.iter().for_each(|bytes| _ = check(bytes, 0));
        let mut accepted = 0;
        for run in 0..runs {
            let mut rng = StdRng::seed_from_u64(seed + run);
            let mut bytes = known.choose(&mut rng).cloned().unwrap_or_default();
            (0..rng.random_range(1..5)).for_each(|_| change(&mut bytes, &known, &mut rng));
            accepted += u64::from(check(&bytes, run));
        }
        assert!(accepted < runs, "{name} accepts everything");
        println!("{name}: {runs} runs, {accepted} accepted");
    }
}
