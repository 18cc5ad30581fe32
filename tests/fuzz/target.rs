//! The fuzz target. `DECODER` selects the decoder, so that one binary, which takes minutes to build, serves for all.
#![no_main]

// Some of its items are used only by the tests.
#[allow(dead_code)]
mod decoders;

use std::sync::LazyLock;

use decoders::{DECODERS, Decoder};

static CHOSEN: LazyLock<&Decoder> = LazyLock::new(|| {
    let name = std::env::var("DECODER").unwrap_or_default();
    let names = || DECODERS.iter().map(|decoder| decoder.name).collect::<Vec<_>>().join(", ");
    let chosen = DECODERS.iter().find(|decoder| decoder.name == name);
    chosen.unwrap_or_else(|| panic!("DECODER must be one of {}", names()))
});

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    CHOSEN.accepts(bytes);
});
